//! Handles the results of applied entries: client responses, and side effects on leases, tokens and
//! versions.

use super::proposals::{Internal, Waiter};
use crate::consensus::apply::EntryResult;
use crate::context::context;
use crate::telemetry::events;
use crate::text::minor_text;
use crate::{Member, Output, Response};
use api::pb::etcdserverpb as pb;
use api::version::Version;
use api::{MemberId, Revision, Term};
use store::{ApplyResult, Effect, Reply};

impl<T> Member<T> {
    /// Carries out the side effects of an applied entry, and completes its pending proposal.
    pub(crate) fn complete_entry(&mut self, entry: EntryResult) {
        let ApplyResult { request_id, reply, effects, .. } = entry.result;
        self.handle_effects(effects);

        let Some(id) = request_id else { return };
        self.health.requests += 1;
        self.health.own_entries += u64::from(crate::IdGenerator::is_from(id, self.member_id));

        let is_overtaken = matches!(reply, Err(api::Error::AuthOldRevision));
        if is_overtaken && !entry.needs_alarm && self.retry_after_auth_change(id) {
            return;
        }

        let waiter = self.proposals.take(id);
        if entry.needs_alarm {
            return self.raise_nospace(waiter.and_then(Waiter::into_responder));
        }

        match waiter {
            None => {}
            Some(Waiter::Client(responder)) => self.respond(responder, reply),
            Some(Waiter::Physical(responder)) => {
                self.respond_physical(responder, entry.compact_revision, reply)
            }
            Some(Waiter::NoSpace(responder)) => self.reply(responder, Err(api::Error::NoSpace)),
            Some(Waiter::Renew(responder, principal, lease)) => match reply {
                // The lease's checkpoint is now cleared. Process the keepalive again instead of
                // just responding, because leadership may have changed or the lease may have
                // expired in the meantime.
                Ok(_) => self.keep_alive(responder, &principal, lease),
                Err(e) => self.reply(responder, Err(e)),
            },
            Some(Waiter::Internal(kind)) => self.complete_internal(kind, &reply),
        }
    }

    /// Raises the NOSPACE alarm for an entry that exceeded the quota at apply time, then fails its
    /// request. Entries replayed at startup raise no alarm, because any resulting alarm is already
    /// in the log.
    fn raise_nospace(&mut self, responder: Option<T>) {
        match responder {
            Some(responder) => self.reject_over_quota(responder),
            None if !context!(self).may_raise_nospace() => {}
            None if self.raft.leader() == MemberId::NONE => {}
            // A member that is catching up applies writes faster than it can finish the compactions
            // between them. That must not stop the writes of the whole cluster.
            None if self.is_compacting() => {}
            None => {
                events::log_quota_exceeded(context!(self), self.apply.status().backend_size());
                self.propose_nospace(Waiter::Internal(Internal::Alarm));
            }
        }
    }

    /// Responds to a physical Compact request once the deletions are durable, even if the result is
    /// `Compacted`.
    fn respond_physical(
        &mut self,
        responder: T,
        revision: Revision,
        reply: Result<Reply, api::Error>,
    ) {
        match reply {
            Ok(Reply::Compact { response, .. }) => {
                self.compaction.wait_for(revision, responder, Ok(response))
            }
            Err(api::Error::Compacted) if self.is_compacting() => {
                self.compaction.wait_for(revision, responder, Err(api::Error::Compacted));
            }
            other => self.respond(responder, other),
        }
    }

    fn respond(&mut self, responder: T, reply: Result<Reply, api::Error>) {
        let result = match reply {
            Ok(Reply::Compact { response, .. }) => Ok(Response::Compact(response)),
            Ok(Reply::Put(r)) => Ok(Response::Put(r)),
            Ok(Reply::Range(r)) => Ok(Response::Range(r)),
            Ok(Reply::DeleteRange(r)) => Ok(Response::DeleteRange(r)),
            Ok(Reply::Txn(r)) => Ok(Response::Txn(r)),
            Ok(Reply::LeaseGrant(r)) => Ok(Response::LeaseGrant(r)),
            Ok(Reply::LeaseRevoke(r)) => Ok(Response::LeaseRevoke(r)),
            Ok(Reply::Alarm(r)) => Ok(Response::Alarm(r)),
            Ok(Reply::AuthEnable(r)) => Ok(Response::AuthEnable(r)),
            Ok(Reply::AuthDisable(r)) => Ok(Response::AuthDisable(r)),
            Ok(Reply::AuthStatus(r)) => Ok(Response::AuthStatus(r)),
            Ok(Reply::AuthUserAdd(r)) => Ok(Response::UserAdd(r)),
            Ok(Reply::AuthUserGet(r)) => Ok(Response::UserGet(r)),
            Ok(Reply::AuthUserList(r)) => Ok(Response::UserList(r)),
            Ok(Reply::AuthUserDelete(r)) => Ok(Response::UserDelete(r)),
            Ok(Reply::AuthUserChangePassword(r)) => Ok(Response::UserChangePassword(r)),
            Ok(Reply::AuthUserGrantRole(r)) => Ok(Response::UserGrantRole(r)),
            Ok(Reply::AuthUserRevokeRole(r)) => Ok(Response::UserRevokeRole(r)),
            Ok(Reply::AuthRoleAdd(r)) => Ok(Response::RoleAdd(r)),
            Ok(Reply::AuthRoleGet(r)) => Ok(Response::RoleGet(r)),
            Ok(Reply::AuthRoleList(r)) => Ok(Response::RoleList(r)),
            Ok(Reply::AuthRoleDelete(r)) => Ok(Response::RoleDelete(r)),
            Ok(Reply::AuthRoleGrantPermission(r)) => Ok(Response::RoleGrantPermission(r)),
            Ok(Reply::AuthRoleRevokePermission(r)) => Ok(Response::RoleRevokePermission(r)),
            Ok(Reply::Authenticate { response, auth_revision }) => {
                Ok(Response::TokenAssigned { response, auth_revision })
            }
            Ok(Reply::Downgrade) => Ok(Response::Downgrade(self.downgrade_response())),
            // The entry was covered by a database snapshot from the leader, so its result is
            // unknown.
            Ok(Reply::Empty) => Err(api::Error::Timeout),
            Ok(Reply::LeaseCheckpoint | Reply::MemberAttr | Reply::ClusterVersion) => {
                Err(api::Error::Other(
                    "etcdserver: unexpected internal response to a client request".into(),
                ))
            }
            Err(e) => Err(e),
        };

        self.reply(responder, result);
    }

