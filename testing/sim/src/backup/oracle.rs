//! The states that all clusters have had, and which of them a restore of the latest state must
//! contain. It knows nothing about timelines or links.

use super::cluster::State;
use api::Revision;
use std::collections::BTreeSet;

/// Identifies a state in an [`Oracle`].
pub type StateId = usize;

struct Node {
    parent: Option<StateId>,
    revision: Revision,
    state: State,
}

/// The tree of all states.
#[derive(Default)]
pub struct Oracle {
    nodes: Vec<Node>,
    /// The states that an object leads to, unless an operator has chosen to drop them.
    owed: BTreeSet<StateId>,
    /// The states that an operator has chosen to drop. Uploading one again is no new write.
    dropped: BTreeSet<StateId>,
}

impl Oracle {
    /// Returns the ID of the state that follows `parent`. That is `parent` if nothing has changed.
    pub fn add(&mut self, parent: Option<StateId>, revision: Revision, state: State) -> StateId {
        if let Some(parent) = parent.filter(|parent| self.is(*parent, revision, &state)) {
            return parent;
        }

        self.nodes.push(Node { parent, revision, state });
        self.nodes.len() - 1
    }

    fn is(&self, id: StateId, revision: Revision, state: &State) -> bool {
        self.nodes[id].revision == revision && self.nodes[id].state == *state
    }

    /// Iterates over `id` and the states before it.
    fn ancestors(&self, id: StateId) -> impl Iterator<Item = StateId> {
        std::iter::successors(Some(id), |id| self.nodes[*id].parent)
    }

    /// Returns whether the history of `id` has had the data of `earlier`.
    fn contains(&self, id: StateId, earlier: StateId) -> bool {
        let Node { revision, state, .. } = &self.nodes[earlier];
        self.ancestors(id).any(|ancestor| self.is(ancestor, *revision, state))
    }

    /// Notes that an object leads to `id`.
    pub fn uploaded(&mut self, id: StateId) {
        let mut known = self.owed.iter().chain(&self.dropped);
        if known.any(|known| self.ancestors(*known).any(|ancestor| ancestor == id)) {
            return;
        }

        for ancestor in Vec::from_iter(self.ancestors(id)) {
            self.owed.remove(&ancestor);
        }
        self.owed.insert(id);
    }

    /// Notes that an operator has chosen to drop all uploads that the history of `kept` lacks.
    pub fn drop_all_but(&mut self, kept: Option<StateId>) {
        let past = BTreeSet::from_iter(kept.iter().flat_map(|kept| self.ancestors(*kept)));
        self.dropped.extend(self.owed.extract_if(.., |owed| !past.contains(owed)));
    }

    /// Notes that any upload so far may have been destroyed.
    pub fn forget_uploads(&mut self) {
        self.owed.clear();
    }

    /// Returns the states with this data, newest first.
    pub fn find(&self, revision: Revision, state: &State) -> Vec<StateId> {
        (0..self.nodes.len()).rev().filter(|id| self.is(*id, revision, state)).collect()
    }

    /// Checks the result of a restore of the latest state.
    ///
    /// # Errors
    /// No cluster had it, or it lacks an uploaded write that no operator has chosen to drop.
    pub fn check_latest(&self, revision: Revision, state: &State) -> Result<(), String> {
        let candidates = self.find(revision, state);
        if candidates.is_empty() {
            return Err(format!("no cluster has had the restored state of revision {revision}"));
        }

        let is_complete = |id: &StateId| self.owed.iter().all(|owed| self.contains(*id, *owed));
        if !candidates.iter().any(is_complete) {
            let owed = Vec::from_iter(self.owed.iter().map(|id| self.nodes[*id].revision.0));
            return Err(format!(
                "the latest state is revision {revision}, which lacks uploaded writes up to one of \
                 the revisions {owed:?}"
            ));
        }
        Ok(())
    }
}
