//! The expected contents of a resource, against which responses and watch events are checked.
//!
//! An object has at most one write in flight, and that write is retried until it is applied. The
//! sequence of an object's states is therefore known in advance, and only their revisions are not.
//! The first response or event that shows a state fixes its revision, and all others must agree.

use super::objects::{APISERVERS, Resource};
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::{Event, KeyValue, event::EventType};
use pb::response_op::Response;
use std::collections::BTreeMap;
use std::ops::Bound::{self, Excluded, Unbounded};
use tokio::time::Instant;

/// The result of a check. The error describes the mismatch for the report.
pub type Checked<T = ()> = Result<T, String>;

#[derive(Clone, Copy, Debug)]
enum Revision {
    Known(i64),
    /// The revision of a write in flight, which must be greater than this one.
    After(i64),
}

#[derive(Clone, Copy, Debug)]
struct Write {
    revision: Revision,
    due: Instant,
}

/// The history of one key. State 0 precedes the run, and state `n` follows the `n`th write.
#[derive(Debug, Default)]
struct Object {
    create_revision: i64,
    /// The modification revision and version of state 0. Both are 0 if the key did not exist.
    initial_revision: i64,
    initial_version: i64,
    writes: Vec<Write>,
    /// Whether the last write is a delete.
    deleted: bool,
    /// Number of events that each apiserver has received.
    received: [u32; APISERVERS],
}

impl Object {
    /// Returns the key's version in `state`, or 0 if the key does not exist in it.
    fn version(&self, state: usize) -> i64 {
        let is_deleted = self.deleted && state == self.writes.len();
        if is_deleted { 0 } else { self.initial_version + state as i64 }
    }

    fn revision(&self, state: usize) -> Revision {
        let initial = Revision::Known(self.initial_revision);
        state.checked_sub(1).map_or(initial, |write| self.writes[write].revision)
    }

    fn check_revision(&mut self, state: usize, found: i64) -> Checked {
        match self.revision(state) {
            Revision::Known(known) => ensure!(found == known, "revision {found}, expected {known}"),
            Revision::After(floor) => {
                ensure!(found > floor, "revision {found}, expected more than {floor}");
                self.writes[state - 1].revision = Revision::Known(found);
                if self.create_revision == 0 {
                    self.create_revision = found;
                }
            }
        }
        Ok(())
    }

    fn check_state(&mut self, state: usize, found: Option<&KeyValue>) -> Checked {
        let version = self.version(state);
        let Some(kv) = found else {
            ensure!(version == 0, "version {version} is missing");
            return Ok(());
        };
        ensure!(version != 0, "the key should not exist");
        ensure!(kv.version == version, "version {}, expected {version}", kv.version);
        self.check_revision(state, kv.mod_revision)?;
        ensure!(kv.create_revision == self.create_revision, "wrong create revision");
        ensure!(kv.lease == 0, "unexpected lease");
        Ok(())
    }

