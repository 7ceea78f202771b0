//! Members that hold the same are not suspected, and one that holds something else is named: by the comparisons that leaders and
//! starting members make (`server::corruption`), of what members hold when all is quiet. Mostly the other hash is made up; at
//! the end a value in one member's database is another, and the hash is the member's own.

use crate::cluster::faults::DATABASE;
use crate::cluster::world::World;
use crate::model::Model;
use crate::verdict;
use bytes::Bytes;
use disk::Crash;
use server::corruption::{PeerHash, Verdict, compare_compaction, differing, suspect};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use store::{Applied, KvHash};

/// Shorter values may stand in other places, too.
const VALUE_BYTES_MIN: usize = 12;

/// What one member holds.
#[derive(Clone, Copy, Debug)]
pub struct Held {
    pub revision: i64,
    pub hash: KvHash,
    /// Of its newest compaction.
    pub compaction: Option<KvHash>,
}

fn told(hash: KvHash, revision: i64) -> PeerHash {
    PeerHash { hash: hash.hash, compact_revision: hash.compact_revision, revision }
}

/// `own` compares what it holds with what the others do; then one of them, the `nth`, is taken to hold something else.
///
/// # Errors
/// Somebody is suspected for nothing, or is not.
pub fn check(own: u64, held: &BTreeMap<u64, Held>, nth: usize) -> Result<(), String> {
    let Held { revision, hash, compaction } = held[&own];
    let others = || held.iter().filter(|(id, _)| **id != own);
    let mut peers: BTreeMap<u64, PeerHash> = others().map(|(id, h)| (*id, told(h.hash, h.revision))).collect();
    let suspects = |peers: &BTreeMap<u64, PeerHash>| {
        let by_leader = suspect(own, hash, (hash, revision), peers).map(|(id, _)| id);
        (by_leader, differing(hash, peers))
    };
    let found = suspects(&peers);
    if found != (None, Vec::new()) {
        return Err(format!("{own:x} suspects {found:x?} of {held:?}"));
    }
    let nth = nth % peers.len().max(1);
    let Some((wrong, peer)) = peers.iter_mut().nth(nth) else { return Ok(()) };
    let wrong = *wrong;
    peer.hash ^= 1;
    let found = suspects(&peers);
    if peers[&wrong].compact_revision == hash.compact_revision && found != (Some(wrong), vec![wrong]) {
        return Err(format!("{own:x} suspects {found:x?}, and not {wrong:x} alone: {peers:?}"));
    }
    let Some(compaction) = compaction else { return Ok(()) };
    let of_compaction = |h: &Held| h.compaction.filter(|c| c.revision == compaction.revision);
    let mut peers: BTreeMap<u64, Option<PeerHash>> =
        others().map(|(id, h)| (*id, of_compaction(h).map(|c| told(c, h.revision)))).collect();
    if let Verdict::Corrupt(found) = compare_compaction(own, compaction, &peers) {
        return Err(format!("{own:x} finds {found:x?} corrupt after a compaction: {held:?}"));
    }
    check_incomparable(own, compaction, peers.clone(), wrong)?;
    let all_told = peers.values().all(Option::is_some) && peers.len() > 1;
    if let Some(Some(peer)) = peers.get_mut(&wrong) {
        peer.hash ^= 1;
        let found = compare_compaction(own, compaction, &peers);
        if all_told && found != Verdict::Corrupt(vec![wrong]) {
            return Err(format!("{own:x} finds {found:x?} after a compaction, and not {wrong:x} alone: {peers:?}"));
        }
    }
    Ok(())
}

/// `other` tells no hash, or one of other revisions: the comparison neither passes nor blames it (T26).
fn check_incomparable(
    own: u64,
    compaction: KvHash,
    mut peers: BTreeMap<u64, Option<PeerHash>>,
    other: u64,
) -> Result<(), String> {
    let elsewhere = KvHash { hash: !compaction.hash, compact_revision: compaction.compact_revision - 1, ..compaction };
    for answer in [None, Some(told(elsewhere, compaction.revision))] {
        peers.insert(other, answer);
        let found = compare_compaction(own, compaction, &peers);
        if found != Verdict::Unknown {
            return Err(format!("{own:x} finds {found:x?}, though {other:x} can't be compared: {peers:?}"));
        }
    }
    Ok(())
}

