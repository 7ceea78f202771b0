//! Decides whether the clients of oxetcd have fared worse than those of Go etcd.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// Number of runs on each server in which a loss must repeat.
pub const RUNS: usize = 4;

/// Kinds of loss that count periodic requests, by the beginning of their names.
const PERIODIC: [&str; 2] = ["failed calls", "silent new watches"];
/// Number of periodic requests that may happen to be in flight when a connection breaks.
const IN_FLIGHT: u64 = 2;

/// The losses of one run, by kind.
pub type Losses = BTreeMap<String, Tally>;

/// How often one kind of loss has occurred.
#[derive(Clone, Debug, Default, serde::Deserialize)]
pub struct Tally {
    lost: u64,
    /// Number of attempts, or 0 for events such as elections.
    total: u64,
    /// The time and the error of the first loss.
    example: String,
}

impl Tally {
    pub fn of_events(count: u64) -> Tally {
        Tally { lost: count, ..Tally::default() }
    }
}

/// The runs of one incident so far.
#[derive(Debug, Default)]
pub struct Comparison {
    pub go: Vec<Losses>,
    pub oxetcd: Vec<Losses>,
}

impl Comparison {
    /// Returns the kinds of loss that oxetcd had in every run, and that Go etcd avoids.
    ///
    /// Go etcd avoids a loss if even its worst run has less than half of oxetcd's best. Where both
    /// lose something, the exact counts depend on timing and on which member a client has picked.
    pub fn worse_kinds(&self) -> Vec<&str> {
        let is_worse = |kind: &&str| {
            let best = counts(&self.oxetcd, kind).min().unwrap_or(0);
            let worst_on_go = counts(&self.go, kind).max().unwrap_or(0);
            let is_periodic = PERIODIC.iter().any(|start| kind.starts_with(start));
            best > 2 * worst_on_go + if is_periodic { IN_FLIGHT } else { 0 }
        };
        self.kinds().into_iter().filter(is_worse).collect()
    }

    /// Returns the kinds of loss that any run had.
    fn kinds(&self) -> BTreeSet<&str> {
        let tallies = self.go.iter().chain(&self.oxetcd).flatten();
        tallies.filter(|(_, tally)| tally.lost > 0).map(|(kind, _)| kind.as_str()).collect()
    }
}

fn counts(runs: &[Losses], kind: &str) -> impl Iterator<Item = u64> {
    runs.iter().map(move |losses| losses.get(kind).map_or(0, |tally| tally.lost))
}

/// Prints one line per kind of loss, with the count of each run. `!` marks the worse kinds.
impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for kind in self.kinds() {
            let mark = if self.worse_kinds().contains(&kind) { '!' } else { ' ' };
            let ours = Vec::from_iter(counts(&self.oxetcd, kind));
            let theirs = Vec::from_iter(counts(&self.go, kind));
            write!(f, "  {mark} {kind}: oxetcd {ours:?}, Go {theirs:?}")?;

            let tallies = self.oxetcd.iter().filter_map(|losses| losses.get(kind));
            match tallies.max_by_key(|tally| tally.lost) {
                Some(worst) if worst.total > 0 => {
                    writeln!(f, " of {} {}", worst.total, worst.example)?
                }
                _ => writeln!(f)?,
            }
        }
        Ok(())
    }
}

#[test]
fn loss_counts_only_if_it_repeats_and_go_avoids_it() {
    let is_worse = |kind: &str, oxetcd: &[u64], go: &[u64]| {
        let run = |count: &u64| Losses::from([(kind.to_owned(), Tally::of_events(*count))]);
        let comparison = Comparison {
            go: go.iter().map(run).collect(),
            oxetcd: oxetcd.iter().map(run).collect(),
        };
        comparison.worse_kinds() == [kind]
    };

    assert!(is_worse("elections", &[1, 1], &[0, 0]));
    assert!(!is_worse("elections", &[9, 0], &[0, 0]));
    assert!(!is_worse("elections", &[2, 2], &[0, 1]));
    assert!(is_worse("elections", &[3, 3], &[0, 1]));
    assert!(!is_worse("failed calls: proxy", &[2, 2], &[0, 0]));
    assert!(is_worse("failed calls: proxy", &[3, 3], &[0, 0]));
}
