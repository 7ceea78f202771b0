//! Admission control: the checks that a request must pass before it is proposed or served as a
//! read.

use super::proposals::{Held, Internal, Waiter};
use crate::call::{Body, Call, EncodedRequest};
use crate::config::request_timeout_ms;
use crate::consensus::apply::PreparedEntry;
use crate::context::context;
use crate::fair::Class;
use crate::lifecycle::phase::Phase;
use crate::reads::read_index::PendingRead;
use crate::telemetry::events;
use crate::{APPLY_GAP_MAX, Member, Output, Principal, Request, Response, Stall, access};
use api::MemberId;
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use store::auth::AuthInfo;
use store::{PreparedValues, validate};

/// Maximum number of committed but unapplied entries before lease revocations, compactions and
/// alarms are rejected (etcd `maxPriorityGap`).
const APPLY_GAP_PRIORITY_MAX: u64 = 10_000;

/// Maximum size of a leader's uncommitted entries, in multiples of the limit for one member. That
/// is a quarter of the memory limit, which is the reserve for consensus.
const LEADER_SHARES: usize = 4;

impl<T> Member<T> {
    /// Admits a call that backpressure has let through, or responds with an error.
    pub(crate) fn admit_call(&mut self, call: Call<T>) {
        let Call { responder, principal, body, cost, copied_bytes } = call;
        if self.phase == Phase::Stopping {
            return self.reply(responder, Err(api::Error::Stopped));
        }

        // As in Go etcd, the quota check of a write precedes its validation.
        let Some(responder) = self.check_space(responder, cost) else { return };

        let admitted = match body {
            Body::Invalid(e) => Err((responder, e)),
            Body::Write(request) => {
                let copies = request.copies;
                let finish = |header| EncodedRequest::finish(request, &header);
                self.propose_encoded(Class::Write, responder, &principal, Waiter::Client, finish)
                    .map(|id| self.proposals.set_copies(id, copies, copied_bytes))
            }
            Body::Request(request) => self.admit(responder, &principal, request),
        };
        if let Err((responder, e)) = admitted {
            self.reply(responder, Err(e));
        }
    }

    fn admit(
        &mut self,
        responder: T,
        principal: &Principal,
        request: Request,
    ) -> Result<(), (T, api::Error)> {
        if let Err(e) =
            access::check_admission(principal, &request, &self.applied, &mut self.leases.access)
        {
            return Err((responder, e));
        }

        // As in Go etcd, a learner refuses only its clients' reads, not those of its health checks.
        let mut learner_may_read = self.is_replica() || *principal == Principal::Member;
        if failpoint::mutant!("replicaRefusesReads") {
            learner_may_read = false;
        }

        match request {
            Request::Range(ref r) if r.serializable => self.read_now(responder, principal, request),
            Request::Range(_) if self.is_learner() && !learner_may_read => {
                Err((responder, api::Error::NotSupportedForLearner))
            }
            Request::Txn(ref r) if validate::is_serializable(r) => {
                self.read_now(responder, principal, request)
            }
            // A lone member needs no WAL to read, but clients probe with reads to find a hung disk.
            Request::Range(_) | Request::Txn(_)
                if self.stall() == Some(Stall::Wal) && !self.has_peers() =>
            {
                Err((responder, api::Error::Timeout))
            }
            Request::Range(_) | Request::Txn(_) => self.read(responder, principal, request),
            Request::DeleteRange(r) => {
                self.propose(responder, principal, |q| q.delete_range = Some(r))
            }
            Request::Compact(r) => {
                let wrap = if r.physical { Waiter::Physical } else { Waiter::Client };
                self.propose_within(Class::Control, responder, principal, wrap, |q| {
                    q.compaction = Some(r)
                })
            }
            Request::LeaseGrant(r) => self.admit_grant(responder, principal, r),
            Request::LeaseRevoke(r) => {
                self.propose_within(Class::Control, responder, principal, Waiter::Client, |q| {
                    q.lease_revoke = Some(r)
                })
            }
            Request::LeaseKeepAlive(_) | Request::LeaseTimeToLive(_) => {
                self.admit_lease_request(responder, principal, request)
            }
            Request::LeaseLeases(_) => self.list_leases(responder),
            Request::Alarm(r) => {
                self.propose_within(Class::Control, responder, principal, Waiter::Client, |q| {
                    q.alarm = Some(r)
                })
            }
            Request::Status(_) => self.status(responder),
            Request::Defragment(_) => {
                tracing::info!("starting defragment");
                self.writer.request_defragment(responder);
                Ok(())
            }
            Request::Snapshot(_) if failpoint::mutant!("snapshotNotConfirmed") => {
                self.writer.request_db_snapshot(responder, true);
                Ok(())
            }
            Request::Snapshot(_) => self.read(responder, principal, request),
            Request::Hash(_) | Request::HashKv(_) => self.read_now(responder, principal, request),
            Request::MoveLeader(r) => self.move_leader(responder, MemberId(r.target_id)),
            Request::Downgrade(r) => self.downgrade(responder, principal, r),
            Request::MemberList(ref r) if r.linearizable => {
                self.read(responder, principal, request)
            }
            Request::MemberList(_) => self.read_now(responder, principal, request),
            Request::MemberAdd(_)
            | Request::MemberRemove(_)
            | Request::MemberUpdate(_)
            | Request::MemberPromote(_) => self.change_membership(responder, principal, request),
            Request::AssignToken(r) => {
                self.propose(responder, &Principal::Anonymous, |q| q.authenticate = Some(r))
            }
            Request::Authenticate(_) => Err((
                responder,
                api::Error::Other(
                    "internal error: Authenticate must be handled before it reaches raft".into(),
                ),
            )),
            other => self.admit_auth(responder, principal, other),
        }
    }

