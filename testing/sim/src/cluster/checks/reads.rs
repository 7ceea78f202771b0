//! Checks that every read path returns the model's result for the state that was read, and that a
//! linearizable read reflects everything acknowledged before it was requested.

use super::permissions;
use crate::cluster::clients::{CallKind, PendingCall};
use crate::cluster::world::World;
use crate::model::Model;
use crate::ops;
use crate::verify::Outcome;
use api::pb::etcdserverpb as pb;
use member::{Principal, Request, Response};

impl World {
    /// Checks the result `seen` of a read against `model`, the state at `index`. It must also equal
    /// `alternate_responses`, which the small-read fast path and RangeStream returned for the same
    /// request.
    pub(in crate::cluster) fn check_read(
        &mut self,
        pending: &PendingCall,
        request: &Request,
        model: &Model,
        index: u64,
        seen: &Outcome,
        alternate_responses: &[Response],
    ) -> Result<(), String> {
        if let Ok(response) = seen {
            let name = ops::user_name(&pending.principal);
            self.report.non_root_responses += u64::from(model.auth.enabled && name != "root");
            permissions::check_response(&model.auth, name, response)
                .map_err(|e| format!("saw {response:?}: {e}"))?;
        }

        let expected = match (request, seen) {
            (Request::HashKv(hash_request), Ok(Response::HashKv(response)))
                if hash_request.revision > 0 && response.compact_revision < model.compacted =>
            {
                let allowed = model.check_read(&pending.principal, request);
                self.expected_compaction_hash(index, allowed, hash_request.revision, response)?
            }
            _ => expected(model, &pending.principal, request, seen)?,
        };

        if *seen != expected {
            return Err(format!("got {seen:?}, expected {expected:?}"));
        }
        if let Some(other) = alternate_responses.iter().find(|other| seen.as_ref() != Ok(*other)) {
            return Err(format!("got {seen:?}, but another read path returned {other:?}"));
        }

        if matches!(pending.kind, CallKind::Read { linearizable: true }) {
            self.report.linearizable_reads += 1;
            if index < pending.observed_index {
                return Err(format!(
                    "stale read: a client had already observed index {}",
                    pending.observed_index
                ));
            }
            self.observed_index = self.observed_index.max(index);
        }

        Ok(())
    }

    /// Returns the expected HashKV result for a revision at which a compaction ran. As in Go etcd,
    /// a member stores the hash of the state before each compaction and returns it later.
    fn expected_compaction_hash(
        &self,
        index: u64,
        allowed: Result<(), api::Error>,
        revision: i64,
        seen: &pb::HashKvResponse,
    ) -> Result<Outcome, String> {
        if let Err(e) = allowed {
            return Ok(Err(e));
        }

        // Find the state just before the entry that compacted at `revision`.
        let compacted = |index: u64| self.history.model(index).map_or(-1, |model| model.compacted);
        let is_compaction = |at: &u64| compacted(*at) == revision && compacted(*at - 1) < revision;
        let compaction_index = (1..=index).rev().find(is_compaction);
        let Some(model) = compaction_index.and_then(|at| self.history.model(at - 1)) else {
            return Ok(Err(api::Error::Compacted));
        };

        let hash = if model.has_hash_at(revision) { model.hash_kv(revision) } else { seen.hash };
        let response = pb::HashKvResponse {
            hash,
            hash_revision: revision,
            compact_revision: model.compacted,
            ..*seen
        };
        Ok(Ok(Response::HashKv(response)))
    }
}

/// Returns the model's result for a read. Fields that the model cannot predict are copied from
/// `seen`.
fn expected(
    model: &Model,
    principal: &Principal,
    request: &Request,
    seen: &Outcome,
) -> Result<Outcome, String> {
    if let Err(e) = model.check_read(principal, request) {
        return Ok(Err(e));
    }

    match (request, seen) {
        (Request::Range(r), _) => Ok(model.range(r).map(Response::Range)),
        (Request::Txn(r), _) => Ok(model.read_txn(r).map(Response::Txn)),

        (Request::MemberList(_), Ok(Response::MemberList(r)))
            if model.members.matches(&r.members) =>
        {
            Ok(seen.clone())
        }
        (Request::MemberList(_), _) => {
            Err(format!("members are {seen:?}, the model has {:?}", model.members))
        }

        (Request::HashKv(r), Ok(Response::HashKv(response))) => {
            let revision = if r.revision == 0 { model.revision } else { r.revision };
            if revision > model.revision {
                return Ok(Err(api::Error::FutureRev));
            }
            if revision < model.compacted {
                return Ok(Err(api::Error::Compacted));
            }

            let hash =
                if model.has_hash_at(revision) { model.hash_kv(revision) } else { response.hash };
            let response = pb::HashKvResponse { hash, hash_revision: revision, ..*response };
            Ok(Ok(Response::HashKv(response)))
        }

        // `Hash` covers the whole backend, including member-specific data, so the model cannot
        // predict it.
        (Request::Hash(_), Ok(Response::Hash(_))) => Ok(seen.clone()),

        (Request::HashKv(r), Err(_)) if r.revision > 0 && r.revision < model.compacted => {
            Ok(Err(api::Error::Compacted))
        }
        (Request::HashKv(r), Err(_)) if r.revision > model.revision => {
            Ok(Err(api::Error::FutureRev))
        }

        (other, _) => Err(format!("unexpected response to {other:?}: {seen:?}")),
    }
}
