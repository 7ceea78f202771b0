//! Checks the corruption detection (`member::corruption`) that leaders and starting members run.
//!
//! On an idle cluster, it must report no member when all data is equal, and must identify a member
//! whose data differs. Most checks alter a reported hash. The final check modifies a value in one
//! member's database file and uses the hash that this member computes.

use crate::cluster::faults::DATABASE;
use crate::cluster::repair::layout;
use crate::cluster::world::World;
use crate::model::Model;
use crate::verify;
use api::{MemberId, Revision};
use bytes::Bytes;
use disk::Crash;
use member::corruption::{
    HashComparison, PeerHash, compare_compaction, find_corrupt_member, mismatched_peers,
};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use store::{Applied, KvHash};

/// Minimum length of a value to corrupt. Shorter values could match unrelated bytes in the database
/// file.
const VALUE_BYTES_MIN: usize = 12;

/// The revision and KV hashes of one member.
#[derive(Clone, Copy, Debug)]
pub struct MemberHashes {
    pub revision: i64,
    pub hash: KvHash,
    /// The hash recorded by the member's latest compaction.
    pub compaction: Option<KvHash>,
}

fn peer_hash(hash: KvHash, revision: i64) -> PeerHash {
    PeerHash {
        hash: hash.hash,
        compact_revision: hash.compact_revision,
        revision: Revision(revision),
    }
}

/// Runs the corruption checks of member `own`, first with the real peer hashes and then with the
/// `nth` peer's hash altered.
///
/// # Errors
/// Fails if a healthy member is reported as corrupt, or the altered one is not.
pub fn check(
    own: MemberId,
    members: &BTreeMap<MemberId, MemberHashes>,
    nth: usize,
) -> Result<(), String> {
    let MemberHashes { revision, hash, compaction } = members[&own];
    let others = members.iter().filter(|(id, _)| **id != own);
    let mut peers: BTreeMap<MemberId, PeerHash> =
        others.map(|(id, member)| (*id, peer_hash(member.hash, member.revision))).collect();

    // Returns the members that `own` reports as a leader, and when it starts.
    let suspects = |peers: &BTreeMap<MemberId, PeerHash>| {
        let by_leader =
            find_corrupt_member(own, hash, (hash, Revision(revision)), peers).map(|(id, _)| id);
        (by_leader, mismatched_peers(hash, peers))
    };

    // With the real hashes, no member is reported.
    let found = suspects(&peers);
    if found != (None, Vec::new()) {
        return Err(format!("{own:x} wrongly reports {found:x?} as corrupt; hashes: {members:?}"));
    }

    // With one hash altered, only that peer is reported.
    let nth = nth % peers.len().max(1);
    let Some((wrong, peer)) = peers.iter_mut().nth(nth) else { return Ok(()) };
    let wrong = *wrong;
    peer.hash ^= 1;

    let found = suspects(&peers);
    let is_comparable = peers[&wrong].compact_revision == hash.compact_revision;
    if is_comparable && found != (Some(wrong), vec![wrong]) {
        return Err(format!(
            "{own:x} reports {found:x?} as corrupt, expected only {wrong:x}: {peers:?}"
        ));
    }

    match compaction {
        Some(compaction) => check_compaction_hashes(own, compaction, members, wrong),
        None => Ok(()),
    }
}

/// Like [`check`], but compares the hashes that the members recorded for `compaction`, the latest
/// compaction of `own`. The hash of peer `wrong` is the one that is altered.
fn check_compaction_hashes(
    own: MemberId,
    compaction: KvHash,
    members: &BTreeMap<MemberId, MemberHashes>,
    wrong: MemberId,
) -> Result<(), String> {
    let hash_of_compaction = |member: &MemberHashes| {
        let recorded = member.compaction.filter(|hash| hash.revision == compaction.revision)?;
        Some(peer_hash(recorded, member.revision))
    };
    let others = members.iter().filter(|(id, _)| **id != own);
    let mut peers: BTreeMap<MemberId, Option<PeerHash>> =
        others.map(|(id, member)| (*id, hash_of_compaction(member))).collect();

    // With the real hashes, no member is reported.
    if let HashComparison::Corrupt(found) = compare_compaction(own, compaction, &peers) {
        return Err(format!(
            "compaction hash check on {own:x} wrongly reports {found:x?} as corrupt: {members:?}"
        ));
    }

    check_incomparable(own, compaction, peers.clone(), wrong)?;

    // With one hash altered, only that peer is reported, provided that the others outvote it.
    let is_decidable = peers.values().all(Option::is_some) && peers.len() > 1;
    if let Some(Some(peer)) = peers.get_mut(&wrong) {
        peer.hash ^= 1;
        let found = compare_compaction(own, compaction, &peers);
        if is_decidable && found != HashComparison::Corrupt(vec![wrong]) {
            return Err(format!(
                "compaction hash check on {own:x} returned {found:x?}, expected {wrong:x}: \
                 {peers:?}"
            ));
        }
    }

    Ok(())
}

/// Returns the offset of the last byte of every copy of one value of `model` in `file`. The value
/// is the first that occurs in the file, counting from value number `first` and wrapping around.
fn find_value(file: &[u8], model: &Model, first: u64) -> Option<Vec<usize>> {
    let values = model.range_all().kvs.into_iter().map(|kv| kv.value);
    let mut values: Vec<Bytes> = values.filter(|value| value.len() >= VALUE_BYTES_MIN).collect();
    let first = (first % values.len().max(1) as u64) as usize;
    values.rotate_left(first);

    let last_bytes = |value: &Bytes| -> Vec<usize> {
        let copies = file.windows(value.len()).enumerate().filter(|(_, window)| window == value);
        copies.map(|(start, _)| start + value.len() - 1).collect()
    };
    values.iter().map(last_bytes).find(|offsets| !offsets.is_empty())
}

