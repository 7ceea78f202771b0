//! Finds the value that each change has replaced, for `history --diff`.

use super::merge::History;
use crate::session::globals::Ctl;
use crate::standard::kv::rpc_error;
use api::Revision;
use api::pb::etcdserverpb::RangeRequest;
use archive::restore::KeyChange;
use bytes::Bytes;
use cli::Exit;
use std::collections::BTreeMap;
use store::Applied;

/// What a key held before a change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Previous {
    Absent,
    Value(Bytes),
    Unknown,
}

/// Returns what the changes themselves say, in their order.
pub fn from_history(history: &History) -> Vec<Previous> {
    let mut latest: BTreeMap<&Bytes, &KeyChange> = BTreeMap::new();

    let mut previous = Vec::new();
    for change in history.changes.iter().rev() {
        previous.push(match latest.insert(&change.kv.key, change) {
            _ if change.kv.version == 1 => Previous::Absent,
            Some(older) if !history.has_gap_between(older.revision(), change.revision()) => {
                Previous::Value(older.kv.value.clone())
            }
            _ => Previous::Unknown,
        });
    }

    previous.reverse();
    previous
}

/// Returns the changes whose previous value is unknown, newest first, with the place for it.
pub fn unknown<'a>(
    history: &'a History,
    previous: &'a mut [Previous],
) -> impl Iterator<Item = (&'a KeyChange, &'a mut Previous)> {
    history.changes.iter().zip(previous).filter(|(_, value)| **value == Previous::Unknown)
}

/// Reads the unknown values that the cluster has not compacted.
pub fn add_from_cluster(
    ctl: &Ctl,
    history: &History,
    previous: &mut [Previous],
) -> Result<(), Exit> {
    for (change, value) in unknown(history, previous) {
        let read = ctl.timed().get(&change.kv.key).revision(change.kv.mod_revision - 1);
        match ctl.block_on_quietly(read.into_future()) {
            Ok(mut response) => {
                *value = response.kvs.pop().map_or(Previous::Absent, |kv| Previous::Value(kv.value))
            }
            Err(e) if e.is(&api::Error::Compacted) => break,
            Err(e) => return Err(rpc_error(e)),
        }
    }
    Ok(())
}

/// Reads the unknown values of the changes after `revision` from `state`, which was restored to it.
pub fn add_from_state(
    state: &Applied,
    revision: Revision,
    history: &History,
    previous: &mut [Previous],
) -> Result<(), Exit> {
    for (change, value) in unknown(history, previous) {
        if change.revision() <= revision || history.has_gap_between(revision, change.revision()) {
            continue;
        }

        let request = RangeRequest { key: change.kv.key.clone(), ..RangeRequest::default() };
        let kv = state.range(&request).map_err(Exit::error)?.kvs.pop();
        *value = kv.map_or(Previous::Absent, |kv| Previous::Value(kv.value));
    }
    Ok(())
}
