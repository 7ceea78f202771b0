//! Decides which objects no restore within the retention period needs.

use crate::{Inventory, Kind, Now, Object, Record, Role, Timeline};

/// Measures for how long uploaders have been running at a URL, without a wall clock.
///
/// Each object's name has the value at its upload. An uploader continues from the highest value
/// that it lists, with its monotonic clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct Uptime {
    listed_ms: u64,
    listed_at: Now,
}

impl Uptime {
    /// Returns the measurement that continues both `earlier` and the one in `inventory`.
    pub fn update(earlier: Option<Uptime>, now: Now, inventory: &Inventory) -> Uptime {
        let objects = inventory.catalogs.values().flat_map(|catalog| &catalog.objects);
        let own_ms = earlier.map_or(0, |uptime| uptime.ms_at(now));

        let listed_ms = objects.map(|object| object.uptime_ms).fold(own_ms, u64::max);
        Uptime { listed_ms, listed_at: now }
    }

    pub fn ms_at(&self, now: Now) -> u64 {
        self.listed_ms.saturating_add(now.monotonic_ms - self.listed_at.monotonic_ms)
    }
}

/// The start of the retention period. Every state since then must remain restorable.
///
/// A wrong clock must not cause a deletion, so an object counts as older only if both wall clocks
/// and the uptime of the uploaders agree.
#[derive(Clone, Copy, Debug)]
pub struct Retention {
    /// As a Unix time in milliseconds, on the clock that is further behind.
    pub cutoff_ms: u64,
    /// As a value of [`Object::uptime_ms`].
    pub cutoff_uptime_ms: u64,
}

/// What one round deletes.
#[derive(Debug, Default)]
pub struct Expired {
    /// Snapshots come first, so that an interrupted deletion leaves none without its change files.
    pub objects: Vec<Object>,
    /// The records of the timelines that `objects` empties.
    pub records: Vec<Record>,
}

impl Retention {
    /// Returns the snapshots that can be the oldest one to be kept, oldest first. There are none
    /// unless `timeline` is the current one.
    pub fn boundaries(&self, inventory: &Inventory, timeline: Timeline) -> Vec<Object> {
        let catalogs = prunable_timelines(inventory, timeline)
            .filter_map(|part| inventory.catalogs.get(&part));
        let mut snapshots: Vec<Object> = catalogs.flat_map(|c| c.snapshots()).collect();

        snapshots.retain(|snapshot| self.is_older(snapshot));
        snapshots
    }

    fn is_older(&self, object: &Object) -> bool {
        let mut has_run_out = object.uptime_ms <= self.cutoff_uptime_ms;
        if failpoint::mutant!("backupRetentionTrustsClock") {
            has_run_out = true;
        }

        has_run_out && object.time.latest_ms <= self.cutoff_ms
    }

    /// Returns what is unneeded if `kept`, which is one of the boundaries, stays.
    ///
    /// # Panics
    /// Panics if `kept` is not a snapshot in `inventory`.
    pub fn expired(&self, inventory: &Inventory, timeline: Timeline, kept: &Object) -> Expired {
        assert!(kept.is_snapshot(), "only a snapshot can be the oldest object to be kept");

        let mut expired = Expired::default();

        // Delete the oldest first, because a timeline is superseded through the later ones.
        for earlier in
            prunable_timelines(inventory, timeline).take_while(|part| *part < kept.timeline)
        {
            let objects = inventory.catalogs.get(&earlier).into_iter().flat_map(|c| &c.objects);
            let objects: Vec<Object> = objects.copied().collect();
            if objects.last().is_some_and(|tip| tip.uptime_ms > self.cutoff_uptime_ms) {
                break;
            }

            expired.objects.extend(objects);
            expired.records.extend(records_of(inventory, earlier));
        }

        for object in &inventory.catalogs[&kept.timeline].objects {
            let is_unneeded = match object.kind {
                Kind::Snapshot => object < kept,
                Kind::Changes(_) if failpoint::mutant!("backupRetentionTooEager") => {
                    object.time.latest_ms <= self.cutoff_ms
                }
                Kind::Changes(_) => object.end.position <= kept.end.position,
                Kind::Mark => object.end.position < kept.end.position,
            };
            if is_unneeded {
                expired.objects.push(*object);
            }
        }

        assert!(!expired.objects.contains(kept), "the kept snapshot must not be deleted");

        expired.objects.sort_by_key(|object| !object.is_snapshot());
        expired
    }
}

/// Returns the superseded timelines and then `timeline`, or nothing if that is not the current one.
/// Rivals and retired timelines are never deleted, because no other timeline has their data.
fn prunable_timelines(inventory: &Inventory, timeline: Timeline) -> impl Iterator<Item = Timeline> {
    let mut roles = inventory.roles();
    if roles.get(&timeline) != Some(&Role::Current) {
        roles.clear();
    }

    roles.retain(|_, role| matches!(role, Role::Superseded | Role::Current));
    roles.into_keys()
}

/// Returns the records that have no purpose once the objects of `timeline` are gone.
fn records_of(inventory: &Inventory, timeline: Timeline) -> Vec<Record> {
    let is_about_it = |record: &&Record| match record {
        Record::Claim(claim) => claim.timeline == timeline,
        Record::Succession(succession) => succession.predecessor == timeline,
        Record::Restore { source, .. } => *source == timeline,
        _ => false,
    };
    inventory.records.iter().filter(is_about_it).copied().collect()
}