/// Checks that the compaction hash check is inconclusive if peer `other` returns no hash, or a hash
/// of different revisions (scenario `t26_one_member_diverges`).
fn check_incomparable(
    own: MemberId,
    compaction: KvHash,
    mut peers: BTreeMap<MemberId, Option<PeerHash>>,
    other: MemberId,
) -> Result<(), String> {
    let incomparable = KvHash {
        hash: !compaction.hash,
        compact_revision: compaction.compact_revision - 1,
        ..compaction
    };

    for response in [None, Some(peer_hash(incomparable, compaction.revision.0))] {
        peers.insert(other, response);
        let found = compare_compaction(own, compaction, &peers);
        if found != HashComparison::Unknown {
            return Err(format!(
                "hash check on {own:x} returned {found:x?}, but {other:x} is not comparable: \
                 {peers:?}"
            ));
        }
    }
    Ok(())
}

impl World {
    /// Corrupts a value in one member's database file, restarts the member, and compares hashes.
    /// This must be the last check of a run.
    ///
    /// # Errors
    /// Fails if any member, including the corrupted one, misses the mismatch.
    pub(in crate::cluster) fn check_corrupted_db(&mut self) -> Result<(), String> {
        let member_choice = self.rng.next_u64();
        let value_choice = self.rng.next_u64();

        let healthy: Vec<u64> = self
            .nodes
            .values()
            .filter(|node| !node.has_injected_corruption)
            .map(|node| node.id)
            .collect();
        if healthy.len() < 2 {
            return Ok(());
        }
        let id = healthy[(member_choice % healthy.len() as u64) as usize];

        let model = self.history.newest().clone();
        let Some(corrupted) = self.corrupt_value(id, &model, value_choice)? else { return Ok(()) };
        self.check_hashes_differ(id, &corrupted, &model)?;
        drop(corrupted);

        if self.plan.self_healing { self.check_divergence(id) } else { Ok(()) }
    }

    fn check_hashes_differ(
        &mut self,
        id: u64,
        corrupted: &Applied,
        model: &Model,
    ) -> Result<(), String> {
        // At the compaction revision, HashKV returns the hash stored during compaction, which
        // predates the corruption.
        let revision = corrupted.revision();
        let compacted = Revision(model.compacted);
        if revision <= compacted || corrupted.compact_revision() != compacted {
            return Ok(());
        }

        let hash =
            |applied: &Applied| applied.hash_kv(revision, &|_| ()).map_err(|e| e.to_string());
        let mut hashes = BTreeMap::from([(MemberId(id), hash(corrupted)?)]);
        for other in self.nodes.keys().filter(|other| **other != id) {
            let visible = self.visible(*other)?;
            hashes.insert(MemberId(*other), hash(&visible)?);
        }

        self.report.corrupted_db_checks += 1;
        for own in hashes.keys() {
            check_identified(*own, MemberId(id), &hashes)?;
        }
        Ok(())
    }

    /// Corrupts a value in the database file of member `id`, restarts the member, and returns its
    /// state. `first` selects which of the values in `model` is tried first. Returns `None` if no
    /// value was found in the file, or only in free pages.
    fn corrupt_value(
        &mut self,
        id: u64,
        model: &Model,
        first: u64,
    ) -> Result<Option<Arc<Applied>>, String> {
        let now_us = self.queue.now_us();
        let node = self.nodes.get_mut(&id).expect("the node exists");

        // Kill the process.
        node.process = None;
        node.disk.crash_now();
        node.disk.reboot(Crash::Keep);

        // Change the last byte of every copy of one value.
        let path = Path::new(DATABASE);
        let content = node.disk.read_whole(path).unwrap_or_default();
        let Some(offsets) = find_value(&content, model, first) else { return Ok(None) };
        for offset in &offsets {
            node.disk.corrupt(path, *offset as u64, 1);
        }

        // Remove the side files, as if another program had written the value.
        for path in [layout().checksums(), layout().checkpoint()] {
            let _ = node.disk.shared().remove_file(&path);
        }

        node.boot(now_us, &mut self.rng, &self.plan)
            .map_err(|e| format!("{id:x} failed to start: {}", e.error))?;
        self.log_event(|| {
            format!("{id:x}: corrupted a value at database file offsets {offsets:?}")
        });

        let corrupted = self.visible(id)?;
        let has_diverged = verify::compare(model, &corrupted).is_err();
        Ok(has_diverged.then_some(corrupted))
    }
}

/// Checks that member `own` reports the right mismatches when only member `wrong` has different
/// data.
fn check_identified(
    own: MemberId,
    wrong: MemberId,
    hashes: &BTreeMap<MemberId, KvHash>,
) -> Result<(), String> {
    let hash = hashes[&own];
    let others = hashes.iter().filter(|(id, _)| **id != own);
    let peers: BTreeMap<MemberId, PeerHash> =
        others.map(|(id, hash)| (*id, peer_hash(*hash, hash.revision.0))).collect();

    let expected = if own == wrong { peers.keys().copied().collect() } else { vec![wrong] };
    let by_leader = find_corrupt_member(own, hash, (hash, hash.revision), &peers).map(|(id, _)| id);
    let found = (by_leader, mismatched_peers(hash, &peers));

    if found != (expected.first().copied(), expected) {
        return Err(format!("{wrong:x} is corrupted, but {own:x} reports {found:x?}: {hashes:x?}"));
    }
    Ok(())
}
