//! Decides for how long a member counts as [rewound](store::Applied::is_rewound).
//!
//! A restore or `--force-new-cluster` can lower the revision. A client then resumes its watch at a
//! revision of the former history, and would miss every event until the cluster reaches it. While
//! the member is rewound, it cancels such a watch. It cannot tell that watch from one that waits
//! for a future revision on purpose, so this lasts only [`REWOUND_MS`].
//!
//! The mark is in the backend, so it outlasts a restart and reaches new members with the database.
//! Only the time with a leader counts, because clients cannot resume before that.

use crate::consensus::apply::Publication;
use crate::{Member, Provenance};
use api::{LogIndex, MemberId};
use store::Store;

/// How long a member stays rewound, in milliseconds. A gRPC client waits up to two minutes between
/// its attempts to connect.
pub const REWOUND_MS: u64 = 10 * 60_000;

/// Marks a newly opened `store` as rewound if a history begins with it. A bump of the revision
/// proves nothing, because the former history may have begun with the same one.
pub fn mark(store: &mut Store, provenance: &Provenance) {
    if failpoint::mutant!("rewoundWatchKept") {
        return;
    }

    let forced_at = provenance.history.forced_at;
    let is_newly_forced = forced_at > LogIndex(0) && forced_at >= store.consistent_index();
    if is_newly_forced || store.is_newly_restored() {
        store.set_rewound(true);
    }
}

impl<T> Member<T> {
    /// Counts a tick toward [`REWOUND_MS`].
    pub(crate) fn tick_rewind(&mut self) {
        if !self.applied.is_rewound() || self.leader() == MemberId::NONE {
            return;
        }

        if self.rewound_ms == 0 {
            tracing::warn!(
                revision = self.applied.revision().0,
                duration = crate::text::duration_text(REWOUND_MS),
                "the revision may have gone back; canceling watches that start at a future revision"
            );
        }
        self.rewound_ms += self.config.tick_ms;
    }

    /// Removes the mark once its time is up, unless an entry is being applied.
    pub(crate) fn end_rewind_if_due(&mut self) {
        if self.rewound_ms < REWOUND_MS {
            return;
        }
        let Some(store) = self.apply.idle_store_mut() else { return };

        store.set_rewound(false);
        let publication = Publication::of(store);
        self.publish(publication);
        self.rewound_ms = 0;
    }
}
