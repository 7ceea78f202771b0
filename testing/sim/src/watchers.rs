//! Checks the responses that one watcher receives against the model's history.
//!
//! - No event is lost, duplicated or reordered, and the events of a revision arrive together.
//! - Previous values are correct unless they were compacted.
//! - Nothing arrives before `created` or after `canceled`.
//! - Progress notifications never run ahead of delivered events, and periodic ones eventually
//!   arrive.

use crate::cluster::permissions;
use crate::model::{Auth, KeyEvent, Model, covers};
use api::pb::{etcdserverpb as pb, mvccpb};
use bytes::Bytes;
use pb::watch_create_request::FilterType;
use std::rc::Rc;

/// The request with which a client creates a watcher.
#[derive(Clone, Debug)]
pub struct Spec {
    pub request: pb::WatchCreateRequest,
}

/// Tracks whether an idle watcher with `progress_notify` gets a notification during the liveness
/// phase.
#[derive(Clone, Copy, Debug)]
enum Idle {
    Unknown,
    /// The watcher has been idle since `revision` and must be notified by `until_ms`.
    Since {
        revision: i64,
        until_ms: u64,
    },
    Notified,
}

/// Client-side state of an established watcher.
#[derive(Clone, Debug)]
pub struct Watcher {
    pub spec: Spec,
    /// The first revision whose events have not been received yet.
    pub cursor: i64,
    /// The compact revision when the watcher was created.
    pub compacted_at_creation: i64,
    /// Events received so far from a fragmented response.
    parts: Vec<mvccpb::Event>,
    /// The user name and the auth state at watch creation, which is when etcd checks permissions.
    credentials: (String, Rc<Auth>),
    idle: Idle,
}

impl Spec {
    fn wants(&self, delete: bool, key: &Bytes) -> bool {
        let filter = if delete { FilterType::Nodelete } else { FilterType::Noput };
        let r = &self.request;
        let from = if r.key.is_empty() { Bytes::from_static(&[0]) } else { r.key.clone() };
        !r.filters.contains(&(filter as i32)) && covers(&from, &r.range_end, key)
    }

    /// Returns whether etcd rejects the request as invalid. `taken` returns whether a watch ID is
    /// in use.
    pub fn is_refused(&self, taken: impl Fn(i64) -> bool) -> bool {
        let r = &self.request;
        let ranged = !r.range_end.is_empty() && r.range_end.as_ref() != [0];
        r.start_revision < 0
            || ranged && r.key >= r.range_end
            || r.watch_id != 0 && taken(r.watch_id)
    }
}

impl Watcher {
    /// Checks the response to a create request and returns the new watcher.
    pub fn created(
        spec: Spec,
        response: &pb::WatchResponse,
        model: &Model,
        credentials: (String, Rc<Auth>),
    ) -> Result<Watcher, String> {
        let revision = response.header.as_ref().map_or(0, |h| h.revision);
        if revision > model.revision || !response.events.is_empty() {
            return Err(format!(
                "a watcher was created by {response:?}, the model is at {}",
                model.revision
            ));
        }
        let start = spec.request.start_revision;
        let (cursor, compacted_at_creation) =
            (if start == 0 { revision + 1 } else { start }, model.compacted);
        Ok(Watcher {
            cursor,
            spec,
            compacted_at_creation,
            parts: Vec::new(),
            credentials,
            idle: Idle::Unknown,
        })
    }

    /// Returns the first revision up to `revision` with an event that the watcher has yet to
    /// receive.
    pub fn first_undelivered(&self, model: &Model, revision: i64) -> Option<i64> {
        let mut revisions = self.cursor.max(2)..=revision.min(model.revision);
        revisions.find(|r| {
            model
                .events(*r)
                .iter()
                .any(|h| self.spec.wants(h.delete, &h.kv.key) && !model.may_be_compacted(h))
        })
    }

