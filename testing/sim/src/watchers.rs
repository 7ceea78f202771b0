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
    fragment_events: Vec<mvccpb::Event>,
    /// The user name and the auth state at watch creation, which is when etcd checks permissions.
    credentials: (String, Rc<Auth>),
    idle: Idle,
}

impl Spec {
    fn wants(&self, delete: bool, key: &Bytes) -> bool {
        let request = &self.request;
        let filter = if delete { FilterType::Nodelete } else { FilterType::Noput };
        let is_filtered = request.filters.contains(&(filter as i32));

        let start =
            if request.key.is_empty() { Bytes::from_static(&[0]) } else { request.key.clone() };
        !is_filtered && covers(&start, &request.range_end, key)
    }

    /// Returns whether etcd rejects the request as invalid. `taken` returns whether a watch ID is
    /// in use.
    pub fn is_refused(&self, taken: impl Fn(i64) -> bool) -> bool {
        let request = &self.request;
        let is_bounded = !request.range_end.is_empty() && request.range_end.as_ref() != [0];
        let is_empty_range = is_bounded && request.key >= request.range_end;

        request.start_revision < 0
            || is_empty_range
            || (request.watch_id != 0 && taken(request.watch_id))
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
        let cursor = if start == 0 { revision + 1 } else { start };
        Ok(Watcher {
            cursor,
            spec,
            compacted_at_creation: model.compacted,
            fragment_events: Vec::new(),
            credentials,
            idle: Idle::Unknown,
        })
    }

    /// Returns the first revision up to `revision` with an event that the watcher has yet to
    /// receive.
    pub fn first_undelivered(&self, model: &Model, revision: i64) -> Option<i64> {
        let is_required = |event: &KeyEvent| {
            self.spec.wants(event.delete, &event.kv.key) && !model.may_be_compacted(event)
        };

        let first = self.cursor.max(2);
        let last = revision.min(model.revision);
        (first..=last).find(|revision| model.events(*revision).iter().any(is_required))
    }

    /// Checks that a response contains exactly the next expected events, and advances the cursor.
    pub fn deliver(&mut self, response: pb::WatchResponse, model: &Model) -> Result<(), String> {
        // A fragmented response is checked as a whole when its last fragment arrives.
        self.fragment_events.extend(response.events);
        if response.fragment {
            return Ok(());
        }
        let events = std::mem::take(&mut self.fragment_events);

        // The events must be new, and no newer than the header, which the model must have reached.
        let header_revision = response.header.as_ref().map_or(0, |header| header.revision);
        let last_revision =
            events.last().and_then(|event| event.kv.as_ref()).map_or(0, |kv| kv.mod_revision);
        let is_in_order = (self.cursor..=header_revision).contains(&last_revision);
        if !is_in_order || header_revision > model.revision {
            return Err(format!(
                "got events up to revision {last_revision} with header revision \
                 {header_revision}; next expected is {}",
                self.cursor
            ));
        }

        self.check_events(&events, last_revision, model)?;
        self.cursor = last_revision + 1;
        Ok(())
    }

    /// Checks that `events` are the watched events from the cursor up to revision `last`. Only
    /// those that compaction may have removed can be missing.
    fn check_events(
        &self,
        events: &[mvccpb::Event],
        last: i64,
        model: &Model,
    ) -> Result<(), String> {
        // Match in reverse, because compaction never removes the later of two identical events.
        let history = (self.cursor..=last).flat_map(|revision| model.events(revision));
        let mut remaining =
            history.filter(|event| self.spec.wants(event.delete, &event.kv.key)).rev();
        for event in events.iter().rev() {
            // Skip expected events only if compaction may have removed them.
            let cannot_skip = |expected: &&KeyEvent| {
                event.kv.as_ref() == Some(&expected.kv) || !model.may_be_compacted(expected)
            };
            let Some(expected) = remaining.find(cannot_skip) else {
                return Err(format!("unexpected or out-of-order event {event:?}"));
            };

            let (user, auth) = &self.credentials;
            permissions::check_key(auth, user, &expected.kv.key)?;
            self.check_event(event, expected.delete, &expected.kv, expected.prev.as_ref(), model)?;
        }

        if let Some(missing) = remaining.find(|event| !model.may_be_compacted(event)) {
            return Err(format!("{missing:?} is missing in a response up to revision {last}"));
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
        let is_delete = event.r#type() == mvccpb::event::EventType::Delete;
        if is_delete != delete || event.kv.as_ref() != Some(kv) {
            return Err(format!("received {event:?}, expected {kv:?} (delete: {delete})"));
        }

        let wanted = if self.spec.request.prev_kv { prev } else { None };
        let is_prev_compacted = event.prev_kv.is_none() && model.compacted >= kv.mod_revision;
        if event.prev_kv.as_ref() != wanted && !is_prev_compacted {
            return Err(format!(
                "received prev_kv {:?}, expected {wanted:?} ({event:?})",
                event.prev_kv
            ));
        }

        Ok(())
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
                if now_ms > until_ms {
                    return Err(format!(
                        "no progress notification in {within_ms} ms, idle since revision {revision}"
                    ));
                }
                Ok(true)
            }
            // Start the wait, or restart it because the revision has advanced.
            Idle::Unknown | Idle::Since { .. } => {
                self.idle = Idle::Since { revision: model.revision, until_ms: now_ms + within_ms };
                Ok(true)
            }
        }
    }

    /// Checks a response that cancels the watcher because its next revision was compacted.
    pub fn compacted(&self, response: &pb::WatchResponse, model: &Model) -> Result<(), String> {
        let cursor = self.cursor;
        let compacted = model.compacted;
        let header_revision = response.header.as_ref().map_or(0, |header| header.revision);

        let is_justified =
            response.compact_revision > cursor && response.compact_revision <= compacted;
        let is_well_formed = header_revision == 0 && response.cancel_reason.is_empty();
        if !is_justified || !is_well_formed {
            return Err(format!(
                "invalid cancellation {response:?}: next revision {cursor}, compacted at \
                 {compacted}"
            ));
        }

        Ok(())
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
