//! One watcher as its client sees it: what it may be told next follows from the model's history and nothing else.
//!
//! Checked: no event lost, doubled or out of order; a revision's events together; previous values right or compacted
//! away; nothing before `created` and nothing after `canceled`; progress never ahead of what was delivered; in the end, word
//! of it without being asked.

use crate::cluster::permissions;
use crate::model::{Auth, Happening, Model, covers};
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb;
use bytes::Bytes;
use pb::watch_create_request::FilterType;
use std::rc::Rc;

/// What a client asked for.
#[derive(Clone, Debug)]
pub struct Spec {
    pub request: pb::WatchCreateRequest,
}

/// Whether a watcher to which nothing happens hears so: in peace, if it asked for that.
#[derive(Clone, Copy, Debug)]
enum Idle {
    Unknown,
    /// Since this revision, and it must hear of it by then.
    Since {
        revision: i64,
        until_ms: u64,
    },
    Told,
}

/// A watcher that was created.
#[derive(Clone, Debug)]
pub struct Watcher {
    pub spec: Spec,
    /// The first revision whose events are still to come.
    pub cursor: i64,
    /// The newest compaction when it began.
    pub compacted_then: i64,
    /// Events of a response that comes in fragments.
    parts: Vec<mvccpb::Event>,
    /// Who watches, and who might what when the watch began: that is when etcd asks.
    rights: (String, Rc<Auth>),
    idle: Idle,
}

impl Spec {
    fn wants(&self, delete: bool, key: &Bytes) -> bool {
        let filter = if delete { FilterType::Nodelete } else { FilterType::Noput };
        let r = &self.request;
        let from = if r.key.is_empty() { Bytes::from_static(&[0]) } else { r.key.clone() };
        !r.filters.contains(&(filter as i32)) && covers(&from, &r.range_end, key)
    }

    /// Whether etcd refuses it.
    pub fn is_refused(&self, taken: impl Fn(i64) -> bool) -> bool {
        let r = &self.request;
        let ranged = !r.range_end.is_empty() && r.range_end.as_ref() != [0];
        r.start_revision < 0 || ranged && r.key >= r.range_end || r.watch_id != 0 && taken(r.watch_id)
    }
}

impl Watcher {
    /// The answer to the create request came.
    pub fn created(
        spec: Spec,
        response: &pb::WatchResponse,
        model: &Model,
        rights: (String, Rc<Auth>),
    ) -> Result<Watcher, String> {
        let revision = response.header.as_ref().map_or(0, |h| h.revision);
        if revision > model.revision || !response.events.is_empty() {
            return Err(format!("a watcher was created by {response:?}, the model is at {}", model.revision));
        }
        let start = spec.request.start_revision;
        let (cursor, compacted_then) = (if start == 0 { revision + 1 } else { start }, model.compacted);
        Ok(Watcher { cursor, spec, compacted_then, parts: Vec::new(), rights, idle: Idle::Unknown })
    }

    /// Whether the watcher is still owed something up to `revision`.
    pub fn owed(&self, model: &Model, revision: i64) -> Option<i64> {
        let mut revisions = self.cursor.max(2)..=revision.min(model.revision);
        revisions.find(|r| {
            model.happenings(*r).iter().any(|h| self.spec.wants(h.delete, &h.kv.key) && !model.may_be_gone(h))
        })
    }

    /// A response with events came.
    pub fn deliver(&mut self, response: pb::WatchResponse, model: &Model) -> Result<(), String> {
        let header = response.header.as_ref().map_or(0, |h| h.revision);
        self.parts.extend(response.events);
        if response.fragment {
            return Ok(());
        }
        let events = std::mem::take(&mut self.parts);
        let last = events.last().and_then(|e| e.kv.as_ref()).map_or(0, |kv| kv.mod_revision);
        if last < self.cursor || header < last || header > model.revision {
            return Err(format!("events up to {last} under header {header}, expected from {} on", self.cursor));
        }
        let happened = (self.cursor..=last).flat_map(|revision| model.happenings(revision));
        // From the end: of two that look alike, the later one is never gone.
        let mut expected = happened.filter(|h| self.spec.wants(h.delete, &h.kv.key)).rev();
        for event in events.iter().rev() {
            let is_it = |h: &&Happening| event.kv.as_ref() == Some(&h.kv) || !model.may_be_gone(h);
            let Some(h) = expected.find(is_it) else { return Err(format!("{event:?} did not happen, or not then")) };
            permissions::shown_key(&self.rights.1, &self.rights.0, &h.kv.key)?;
            self.check_event(event, h.delete, &h.kv, h.prev.as_ref(), model)?;
        }
        match expected.find(|h| !model.may_be_gone(h)) {
            None => self.cursor = last + 1,
            Some(missing) => return Err(format!("{missing:?} is missing in a response up to revision {last}")),
        }
        Ok(())
    }

