//! The acknowledged writes, and the checks against them.
//!
//! Write number `n` is the only put of [`key`]`(n)`, so any state shows which writes it has.

use super::machine::{Machine, Responder, layout};
use crate::rng::Rng;
use api::pb::etcdserverpb as pb;
use api::{Revision, wire};
use bytes::Bytes;
use disk::SimDisk;
use member::repair::Restart;
use member::{BootConfig, Layout, Member};
use std::collections::{BTreeMap, BTreeSet};
use store::Applied;

pub fn key(serial: u64) -> Bytes {
    format!("{serial:06}").into()
}

/// Returns the value of a write. Its first 14 bytes occur in no other value.
pub fn value(serial: u64) -> Bytes {
    format!("value-{serial:06}-{:x<120}", "").into()
}

/// Returns a watch of all keys.
pub fn watch_all() -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: "0".into(), range_end: ":".into(), ..Default::default() }
}

/// The writes in one member's state.
#[derive(Debug, Default)]
pub struct Contents {
    /// The revision of each write.
    pub revisions: BTreeMap<u64, Revision>,
    /// The writes whose value is not the one that was written.
    pub wrong: BTreeSet<u64>,
}

impl Contents {
    /// Reads all keys.
    pub fn of(applied: &Applied) -> Result<Contents, store::Error> {
        let everything =
            pb::RangeRequest { key: "0".into(), range_end: ":".into(), ..Default::default() };

        let mut contents = Contents::default();
        for kv in applied.range(&everything)?.kvs {
            let serial = parse_key(&kv.key);
            contents.revisions.insert(serial, Revision(kv.mod_revision));
            if kv.value != value(serial) {
                contents.wrong.insert(serial);
            }
        }
        Ok(contents)
    }
}

fn parse_key(key: &[u8]) -> u64 {
    String::from_utf8_lossy(key).parse().expect("every key is a serial number")
}

/// What the clients have been told.
#[derive(Debug, Default)]
pub struct Ledger {
    /// The revision of every write that has been acknowledged, in any history.
    acknowledged: BTreeMap<u64, Revision>,
    /// The acknowledged writes that a linearizable read must return, in the order of their
    /// acknowledgment.
    pub required: Vec<u64>,
    /// The `required` writes that had no copy left when a member reported a loss.
    pub destroyed: BTreeSet<u64>,
    /// Whether the faults may have left a cluster that cannot know of the `required` writes.
    pub is_loss_excused: bool,
    /// The write whose value has been changed on one disk, without a checksum to show it.
    pub tampered: Option<u64>,
}

impl Ledger {
    pub fn acknowledge(&mut self, serial: u64, revision: Revision) {
        self.acknowledged.insert(serial, revision);
        self.required.push(serial);
    }

    /// Checks a state that a linearizable read has returned. The first `required` writes were
    /// acknowledged before the read began.
    pub fn check_read(&self, contents: &Contents, required: usize) -> Result<(), String> {
        self.check_state(contents)?;

        let required = self.required.iter().take(required);
        let required = required.filter(|serial| !self.destroyed.contains(serial));
        let missing = required.filter(|serial| !contents.revisions.contains_key(serial)).count();
        if missing > 0 && !self.is_loss_excused {
            return Err(format!("{missing} acknowledged writes are missing"));
        }
        Ok(())
    }

    /// Checks that a state belongs to one history, and has no unexplained value.
    pub fn check_state(&self, contents: &Contents) -> Result<(), String> {
        for (serial, revision) in &contents.revisions {
            if self.acknowledged.get(serial).is_some_and(|acknowledged| acknowledged != revision) {
                return Err(format!("write {serial} has moved to revision {revision}"));
            }
        }

        match contents.wrong.iter().find(|serial| Some(**serial) != self.tampered) {
            Some(serial) => Err(format!("write {serial} has a wrong value")),
            None => Ok(()),
        }
    }

    /// Returns the acknowledged writes of which `disk` has an intact copy, in its data directory or
    /// among the files that repairs have kept.
    pub fn copies_on(&self, machine: &Machine, disk: &SimDisk) -> BTreeSet<u64> {
        let kept = member::repair::kept_files(&disk.fork().shared(), &layout()).unwrap_or_default();
        let kept = kept.iter().map(|kept| layout().kept(kept.number));

        let mut copies = BTreeSet::new();
        for dir in kept.chain([layout()]) {
            copies.extend(recoverable_writes(machine, disk, &dir));
        }
        copies.retain(|serial| self.acknowledged.contains_key(serial));
        copies
    }
}

/// Starts a member on a copy of the directory `dir` of `disk`, whatever its quarantine says.
pub fn open_copy(machine: &Machine, disk: &SimDisk, dir: &Layout) -> Option<Member<Responder>> {
    let disk = disk.fork().shared();
    if !wal::exists(&disk, &dir.wal).ok()? {
        return None;
    }
    Restart::remove(&disk, dir).ok()?;

    let mut boot = machine.boot_config(0, &mut Rng::new(0));
    boot.store.checkpoint = None;
    boot.store.checksums = Some(dir.checksums());
    let boot = BootConfig { disk, data_dir: dir.data.clone(), force_new_cluster: None, ..boot };
    Member::boot(boot).ok().map(|(member, ..)| member)
}

/// Returns the writes that the database or the log in `dir` holds with their right values.
pub fn recoverable_writes(machine: &Machine, disk: &SimDisk, dir: &Layout) -> BTreeSet<u64> {
    let Some(member) = open_copy(machine, disk, dir) else { return BTreeSet::new() };
    let Ok(contents) = Contents::of(member.applied()) else { return BTreeSet::new() };

    let mut writes: BTreeSet<u64> = contents.revisions.into_keys().collect();
    writes.retain(|serial| !contents.wrong.contains(serial));
    for entry in member.raft().entries_after(member.applied().index()) {
        let put = wire::decode_entry(&entry.data).ok().and_then(|request| request.put);
        writes.extend(put.map(|put| parse_key(&put.key)));
    }
    writes
}