    fn complete_internal(&mut self, kind: Internal, reply: &Result<Reply, api::Error>) {
        match kind {
            Internal::Publish => self.on_attributes_published(),
            Internal::Revoke(lease) => {
                if let Err(error) = reply {
                    tracing::warn!(lease_id = format!("{lease:016x}"), %error, "failed to revoke lease");
                }
                self.leases.revoke_done();
            }
            Internal::Compaction(revision) => {
                let is_done = matches!(reply, Ok(_) | Err(api::Error::Compacted));
                if is_done && let Some(compactor) = &mut self.compaction.auto {
                    compactor.compacted(revision, self.now_ms);
                }

                let error = if is_done { None } else { reply.as_ref().err() };
                self.events.log_auto_compaction_ended(context!(self), revision, error);
            }
            Internal::ClusterVersion => {
                let version = self.applied.cluster_version().and_then(Version::parse);
                if let Ok(Reply::ClusterVersion) = reply
                    && let Some(version) = version
                {
                    tracing::info!(
                        cluster_version = minor_text(version),
                        "cluster version is updated"
                    );
                }
            }
            Internal::Automatic(action) if reply.is_ok() => self.record_action(action),
            Internal::LeaseCheckpoint | Internal::Alarm | Internal::Automatic(_) => {}
        }
    }

    fn handle_effects(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::LeaseGranted { id, ttl } => self.leases.lessor.grant(id, ttl, self.now_ms),
                Effect::LeaseRevoked { id } => {
                    self.lease_revoked(id);
                    if self.config.tuning.reports_ended_leases {
                        self.out.push(Output::LeaseEnded(id));
                    }
                }
                Effect::LeaseCheckpointed { id, remaining } => {
                    self.leases.lessor.checkpointed(id, remaining)
                }
                Effect::AlarmsChanged => {}
                // Nothing to do for auth tokens, because `on_applied` already emitted their changes
                // before publishing the state.
                Effect::TokenAssigned(_)
                | Effect::UserTokensInvalidated { .. }
                | Effect::AllTokensInvalidated => {}
                Effect::ClusterVersionChanged { from, to } => {
                    self.cluster_version_changed(from.as_deref(), &to)
                }
                Effect::EmptyEntry { term } => self.on_empty_entry(term),
            }
        }
    }

    /// Promotes the lessor, which restarts all lease timers, when the leader's first no-op entry is
    /// applied.
    ///
    /// Later empty entries of the same term must not restart them. A client could otherwise renew a
    /// lease whose revocation is already proposed, and lose it immediately.
    fn on_empty_entry(&mut self, term: Term) {
        self.update_leadership();

        if self.leader_term == Some(term) && !self.leases.lessor.is_primary() {
            let election_ms = self.config.election_timeout_ms();
            self.leases.lessor.promote(self.now_ms, election_ms);
        }
    }

    pub(crate) fn tick_autocompaction(&mut self) {
        let revision = self.applied.revision();
        let Some(compactor) = &mut self.compaction.auto else { return };

        let is_leader = self.leader_term.is_some();
        let mut target = compactor.poll(self.now_ms, revision, is_leader);

        // A member that has published its attributes has applied all that it had before the start.
        if self.versions.published
            && let Some(ages) = &mut self.compaction.ages
        {
            let provenance = &self.provenance_state.provenance;
            let due = ages.poll(self.now_ms, &self.applied, provenance, &mut self.out.wal_tasks);
            if is_leader {
                target = target.or(due);
            }
        }
        let Some(target) = target else { return };

        self.events.log_auto_compaction_started(context!(self), target);
        let request = pb::CompactionRequest { revision: target.0, physical: false };
        self.propose_internal(Internal::Compaction(target), |q| q.compaction = Some(request));
    }
}