impl World {
    /// Nothing comes after it: one member's database holds another value than everybody else's, and the member starts on it.
    ///
    /// # Errors
    /// The others don't find out by its hash, or it does not by theirs.
    pub(in crate::cluster) fn check_spoiled(&mut self) -> Result<(), String> {
        let (which, first) = (self.rng.draw(), self.rng.draw());
        let sound: Vec<u64> = self.nodes.values().filter(|node| !node.rotten).map(|node| node.id).collect();
        if sound.len() < 2 {
            return Ok(());
        }
        let id = sound[(which % sound.len() as u64) as usize];
        let model = self.history.newest().clone();
        let Some(spoiled) = self.spoil(id, &model, first)? else { return Ok(()) };
        let at = spoiled.revision();
        // Of the compaction itself a member tells what it found then.
        if at <= model.compacted || spoiled.compact_revision() != model.compacted {
            return Ok(());
        }
        let hash = |applied: &Applied| applied.hash_kv(at, &|_| ()).map_err(|e| e.to_string());
        let mut hashes = BTreeMap::from([(id, hash(&spoiled)?)]);
        for other in self.nodes.keys().filter(|other| **other != id) {
            hashes.insert(*other, hash(&*self.visible(*other)?)?);
        }
        self.report.spoiled += 1;
        hashes.keys().try_for_each(|own| check_named(*own, id, &hashes))
    }

    /// Changes a value where the member's disk has it, and starts the member; `None`: it is nowhere, or only in free pages.
    fn spoil(&mut self, id: u64, model: &Model, first: u64) -> Result<Option<Arc<Applied>>, String> {
        let now_us = self.queue.now_us();
        let node = self.nodes.get_mut(&id).expect("it is one of them");
        node.process = None;
        node.disk.crash_now();
        node.disk.reboot(Crash::Keep);
        let path = Path::new(DATABASE);
        let content = node.disk.read_whole(path).unwrap_or_default();
        let values = model.everything().kvs.into_iter().map(|kv| kv.value);
        let mut values: Vec<Bytes> = values.filter(|value| value.len() >= VALUE_BYTES_MIN).collect();
        let from = (first % values.len().max(1) as u64) as usize;
        values.rotate_left(from);
        let places = |value: &Bytes| -> Vec<usize> {
            let starts = content.windows(value.len()).enumerate().filter(|(_, window)| window == value);
            starts.map(|(at, _)| at + value.len() - 1).collect()
        };
        let Some(places) = values.iter().map(places).find(|places| !places.is_empty()) else { return Ok(None) };
        for at in &places {
            node.disk.corrupt(path, *at as u64, 1);
        }
        node.boot(now_us, &mut self.rng, &self.plan).map_err(|e| format!("{id:x} does not start: {e}"))?;
        self.say(|| format!("{id:x}: bytes {places:?} of its database, in a value, are others"));
        let spoiled = self.visible(id)?;
        Ok(verdict::compare(model, &spoiled).is_err().then_some(spoiled))
    }
}

/// `own` compares its hash with the others': `wrong` alone differs from all.
fn check_named(own: u64, wrong: u64, hashes: &BTreeMap<u64, KvHash>) -> Result<(), String> {
    let hash = hashes[&own];
    let others = hashes.iter().filter(|(id, _)| **id != own);
    let peers: BTreeMap<u64, PeerHash> = others.map(|(id, hash)| (*id, told(*hash, hash.revision))).collect();
    let named = if own == wrong { peers.keys().copied().collect() } else { vec![wrong] };
    let by_leader = suspect(own, hash, (hash, hash.revision), &peers).map(|(id, _)| id);
    let found = (by_leader, differing(hash, &peers));
    match found == (named.first().copied(), named) {
        true => Ok(()),
        false => Err(format!("{wrong:x} holds another value; {own:x} suspects {found:x?}: {hashes:x?}")),
    }
}
