//! Chooses the first revision of a restored cluster.

use crate::{Catalog, Inventory, Timeline, legacy};
use api::Revision;

/// The revision that a restored cluster stays below. lua-cjson, which APISIX uses, prints only 14
/// digits of a number, and its watches miss all changes beyond that.
pub const REVISION_LIMIT: Revision = Revision(100_000_000_000_000);
/// The revision bump that etcd's documentation recommends.
const RECOMMENDED_BUMP: i64 = 1_000_000_000;
/// The rate at which a cluster without a backup is assumed to have issued revisions. It is above
/// that of 100,000 Kubernetes nodes, and reaches [`REVISION_LIMIT`] after 158 years.
const REVISIONS_PER_MS: i64 = 20;

/// Returns the first revision of a cluster that is restored from `timeline` at Unix time `now_ms`.
///
/// It is a billion more than any related cluster can have reached by now. The old cluster may have
/// kept running after its backup stopped, and an earlier restore may have left no trace in the
/// store, so the time since each upload counts too. A wrong clock can use up only a sixteenth of
/// the revisions that are left below [`REVISION_LIMIT`], which covers ten years.
pub fn revision_after_restore(now_ms: u64, inventory: &Inventory, timeline: Timeline) -> Revision {
    // All objects count, so that a later upload cannot lower the result between two restores.
    let uploads = inventory.objects().map(|o| (o.timeline, o.end.revision, o.time.latest_ms));
    let claims = legacy::records(inventory).filter_map(|record| match record {
        legacy::Record::Claim { timeline, state, time_ms, .. } => {
            Some((timeline, state.revision, time_ms))
        }
        _ => None,
    });

    // No restore jumps further than this, so a higher revision is a stray name.
    let own_tip = inventory.catalogs.get(&timeline).and_then(Catalog::tip);
    let own_revision = own_tip.map_or(0, |tip| tip.end.revision.0);
    let max_plausible = own_revision.saturating_add(REVISION_LIMIT.0 / 4);

    let mut highest = 0;
    for (other, revision, time_ms) in uploads.chain(claims) {
        if other.is_related_to(timeline.cluster_id) && revision.0 <= max_plausible {
            let elapsed_ms = now_ms.saturating_sub(time_ms);
            highest = highest.max(extrapolate(revision, elapsed_ms));
        }
    }

    Revision(highest.saturating_add(RECOMMENDED_BUMP))
}

/// Returns the revision that a cluster may have reached `elapsed_ms` after it was at `revision`.
fn extrapolate(revision: Revision, elapsed_ms: u64) -> i64 {
    let elapsed_ms = i64::try_from(elapsed_ms).unwrap_or(i64::MAX);
    let mut unseen = elapsed_ms.saturating_mul(REVISIONS_PER_MS);

    // Limit the damage that a wrong clock can do.
    if revision < REVISION_LIMIT {
        unseen = unseen.min((REVISION_LIMIT.0 - revision.0) / 16);
    }

    revision.0.saturating_add(unseen)
}