    /// Checks that a response contains exactly the next expected events, and advances the cursor.
    pub fn deliver(&mut self, response: pb::WatchResponse, model: &Model) -> Result<(), String> {
        let header = response.header.as_ref().map_or(0, |h| h.revision);
        self.parts.extend(response.events);
        if response.fragment {
            return Ok(());
        }
        let events = std::mem::take(&mut self.parts);
        let last = events.last().and_then(|e| e.kv.as_ref()).map_or(0, |kv| kv.mod_revision);
        if last < self.cursor || header < last || header > model.revision {
            return Err(format!(
                "got events up to revision {last} with header revision {header}; next expected is \
                 {}",
                self.cursor
            ));
        }
        let history = (self.cursor..=last).flat_map(|revision| model.events(revision));
        // Match in reverse, because compaction never removes the later of two identical events.
        let mut expected = history.filter(|h| self.spec.wants(h.delete, &h.kv.key)).rev();
        for event in events.iter().rev() {
            let is_match =
                |h: &&KeyEvent| event.kv.as_ref() == Some(&h.kv) || !model.may_be_compacted(h);
            let Some(h) = expected.find(is_match) else {
                return Err(format!("unexpected or out-of-order event {event:?}"));
            };
            permissions::check_key(&self.credentials.1, &self.credentials.0, &h.kv.key)?;
            self.check_event(event, h.delete, &h.kv, h.prev.as_ref(), model)?;
        }
        match expected.find(|h| !model.may_be_compacted(h)) {
            None => self.cursor = last + 1,
            Some(missing) => {
                return Err(format!("{missing:?} is missing in a response up to revision {last}"));
            }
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
        if (event.r#type() == mvccpb::event::EventType::Delete) != delete
            || event.kv.as_ref() != Some(kv)
        {
            return Err(format!("received {event:?}, expected {kv:?} (delete: {delete})"));
        }
        let wanted = prev.filter(|_| self.spec.request.prev_kv);
        let compacted = event.prev_kv.is_none() && model.compacted >= kv.mod_revision;
        match event.prev_kv.as_ref() == wanted || compacted {
            true => Ok(()),
            false => Err(format!(
                "received prev_kv {:?}, expected {wanted:?} ({event:?})",
                event.prev_kv
            )),
        }
    }

    /// Checks a progress notification: all events up to `revision` must have been delivered.
    pub fn progress(&mut self, revision: i64, model: &Model) -> Result<(), String> {
        if revision > model.revision {
            return Err(format!(
                "progress notification for revision {revision}, but the model is at {}",
                model.revision
            ));
        }
        if let Some(undelivered) = self.first_undelivered(model, revision) {
            return Err(format!(
                "progress notification for revision {revision} preceded the events of \
                 {undelivered}"
            ));
        }
        self.cursor = self.cursor.max(revision + 1);
        Ok(())
    }

    /// Returns whether the start revision has been reached. Until then, the watcher gets no
    /// progress notifications.
    pub fn has_started(&self, model: &Model) -> bool {
        self.spec.request.start_revision <= model.revision
    }

    /// Records that a periodic progress notification arrived.
    pub fn notified(&mut self) {
        if let Idle::Since { .. } = self.idle {
            self.idle = Idle::Notified;
        }
    }

    /// Returns whether the watcher is still waiting for a periodic progress notification.
    ///
    /// # Errors
    /// Fails if it has been idle for more than `within_ms` without one.
    pub fn awaits_progress(
        &mut self,
        model: &Model,
        now_ms: u64,
        within_ms: u64,
    ) -> Result<bool, String> {
        if !self.spec.request.progress_notify || !self.has_started(model) {
            return Ok(false);
        }
        match self.idle {
            Idle::Notified => Ok(false),
            Idle::Since { revision, until_ms } if revision == model.revision => {
                match now_ms <= until_ms {
                    true => Ok(true),
                    false => Err(format!(
                        "no progress notification in {within_ms} ms, idle since revision \
                         {revision}"
                    )),
                }
            }
            Idle::Unknown | Idle::Since { .. } => {
                self.idle = Idle::Since { revision: model.revision, until_ms: now_ms + within_ms };
                Ok(true)
            }
        }
    }

    /// Checks a response that cancels the watcher because its next revision was compacted.
    pub fn compacted(&self, response: &pb::WatchResponse, model: &Model) -> Result<(), String> {
        let (at, header) =
            (response.compact_revision, response.header.as_ref().map_or(0, |h| h.revision));
        match at > self.cursor
            && at <= model.compacted
            && header == 0
            && response.cancel_reason.is_empty()
        {
            true => Ok(()),
            false => {
                let (cursor, compacted) = (self.cursor, model.compacted);
                Err(format!(
                    "invalid cancellation {response:?}: next revision {cursor}, compacted at \
                     {compacted}"
                ))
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
    fn only_last_deletion_in_compacted_revision_is_required() {
        let put = |key: &'static str| pb::PutRequest { key: key.into(), ..Default::default() };
        let all = pb::DeleteRangeRequest {
            key: "a".into(),
            range_end: "\0".into(),
            ..Default::default()
        };
        let ops = [
            Request::RequestDeleteRange(all.clone()),
            Request::RequestPut(put("a")),
            Request::RequestDeleteRange(all),
        ];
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
        let accepts = |end: &'static str, deleted: &[&'static str]| {
            let request = pb::WatchCreateRequest {
                key: "a".into(),
                range_end: end.into(),
                start_revision: 4,
                ..Default::default()
            };
            let header = Some(pb::ResponseHeader { revision: 4, ..Default::default() });
            let mut response = pb::WatchResponse { header, ..Default::default() };
            let mut watcher =
                Watcher::created(Spec { request }, &response, &model, Default::default()).unwrap();
            response.events.extend(deleted.iter().map(|key| mvccpb::Event {
                r#type: mvccpb::event::EventType::Delete as i32,
                kv: Some(mvccpb::KeyValue {
                    key: (*key).into(),
                    mod_revision: 4,
                    ..Default::default()
                }),
                prev_kv: None,
            }));
            watcher.deliver(response, &model).is_ok()
        };
        assert!(accepts("z", &["b", "a"]) && accepts("z", &["a", "b", "a"]) && accepts("", &["a"]));
        assert!(
            !accepts("z", &["a", "b"]) && !accepts("z", &["a"]) && !accepts("", &["a", "a", "a"])
        );
    }
}