    /// Admits an auth, user or role request. All of them go through raft, even the read-only ones.
    fn admit_auth(
        &mut self,
        responder: T,
        principal: &Principal,
        request: Request,
    ) -> Result<(), (T, api::Error)> {
        // Reject overlong names, because applying such an entry crashes Go etcd members.
        if let Request::UserAdd(pb::AuthUserAddRequest { name, .. })
        | Request::RoleAdd(pb::AuthRoleAddRequest { name }) = &request
            && let Err(e) = validate::check_name(name)
        {
            return Err((responder, e));
        }

        match request {
            Request::AuthEnable(r) => {
                self.propose(responder, principal, |q| q.auth_enable = Some(r))
            }
            Request::AuthDisable(r) => {
                self.propose(responder, principal, |q| q.auth_disable = Some(r))
            }
            Request::AuthStatus(r) => {
                self.propose(responder, principal, |q| q.auth_status = Some(r))
            }
            Request::UserAdd(r) => {
                self.propose(responder, principal, |q| q.auth_user_add = Some(r))
            }
            Request::UserGet(r) => {
                self.propose(responder, principal, |q| q.auth_user_get = Some(r))
            }
            Request::UserList(r) => {
                self.propose(responder, principal, |q| q.auth_user_list = Some(r))
            }
            Request::UserDelete(r) => {
                self.propose(responder, principal, |q| q.auth_user_delete = Some(r))
            }
            Request::UserChangePassword(r) => {
                self.propose(responder, principal, |q| q.auth_user_change_password = Some(r))
            }
            Request::UserGrantRole(r) => {
                self.propose(responder, principal, |q| q.auth_user_grant_role = Some(r))
            }
            Request::UserRevokeRole(r) => {
                self.propose(responder, principal, |q| q.auth_user_revoke_role = Some(r))
            }
            Request::RoleAdd(r) => {
                self.propose(responder, principal, |q| q.auth_role_add = Some(r))
            }
            Request::RoleGet(r) => {
                self.propose(responder, principal, |q| q.auth_role_get = Some(r))
            }
            Request::RoleList(r) => {
                self.propose(responder, principal, |q| q.auth_role_list = Some(r))
            }
            Request::RoleDelete(r) => {
                self.propose(responder, principal, |q| q.auth_role_delete = Some(r))
            }
            Request::RoleGrantPermission(r) => {
                // Other callers are denied at apply time, and must learn nothing about the role.
                let auth = self.applied.auth();
                let is_admin =
                    principal.auth_info(auth).is_ok_and(|info| auth.check_admin(&info).is_ok());
                if is_admin && auth.keeps_access_despite(&r) {
                    return Err((responder, api::Error::PERMISSION_NOT_REPLACED));
                }

                self.propose(responder, principal, |q| q.auth_role_grant_permission = Some(r))
            }
            Request::RoleRevokePermission(r) => {
                self.propose(responder, principal, |q| q.auth_role_revoke_permission = Some(r))
            }
            _ => Err((responder, api::Error::Other("internal error: not an auth request".into()))),
        }
    }

