//! Decides which flags `backup restore-prefix` needs to undo the newest revision of a history.

use super::merge::History;
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, Default)]
pub struct Undo {
    /// Whether the revision has created a key that did not exist before it.
    pub deletes: bool,
    /// Whether one of its keys is known to have had a lease before it.
    pub regrants: bool,
    /// Whether the earlier lease of one of its keys is unknown.
    pub has_unknown_lease: bool,
    /// Whether it has left a key with a lease, which a restore always skips.
    pub has_leased_key: bool,
}

impl Undo {
    /// Inspects a history that `--limit` has not cut yet.
    pub fn of_newest(history: &History) -> Undo {
        let mut undo = Undo::default();
        let Some(newest) = history.changes.first() else { return undo };
        let revision = newest.revision();

        // Find each key's first change in the revision, and its last change before that.
        let mut first_changes = BTreeMap::new();
        let mut earlier_changes = BTreeMap::new();
        for change in &history.changes {
            if change.revision() == revision {
                let is_last = first_changes.insert(&change.kv.key, change).is_none();
                undo.has_leased_key |= is_last && change.kv.lease != 0;
            } else {
                earlier_changes.entry(&change.kv.key).or_insert(change);
            }
        }

        for (key, change) in first_changes {
            match earlier_changes.get(key) {
                _ if change.kv.version == 1 => undo.deletes = true,
                Some(earlier) if !history.has_gap_between(earlier.revision(), revision) => {
                    undo.regrants |= earlier.kv.lease != 0;
                }
                _ => undo.has_unknown_lease = true,
            }
        }
        undo
    }
}
