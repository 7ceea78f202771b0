//! Counts which members hold which hash, for every check that blames a minority.

use std::collections::BTreeMap;

/// The members that hold each value.
#[derive(Clone, Debug)]
pub struct Tally<V, M>(pub BTreeMap<V, Vec<M>>);

impl<V: Ord, M> FromIterator<(M, V)> for Tally<V, M> {
    fn from_iter<I: IntoIterator<Item = (M, V)>>(votes: I) -> Self {
        let mut holders = BTreeMap::<V, Vec<M>>::new();
        for (member, value) in votes {
            holders.entry(value).or_default().push(member);
        }
        Tally(holders)
    }
}

impl<V, M> Tally<V, M> {
    /// Returns the value that a majority of `voters` holds, with those members. A majority has at
    /// least two, because one voter does not prove one learner wrong.
    pub fn majority(&self, voters: usize) -> Option<(&V, &Vec<M>)> {
        let mut needed = voters.max(2) / 2 + 1;
        if failpoint::mutant!("anyMismatchStopsMember") {
            needed = 1;
        }
        self.0.iter().find(|(_, holders)| holders.len() >= needed)
    }
}