    fn admit_grant(
        &mut self,
        responder: T,
        principal: &Principal,
        mut r: pb::LeaseGrantRequest,
    ) -> Result<(), (T, api::Error)> {
        let Some(responder) = self.check_space(responder, validate::LEASE_GRANT_COST) else {
            return Ok(());
        };
        if let Err(e) = access::check_user(principal, &self.applied) {
            return Err((responder, e));
        }

        while r.id == 0 {
            let id = self.ids.next_id() & 0x7fff_ffff_ffff_ffff;
            r.id = i64::try_from(id).expect("the top bit is clear");
        }

        self.propose(responder, principal, |q| q.lease_grant = Some(r))
    }

    /// Returns `responder` if the disk and the quota allow `cost` more bytes, and otherwise rejects
    /// the request. A full disk raises no alarm, so writes resume as soon as space is freed.
    fn check_space(&mut self, responder: T, cost: i64) -> Option<T> {
        if cost > 0 && !self.has_space_for(cost as u64) && self.decides_on_space() {
            self.reply(responder, Err(api::Error::NoSpace));
            return None;
        }
        if !self.fits_quota(cost) {
            self.reject_over_quota(responder);
            return None;
        }

        Some(responder)
    }

    fn fits_quota(&self, cost: i64) -> bool {
        let size = || self.apply.status().size_in_use + self.proposals.copied_bytes() as i64;
        self.config.quota_bytes <= 0 || cost == 0 || size() + cost < self.config.quota_bytes
    }

    /// Delays further writes while a worst case could fill the disk or the quota, so that it never
    /// rejects one.
    pub(crate) fn stall_behind_estimates(&mut self) {
        if self.is_space_uncertain() {
            self.backpressure.block();
        } else if self.may_copies_fill_quota() {
            self.backpressure.stall();
        }
    }

    /// An earlier entry from any member may enlarge a value up to the size of a request, so the
    /// size of an `ignore_value` copy is certain only once it is applied.
    fn may_copies_fill_quota(&self) -> bool {
        let copies = self.proposals.copied_values();
        if copies == 0 || self.config.quota_bytes <= 0 {
            return false;
        }

        let worst_bytes = copies.saturating_mul(self.config.max_request_bytes);
        let free_bytes = self.config.quota_bytes - self.apply.status().size_in_use;
        worst_bytes >= usize::try_from(free_bytes).unwrap_or(0)
    }

    /// Proposes the NOSPACE alarm, and fails the request once the alarm is active. A learner only
    /// fails the request.
    pub(crate) fn reject_over_quota(&mut self, responder: T) {
        if !context!(self).may_raise_nospace() {
            self.reply(responder, Err(api::Error::NoSpace));
            return;
        }

        events::log_quota_exceeded(context!(self), self.apply.status().backend_size());
        self.propose_nospace(Waiter::NoSpace(responder));
    }

    /// Proposes this member's NOSPACE alarm.
    pub(crate) fn propose_nospace(&mut self, waiter: Waiter<T>) {
        let alarm = pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Activate as i32,
            member_id: self.member_id.0,
            alarm: pb::AlarmType::Nospace as i32,
        };