    fn check_read(&mut self, revision: i64, found: Option<&KeyValue>) -> Checked {
        ensure!(found.is_none_or(|kv| kv.mod_revision <= revision), "newer than {revision}");
        let mut state = self.writes.partition_point(
            |write| matches!(write.revision, Revision::Known(known) if known <= revision),
        );
        if let Some(&Write { revision: Revision::After(floor), .. }) = self.writes.get(state)
            && floor < revision
        {
            if found.map_or(0, |kv| kv.version) == self.version(state + 1) {
                state += 1;
            } else {
                self.writes[state].revision = Revision::After(revision);
            }
        }
        self.check_state(state, found)
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct WatchPosition {
    revision: i64,
    events: u64,
}

/// The model of one watched resource.
#[derive(Debug)]
pub struct Model {
    resource: Resource,
    objects: BTreeMap<u64, Object>,
    /// IDs of the objects that the run created. Only these may be deleted.
    created: Vec<u64>,
    writes: u64,
    watches: [WatchPosition; APISERVERS],
}

impl Model {
    /// Creates the model of an empty resource.
    pub fn new(resource: Resource) -> Model {
        let (objects, created, watches) = Default::default();
        Model { resource, objects, created, writes: 0, watches }
    }

    /// Adds an object that exists before the run, with the revisions and version of `kv`.
    pub fn insert(&mut self, id: u64, kv: &KeyValue) {
        let object = Object {
            create_revision: kv.create_revision,
            initial_revision: kv.mod_revision,
            initial_version: kv.version,
            ..Object::default()
        };
        self.objects.insert(id, object);
    }

    /// Returns the IDs of all objects in key order.
    pub fn ids(&self) -> Vec<u64> {
        self.objects.keys().copied().collect()
    }

    /// Registers a write that is sent after revision `floor` was acknowledged. Returns the revision
    /// to compare with and the new version.
    ///
    /// # Panics
    /// Panics if the object has a write in flight.
    pub fn begin_write(&mut self, id: u64, delete: bool, floor: i64, due: Instant) -> (i64, i64) {
        let object = self.objects.entry(id).or_default();
        let Revision::Known(revision) = object.revision(object.writes.len()) else {
            panic!("object {id:x} has a write in flight");
        };
        if revision == 0 {
            self.created.push(id);
        }
        object.writes.push(Write { revision: Revision::After(floor.max(revision)), due });
        object.deleted = delete;
        self.writes += 1;
        (revision, object.version(object.writes.len()))
    }

    fn check<T>(&mut self, id: u64, check: impl FnOnce(&mut Object) -> Checked<T>) -> Checked<T> {
        let object = self.objects.get_mut(&id).ok_or_else(|| "never written".to_owned());
        object.and_then(check).map_err(|error| with_key(self.resource, id, &error))
    }

    /// Checks the response to the write in flight, which must have succeeded.
    pub fn check_write(&mut self, id: u64, response: &pb::TxnResponse) -> Checked {
        self.check(id, |object| {
            check_success(response, object.deleted)?;
            object.check_revision(object.writes.len(), revision(&response.header))
        })
    }

    /// Checks the response to a transaction whose comparison must have failed.
    pub fn check_conflict(&mut self, id: u64, response: &pb::TxnResponse) -> Checked {
        match &response.responses[..] {
            [pb::ResponseOp { response: Some(Response::ResponseRange(range)) }]
                if !response.succeeded =>
            {
                self.check_get(id, revision(&response.header), range)
            }
            _ => Err(with_key(self.resource, id, "expected a failed comparison and a Range")),
        }
    }

    /// Checks a read of one object at `revision`.
    pub fn check_get(&mut self, id: u64, revision: i64, range: &pb::RangeResponse) -> Checked {
        let resource = self.resource;
        self.check(id, |object| {
            let len = range.kvs.len() as i64;
            ensure!(len <= 1 && range.count == len && !range.more, "wrong count");
            object.check_read(revision, range.kvs.first())?;
            range.kvs.iter().try_for_each(|kv| check_contents(resource, id, kv))
        })
    }

    /// Checks a read that must show the object's latest write.
    pub fn check_applied(&mut self, id: u64, range: &pb::RangeResponse) -> Checked {
        self.check_get(id, revision(&range.header), range)?;
        self.check(id, |object| object.check_state(object.writes.len(), range.kvs.first()))
    }

    /// Checks the number of objects at `revision`. Writes in flight may or may not be included.
    pub fn check_count(&self, revision: i64, count: i64) -> Checked {
        let initial = (self.objects.len() - self.created.len()) as i64;
        let (mut least, mut most) = (initial, initial);
        for object in self.created.iter().map(|id| &self.objects[id]) {
            let applied = |state, if_unknown| match object.revision(state) {
                Revision::Known(known) => known <= revision,
                Revision::After(floor) => floor < revision && if_unknown,
            };
            let deleted = |if_unknown| object.deleted && applied(object.writes.len(), if_unknown);
            least += i64::from(applied(1, false) && !deleted(true));
            most += i64::from(applied(1, true) && !deleted(false));
        }
        let prefix = self.resource.prefix();
        ensure!((least..=most).contains(&count), "{prefix}: {count} keys, expected {least}–{most}");
        Ok(())
    }

    /// Checks that `kvs` are the objects that follow `cursor` at `revision`, and advances `cursor`.
    pub fn check_listed(
        &mut self,
        revision: i64,
        cursor: &mut Bound<u64>,
        kvs: &[KeyValue],
        keys_only: bool,
    ) -> Checked {
        let resource = self.resource;
        let mut expected = self.objects.range_mut((*cursor, Unbounded));
        for kv in kvs {
            let listed = resource.id(&kv.key)?;
            loop {
                let Some((&id, object)) = expected.next().filter(|(id, _)| **id <= listed) else {
                    return Err(with_key(resource, listed, "unknown or listed out of order"));
                };
                let found = (id == listed).then_some(kv);
                object.check_read(revision, found).map_err(|e| with_key(resource, id, &e))?;
                if id == listed {
                    break;
                }
            }
            let value = if keys_only { "".into() } else { resource.value(listed, kv.version) };
            ensure!(kv.value == value, "{}", with_key(resource, listed, "wrong value"));
            *cursor = Excluded(listed);
        }
        Ok(())
    }

    /// Checks that no object follows `cursor` at `revision`.
    pub fn check_list_end(&mut self, revision: i64, cursor: Bound<u64>) -> Checked {
        self.objects.range_mut((cursor, Unbounded)).try_for_each(|(id, object)| {
            object.check_read(revision, None).map_err(|error| with_key(self.resource, *id, &error))
        })
    }

    /// Checks the next event of an apiserver's watch, and returns when its write was due.
    pub fn check_event(&mut self, apiserver: usize, event: &Event) -> Checked<Instant> {
        let (resource, position) = (self.resource, self.watches[apiserver]);
        let kv = event.kv.as_ref().ok_or("event without a key")?;
        let (id, revision) = (resource.id(&kv.key)?, kv.mod_revision);
        self.watches[apiserver] = WatchPosition { revision, events: position.events + 1 };
        self.check(id, |object| {
            ensure!(revision > position.revision, "event {revision} is repeated or out of order");
            let before = object.received[apiserver] as usize;
            let due = object.writes.get(before).ok_or("event without a write")?.due;
            object.received[apiserver] += 1;
            let put = (event.r#type != i32::from(EventType::Delete)).then_some(kv);
            object.check_state(before + 1, put)?;
            object.check_revision(before + 1, revision)?;
            let previous = event.prev_kv.as_ref();
            object.check_state(before, previous).map_err(|error| format!("prev_kv: {error}"))?;
            put.into_iter().chain(previous).try_for_each(|kv| check_contents(resource, id, kv))?;
            Ok(due)
        })
    }

    /// Records a progress notification, after which only events above `revision` are valid.
    pub fn record_progress(&mut self, apiserver: usize, revision: i64) {
        let position = &mut self.watches[apiserver];
        position.revision = position.revision.max(revision);
    }

    /// Returns the revision at which to start or resume a watch. A watch that has received every
    /// event skips past `acknowledged`, because its last revision may have been compacted.
    pub fn start_revision(&mut self, apiserver: usize, acknowledged: i64) -> i64 {
        if self.watches[apiserver].events == self.writes {
            self.record_progress(apiserver, acknowledged);
        }
        self.watches[apiserver].revision + 1
    }

    /// Returns the number of events that have not arrived, summed over the apiservers.
    pub fn missing_events(&self) -> u64 {
        self.watches.iter().map(|watch| self.writes.saturating_sub(watch.events)).sum()
    }
}

/// Returns the revision in a response header, or 0 if there is no header.
pub fn revision(header: &Option<pb::ResponseHeader>) -> i64 {
    header.as_ref().map_or(0, |header| header.revision)
}

/// Checks that a transaction succeeded and put one key, or deleted one if `delete` is set.
pub fn check_success(response: &pb::TxnResponse, delete: bool) -> Checked {
    ensure!(response.succeeded, "the comparison failed, but should have succeeded");
    let is_expected = |operation: &pb::ResponseOp| match &operation.response {
        Some(Response::ResponsePut(_)) => !delete,
        Some(Response::ResponseDeleteRange(range)) => delete && range.deleted == 1,
        _ => false,
    };
    ensure!(matches!(&response.responses[..], [one] if is_expected(one)), "wrong Txn result");
    Ok(())
}

/// Checks that `kv` has the key of object `id` and the value that belongs to its version.
pub fn check_contents(resource: Resource, id: u64, kv: &KeyValue) -> Checked {
    ensure!(resource.id(&kv.key)? == id, "wrong key {}", kv.key.escape_ascii());
    ensure!(kv.value == resource.value(id, kv.version), "wrong value at version {}", kv.version);
    Ok(())
}

fn with_key(resource: Resource, id: u64, error: &str) -> String {
    format!("{}: {error}", resource.key(id).escape_ascii())
}