    fn check_event(
        &self,
        event: &mvccpb::Event,
        delete: bool,
        kv: &mvccpb::KeyValue,
        prev: Option<&mvccpb::KeyValue>,
        model: &Model,
    ) -> Result<(), String> {
        if (event.r#type() == mvccpb::event::EventType::Delete) != delete || event.kv.as_ref() != Some(kv) {
            return Err(format!("{event:?} was delivered where {kv:?} happened (delete: {delete})"));
        }
        let wanted = prev.filter(|_| self.spec.request.prev_kv);
        let compacted = event.prev_kv.is_none() && model.compacted >= kv.mod_revision;
        match event.prev_kv.as_ref() == wanted || compacted {
            true => Ok(()),
            false => Err(format!("previous value {:?} was delivered, it was {wanted:?} ({event:?})", event.prev_kv)),
        }
    }

    /// Progress was told: everything up to `revision` must have been delivered.
    pub fn progress(&mut self, revision: i64, model: &Model) -> Result<(), String> {
        if revision > model.revision {
            return Err(format!("progress at {revision}, the model is at {}", model.revision));
        }
        if let Some(owed) = self.owed(model, revision) {
            return Err(format!("progress at {revision}, but the events of {owed} were not delivered"));
        }
        self.cursor = self.cursor.max(revision + 1);
        Ok(())
    }

    /// Whether it has begun: who watches from a later revision on is told of no progress before.
    pub fn has_begun(&self, model: &Model) -> bool {
        self.spec.request.start_revision <= model.revision
    }

    /// Progress was told without having been asked for.
    pub fn notified(&mut self) {
        if let Idle::Since { .. } = self.idle {
            self.idle = Idle::Told;
        }
    }

    /// Whether it has still to be told that nothing happens; that may take `within_ms`.
    ///
    /// # Errors
    /// It took longer.
    pub fn awaits_progress(&mut self, model: &Model, now_ms: u64, within_ms: u64) -> Result<bool, String> {
        if !self.spec.request.progress_notify || !self.has_begun(model) {
            return Ok(false);
        }
        match self.idle {
            Idle::Told => Ok(false),
            Idle::Since { revision, until_ms } if revision == model.revision => match now_ms <= until_ms {
                true => Ok(true),
                false => Err(format!("it is idle since revision {revision} and was not told so for {within_ms} ms")),
            },
            Idle::Unknown | Idle::Since { .. } => {
                self.idle = Idle::Since { revision: model.revision, until_ms: now_ms + within_ms };
                Ok(true)
            }
        }
    }

    /// The server cancelled it for a compaction.
    pub fn compacted(&self, response: &pb::WatchResponse, model: &Model) -> Result<(), String> {
        let (at, header) = (response.compact_revision, response.header.as_ref().map_or(0, |h| h.revision));
        match at > self.cursor && at <= model.compacted && header == 0 && response.cancel_reason.is_empty() {
            true => Ok(()),
            false => {
                let (cursor, compacted) = (self.cursor, model.compacted);
                Err(format!("cancelled by {response:?}; next was {cursor}, the compaction is at {compacted}"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ops::Op;
    use pb::request_op::Request;

    #[test]
    fn of_two_deletions_in_a_compacted_revision_only_the_last_is_owed() {
        let put = |key: &'static str| pb::PutRequest { key: key.into(), ..Default::default() };
        let all = pb::DeleteRangeRequest { key: "a".into(), range_end: "\0".into(), ..Default::default() };
        let ops =
            [Request::RequestDeleteRange(all.clone()), Request::RequestPut(put("a")), Request::RequestDeleteRange(all)];
        let success = ops.map(|request| pb::RequestOp { request: Some(request) }).to_vec();
        let mut model = Model::default();
        for op in [
            Op::Put(put("a")),
            Op::Put(put("b")),
            Op::Txn(pb::TxnRequest { success, ..Default::default() }),
            Op::Compact(pb::CompactionRequest { revision: 4, physical: false }),
        ] {
            model.apply(&op).unwrap();
        }
        let is_right = |end: &'static str, deleted: &[&'static str]| {
            let request = pb::WatchCreateRequest {
                key: "a".into(),
                range_end: end.into(),
                start_revision: 4,
                ..Default::default()
            };
            let header = Some(pb::ResponseHeader { revision: 4, ..Default::default() });
            let mut response = pb::WatchResponse { header, ..Default::default() };
            let mut watcher = Watcher::created(Spec { request }, &response, &model, Default::default()).unwrap();
            response.events.extend(deleted.iter().map(|key| mvccpb::Event {
                r#type: mvccpb::event::EventType::Delete as i32,
                kv: Some(mvccpb::KeyValue { key: (*key).into(), mod_revision: 4, ..Default::default() }),
                prev_kv: None,
            }));
            watcher.deliver(response, &model).is_ok()
        };
        assert!(is_right("z", &["b", "a"]) && is_right("z", &["a", "b", "a"]) && is_right("", &["a"]));
        assert!(!is_right("z", &["a", "b"]) && !is_right("z", &["a"]) && !is_right("", &["a", "a", "a"]));
    }
}