        self.propose_as(waiter, |q| {
            // Repeating the request ID marks the alarm as automatic, and changes nothing for Go.
            q.id = q.header.as_ref().map_or(0, |header| header.id);
            q.alarm = Some(alarm);
        });
    }

    /// Proposes the CORRUPT alarm for a member. Pass 0 if the corrupt member cannot be identified.
    pub(crate) fn raise_corrupt(&mut self, member_id: MemberId) {
        let alarm = pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Activate as i32,
            member_id: member_id.0,
            alarm: pb::AlarmType::Corrupt as i32,
        };
        self.propose_internal(Internal::Alarm, |q| q.alarm = Some(alarm));
    }

    /// Proposes a raft entry on behalf of a client. `fill` sets the entry's request field.
    pub(crate) fn propose(
        &mut self,
        responder: T,
        principal: &Principal,
        fill: impl FnOnce(&mut pb::InternalRaftRequest),
    ) -> Result<(), (T, api::Error)> {
        self.propose_within(Class::Write, responder, principal, Waiter::Client, fill)
    }

    /// Like [`Member::propose`], with the limits of `class`.
    fn propose_within(
        &mut self,
        class: Class,
        responder: T,
        principal: &Principal,
        wrap: fn(T) -> Waiter<T>,
        fill: impl FnOnce(&mut pb::InternalRaftRequest),
    ) -> Result<(), (T, api::Error)> {
        let finish = |header| (encode(header, fill), PreparedValues::default());
        self.propose_encoded(class, responder, principal, wrap, finish).map(drop)
    }

    /// Proposes unless the backlog exceeds the limits for `class`. `finish` returns the data of the
    /// entry with the given header, and its prepared values. Returns the request ID.
    fn propose_encoded(
        &mut self,
        class: Class,
        responder: T,
        principal: &Principal,
        wrap: fn(T) -> Waiter<T>,
        finish: impl FnOnce(pb::RequestHeader) -> (Bytes, PreparedValues),
    ) -> Result<u64, (T, api::Error)> {
        // Keep capacity in reserve for the requests that end an overload.
        let mut max_gap = APPLY_GAP_MAX;
        let mut max_unwritten = self.config.max_unwritten_bytes;
        match class {
            Class::Control => {
                max_gap = APPLY_GAP_PRIORITY_MAX;
                max_unwritten = max_unwritten.saturating_add(max_unwritten / 8);
            }
            Class::Read | Class::Write => {}
        }
        if self.apply_gap() > max_gap {
            return Err((responder, api::Error::RequestTooManyRequests));
        }

        // Bound the memory that pending writes use when the backend or a quorum's disks stall.
        if self.unwritten_bytes() > max_unwritten {
            return Err((responder, api::Error::RequestTooManyRequests));
        }

        let auth_info = match principal.auth_info(self.applied.auth()) {
            Ok(auth_info) => auth_info,
            Err(e) => return Err((responder, e)),
        };

        let id = self.ids.next_id();
        let auth_revision = auth_info.revision;
        let (data, values) = finish(header(id, auth_info));
        if data.len() > self.config.max_request_bytes {
            return Err((responder, api::Error::RequestTooLarge));
        }

        // Reject the request if a local disk is full. The peers might commit it, but this member
        // could not apply it or respond.
        if self.is_left_behind() {
            return Err((responder, api::Error::NoSpace));
        }
        let is_reserved = self.space.reserve_wal_space(data.len() as u64);
        if !is_reserved {
            return Err((responder, api::Error::NoSpace));
        }

        let index = self.raft.last_index() + 1;
        self.submit(id, data.clone(), wrap(responder), context!(self).is_between_leaders());
        self.proposals.set_caller(id, principal, auth_revision);

        // Only the leader appends its proposals. A follower receives them from the leader again.
        if !values.is_empty() && self.raft.last_index() == index {
            self.apply.add_prepared(PreparedEntry { index, data, values });
        }
        Ok(id)
    }

    /// Proposes request `id` again at the current auth revision, after an auth change has overtaken
    /// its entry. Returns `false` if the request must fail instead.
    ///
    /// The first entry had no effect, and the second is authorized when it is applied. The request
    /// keeps its ID and its deadline.
    pub(crate) fn retry_after_auth_change(&mut self, id: u64) -> bool {
        let Some((principal, old_revision, data)) = self.proposals.take_attempt(id) else {
            return false;
        };

        // The change may have revoked the login. A JWT is bound to the revision that it names.
        let Ok(auth_info) = principal.auth_info(self.applied.auth()) else { return false };
        if auth_info.revision <= old_revision || self.phase == Phase::Stopping {
            return false;
        }

        let Ok(mut request) = api::wire::decode_entry(&data) else { return false };
        self.proposals.set_caller(id, &principal, auth_info.revision);
        request.header = Some(header(id, auth_info));

        let data = Bytes::from(api::wire::encode_entry(request));
        let is_reserved = self.space.reserve_wal_space(data.len() as u64);
        if !is_reserved {
            return false;
        }

        if context!(self).is_between_leaders() {
            self.proposals.hold(Held::Local(id, data));
        } else {
            self.submit_to_raft(id, data);
        }
        true
    }

    /// Returns the number of committed but unapplied entries. Proposals are rejected above
    /// [`APPLY_GAP_MAX`].
    pub fn apply_gap(&self) -> u64 {
        let status = self.raft.basic_status();
        status.hard_state.commit.ahead_of(status.applied)
    }

    /// Returns the total size of the proposals that are waiting for a quorum or for a leader.
    pub(crate) fn uncommitted_bytes(&self) -> usize {
        let in_raft = usize::try_from(self.raft.uncommitted_bytes()).unwrap_or(usize::MAX);
        in_raft.saturating_add(self.proposals.held_bytes() + self.proposals.copied_bytes())
    }

    /// Returns the uncommitted bytes, or a share of them at a leader, which holds those of all.
    pub(crate) fn uncommitted_share(&self) -> usize {
        let holds_others = self.leader_term.is_some() && self.has_peers();
        self.uncommitted_bytes() / if holds_others { LEADER_SHARES } else { 1 }
    }

    /// Returns the size that [`crate::Config::max_unwritten_bytes`] limits.
    pub(crate) fn unwritten_bytes(&self) -> usize {
        self.apply.status().unflushed_bytes.max(self.uncommitted_share())
    }

    /// Proposes a request that originates in the member and has no client.
    pub(crate) fn propose_internal(
        &mut self,
        kind: Internal,
        fill: impl FnOnce(&mut pb::InternalRaftRequest),
    ) {
        self.propose_as(Waiter::Internal(kind), fill);
    }

    pub(crate) fn propose_as(
        &mut self,
        waiter: Waiter<T>,
        fill: impl FnOnce(&mut pb::InternalRaftRequest),
    ) {
        self.propose_with_identity(AuthInfo::default(), waiter, fill);
    }

    /// Proposes an internal request as root or anonymously. Only lease revocations need root,
    /// because other internal proposals are not authorized at apply time.
    pub(crate) fn propose_with_identity(
        &mut self,
        auth_info: AuthInfo,
        waiter: Waiter<T>,
        fill: impl FnOnce(&mut pb::InternalRaftRequest),
    ) {
        let id = self.ids.next_id();
        let data = encode(header(id, auth_info), fill);

        // Decide whether to queue the proposal until there is a leader. During a leadership
        // transfer, only the NOSPACE alarm is queued, because a client waits for it. Other internal
        // proposals may be dropped, because the next leader makes them again.
        let hold = match waiter {
            Waiter::NoSpace(_) => context!(self).is_between_leaders(),
            _ => self.raft.leader() == MemberId::NONE,
        };
        self.submit(id, data, waiter, hold);
    }

    /// Registers the waiter and proposes the entry. If `hold` is set, queues the entry until there
    /// is a leader, because raft would drop it.
    fn submit(&mut self, id: u64, data: Bytes, waiter: Waiter<T>, hold: bool) {
        let deadline_ms = self.now_ms + request_timeout_ms(&self.config);
        self.proposals.insert(id, waiter, deadline_ms);

        if !hold {
            return self.submit_to_raft(id, data);
        }
        self.proposals.hold(Held::Local(id, data));
    }

    pub(crate) fn submit_to_raft(&mut self, id: u64, data: Bytes) {
        if failpoint::mutant!("replicaDropsWrites") {
            let None = self.replica else { return };
        }
        if failpoint::mutant!("proposalDoubled") {
            let _again = self.raft.propose(data.clone());
        }

        if self.raft.propose(data.clone()).is_ok() {
            let term = self.raft.basic_status().hard_state.term;
            self.proposals.on_submitted(id, term, data);
        } else if let Some(waiter) = self.proposals.take(id) {
            self.fail_proposal(waiter, api::Error::Other("raft proposal dropped".into()));
        }
    }

    fn read_now(
        &mut self,
        responder: T,
        principal: &Principal,
        request: Request,
    ) -> Result<(), (T, api::Error)> {
        self.out.push(Output::Read { responder, principal: principal.clone(), request });
        Ok(())
    }

    pub(crate) fn read(
        &mut self,
        responder: T,
        principal: &Principal,
        request: Request,
    ) -> Result<(), (T, api::Error)> {
        if failpoint::mutant!("replicaReadsLocally") {
            let is_key_read = matches!(request, Request::Range(_) | Request::Txn(_));
            if is_key_read && self.is_replica() {
                return self.read_now(responder, principal, request);
            }
        }
        if failpoint::mutant!("readAtOnce") {
            let is_key_read = matches!(request, Request::Range(_) | Request::Txn(_));
            if is_key_read {
                return self.read_now(responder, principal, request);
            }
        }

        // A snapshot is also served without a read index. The time without a leader counts toward
        // its wait, so that the survivor of a lost quorum responds within any client's deadline.
        let mut timeout_ms = request_timeout_ms(&self.config);
        if let Request::Snapshot(_) = request {
            timeout_ms = timeout_ms.saturating_sub(self.leadership.leaderless_ms(self.now_ms));
        }

        let deadline_ms = self.now_ms + timeout_ms;
        self.reads.push(PendingRead {
            responder,
            principal: principal.clone(),
            request,
            deadline_ms,
        });
        Ok(())
    }

    fn status(&mut self, responder: T) -> Result<(), (T, api::Error)> {
        let status = self.raft.basic_status();
        let applied = &self.applied;
        let leader = self.raft.last_known_leader();

        let mut errors = Vec::new();
        if leader == MemberId::NONE {
            errors.push(api::Error::NoLeader.to_string());
        }
        for alarm in applied.alarms() {
            errors.push(format!(
                "memberID:{} alarm:{}",
                alarm.member_id,
                alarm.alarm().as_str_name()
            ));
        }

        let downgrade = applied.downgrade();
        let response = pb::StatusResponse {
            header: Some(applied.header()),
            version: api::version::SERVER.into(),
            db_size: self.apply.status().size,
            leader: leader.0,
            raft_index: status.hard_state.commit.0,
            raft_term: status.hard_state.term.0,
            raft_applied_index: applied.index().0,
            errors,
            db_size_in_use: self.apply.status().size_in_use,
            is_learner: self.is_learner(),
            storage_version: applied.storage_version().unwrap_or_default().to_owned(),
            db_size_quota: self.config.quota_bytes,
            downgrade_info: Some(pb::DowngradeInfo {
                enabled: downgrade.enabled,
                target_version: downgrade.target_version.clone(),
            }),
        };

        self.reply(responder, Ok(Response::Status(response)));
        Ok(())
    }
}

fn header(id: u64, auth_info: AuthInfo) -> pb::RequestHeader {
    pb::RequestHeader { id, username: auth_info.user, auth_revision: auth_info.revision }
}

/// Returns the data of the entry whose request field `fill` sets.
fn encode(header: pb::RequestHeader, fill: impl FnOnce(&mut pb::InternalRaftRequest)) -> Bytes {
    let mut request = pb::InternalRaftRequest { header: Some(header), ..Default::default() };
    fill(&mut request);

    api::wire::encode_entry(request).into()
}
