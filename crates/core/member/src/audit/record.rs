//! One line of the audit log. A record has no field that could hold a value, a password or a token.

use crate::access::{Origin, Requester};
use crate::text::hex;
use crate::{Request, Response, limits};
use api::pb::etcdserverpb as pb;
use api::{Error, MemberId};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use pb::request_op::Request as Op;
use pb::response_op::Response as OpResponse;
use serde::ser::{Serialize, SerializeMap, Serializer};
use serde_json::Value;
use std::sync::Arc;

/// Length in bytes to which every key is cut.
const KEY_BYTES_MAX: usize = 4096;
/// Maximum size in bytes of a line's keys, as JSON. It leaves 512 bytes to each of the 128
/// operations that a transaction can have by default.
const LIST_BYTES_MAX: usize = 64 << 10;
/// Like [`LIST_BYTES_MAX`], for a request that had no effect. Any client can send such requests.
const NO_EFFECT_LIST_BYTES_MAX: usize = 2048;
/// Bytes that each read adds to [`NO_EFFECT_LIST_BYTES_MAX`] in a write that changed nothing.
const READ_BYTES: usize = 128;
/// Lengths in bytes to which keys are cut in turn while the list is too long.
const SHORT_KEY_BYTES: [usize; 5] = [256, 128, 64, 32, 16];
/// Maximum number of peer URLs in a record.
const URLS_MAX: usize = 8;

/// What a line reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Event {
    /// A client's request, with its outcome.
    #[default]
    Request,
    /// A change that no `Request` line of this member reports.
    Applied,
    /// This member is sending its database to a peer.
    DatabaseSent,
    /// The number of a client's rejected requests that have no lines of their own.
    Rejected,
    /// Lines are missing before this one.
    Dropped,
    /// A sync has failed, so the disk may have lost the lines of the last second.
    SyncFailed,
    Started,
    /// The process has written all of its lines.
    Stopped,
}

/// Determines whether a request is logged when it is not denied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Category {
    /// Changes of users, roles and members, snapshot downloads and maintenance: always logged.
    #[default]
    Administration,
    /// Always logged, but never blocked, because an operator must log in to diagnose the log.
    Login,
    /// Logged unless a filter excludes it.
    Write,
    /// Like `Write`, but only with `--audit-log-reads`.
    Read,
    /// Keepalives and status requests: not logged.
    Routine,
}

/// An operation on a key or a range of keys.
#[derive(Clone, Debug)]
pub(super) struct KeyOp {
    pub op: &'static str,
    pub key: Vec<u8>,
    pub range_end: Vec<u8>,
    /// The branch and the position in it for each enclosing transaction, innermost first.
    path: Vec<(bool, usize)>,
    /// Whether this is a transaction's delete that found no key.
    is_noop: bool,
}

impl KeyOp {
    /// Records the operation's result in `txn`. Returns false if its branch did not run.
    fn resolve(&mut self, mut txn: &pb::TxnResponse) -> bool {
        for &(branch, position) in self.path.iter().rev() {
            if branch != txn.succeeded {
                return false;
            }

            match txn.responses.get(position).and_then(|op| op.response.as_ref()) {
                Some(OpResponse::ResponseTxn(nested)) => txn = nested,
                Some(OpResponse::ResponseDeleteRange(delete)) => self.is_noop = delete.deleted == 0,
                _ => break,
            }
        }
        true
    }

    /// Returns the order in which operations get space in a line that is too long.
    fn rank(&self) -> u8 {
        match self.op {
            _ if self.is_noop => 3,
            "compare" => 2,
            "get" => 1,
            _ => 0,
        }
    }
}

/// The contents of a line, apart from the time and the member's name.
#[derive(Clone, Debug, Default)]
pub struct Record {
    pub event: Event,
    pub category: Category,
    /// The request's ID in the raft log.
    pub id: Option<u64>,
    /// The revision in the response, or that of an `Applied` event.
    pub revision: Option<i64>,
    /// Whether this record reports the change that created `revision`.
    pub changed: bool,
    /// Time from the request's authentication to its end, in microseconds.
    pub duration_us: Option<u64>,
    pub(super) method: &'static str,
    pub(super) user: Option<String>,
    pub(super) origin: Option<Arc<Origin>>,
    pub(super) keys: Vec<KeyOp>,
    /// Whether `keys` is incomplete.
    pub(super) is_truncated: bool,
    /// Further fields, which depend on the method.
    details: Vec<(&'static str, Value)>,
    /// `None` if the request was abandoned before it had an outcome.
    outcome: Option<Result<(), Error>>,
}

impl Record {
    /// Creates the record of an event that has no client.
    pub fn of_event(event: Event) -> Record {
        Record { event, ..Record::default() }
    }

    /// Creates the record of a call to the gRPC method `method`.
    pub fn of_call(method: &'static str, requester: Requester<'_>, category: Category) -> Record {
        Record {
            category,
            method,
            user: requester.user.map(str::to_owned),
            origin: requester.origin.cloned(),
            ..Record::default()
        }
    }

    /// Creates the record of `request`, which is part of a call to `method`.
    pub fn of_request(method: &'static str, requester: Requester<'_>, request: &Request) -> Record {
        let mut record = Record::of_call(method, requester, category(request));
        record.describe_keys(request);
        record.describe_cluster(request);
        record.describe_auth(request);
        record
    }

    /// Creates the record of an attempt to log in as the user `name`.
    pub fn of_login(method: &'static str, requester: Requester<'_>, name: &str) -> Record {
        let mut record = Record::of_call(method, requester, Category::Login);
        record.add("target_user", shorten(name));
        record
    }

    /// Creates the record of a new watcher.
    pub fn of_watch(requester: Requester<'_>, create: &pb::WatchCreateRequest) -> Record {
        let mut record = Record::of_call("Watch", requester, Category::Read);
        record.add_key("watch", &create.key, &create.range_end);
        record
    }

    pub(super) fn add(&mut self, name: &'static str, value: impl Into<Value>) {
        self.details.push((name, value.into()));
    }

    pub(super) fn add_key(&mut self, op: &'static str, key: &[u8], range_end: &[u8]) {
        // Copy the key, because it shares its buffer with the request's values.
        let copy = |bytes: &[u8]| bytes[..bytes.len().min(KEY_BYTES_MAX)].to_vec();

        self.is_truncated |= key.len().max(range_end.len()) > KEY_BYTES_MAX;
        self.keys.push(KeyOp {
            op,
            key: copy(key),
            range_end: copy(range_end),
            path: Vec::new(),
            is_noop: false,
        });
    }

    pub(super) fn add_lease(&mut self, id: i64) {
        self.add("lease", format!("{id:016x}"));
    }

    pub(super) fn add_member(&mut self, id: u64) {
        self.add("target_member", hex(MemberId(id)));
    }

    pub(super) fn add_peer_urls(&mut self, urls: &[String]) {
        let urls: Value =
            urls.iter().take(URLS_MAX).map(|url| shorten(&without_login(url))).collect();
        self.add("peer_urls", urls);
    }

    fn describe_keys(&mut self, request: &Request) {
        match request {
            Request::Range(r) => self.add_key("get", &r.key, &r.range_end),
            Request::Put(r) => self.add_key("put", &r.key, &[]),
            Request::DeleteRange(r) => self.add_key("delete", &r.key, &r.range_end),
            Request::Txn(r) => self.describe_txn(r),
            Request::Compact(r) => self.add("compact_revision", r.revision),
            Request::LeaseRevoke(r) => self.add_lease(r.id),
            Request::LeaseKeepAlive(r) => self.add_lease(r.id),
            Request::LeaseTimeToLive(r) => self.add_lease(r.id),
            _ => {}
        }
    }

    fn describe_txn(&mut self, txn: &pb::TxnRequest) {
        for compare in &txn.compare {
            self.add_key("compare", &compare.key, &compare.range_end);
        }

        for (branch, ops) in [(true, &txn.success), (false, &txn.failure)] {
            for (position, op) in ops.iter().filter_map(|op| op.request.as_ref()).enumerate() {
                let start = self.keys.len();
                match op {
                    Op::RequestRange(r) => self.add_key("get", &r.key, &r.range_end),
                    Op::RequestPut(r) => self.add_key("put", &r.key, &[]),
                    Op::RequestDeleteRange(r) => self.add_key("delete", &r.key, &r.range_end),
                    Op::RequestTxn(nested) => self.describe_txn(nested),
                }

                for key in &mut self.keys[start..] {
                    key.path.push((branch, position));
                }
            }
        }
    }

    fn describe_cluster(&mut self, request: &Request) {
        match request {
            Request::MemberAdd(r) => {
                self.add_peer_urls(&r.peer_ur_ls);
                self.add("learner", r.is_learner);
            }
            Request::MemberUpdate(r) => {
                self.add_member(r.id);
                self.add_peer_urls(&r.peer_ur_ls);
            }
            Request::MemberRemove(r) => self.add_member(r.id),
            Request::MemberPromote(r) => self.add_member(r.id),
            Request::MoveLeader(r) => self.add_member(r.target_id),
            Request::Alarm(r) => {
                self.add("action", r.action().as_str_name());
                self.add("alarm", r.alarm().as_str_name());
            }
            Request::Downgrade(r) => {
                self.add("action", r.action().as_str_name());
                self.add("version", shorten(&r.version));
            }
            _ => {}
        }
    }

    fn describe_auth(&mut self, request: &Request) {
        let (user, role) = match request {
            Request::UserAdd(r) => (Some(&r.name), None),
            Request::UserGet(r) => (Some(&r.name), None),
            Request::UserDelete(r) => (Some(&r.name), None),
            Request::UserChangePassword(r) => (Some(&r.name), None),
            Request::UserGrantRole(r) => (Some(&r.user), Some(&r.role)),
            Request::UserRevokeRole(r) => (Some(&r.name), Some(&r.role)),
            Request::RoleAdd(r) => (None, Some(&r.name)),
            Request::RoleGet(r) => (None, Some(&r.role)),
            Request::RoleDelete(r) => (None, Some(&r.role)),
            Request::RoleGrantPermission(r) => {
                if let Some(permission) = &r.perm {
                    self.add_key("grant", &permission.key, &permission.range_end);
                    self.add("permission", permission.perm_type().as_str_name());
                }
                (None, Some(&r.name))
            }
            Request::RoleRevokePermission(r) => {
                self.add_key("revoke", &r.key, &r.range_end);
                (None, Some(&r.role))
            }
            _ => return,
        };

        if let Some(user) = user {
            self.add("target_user", shorten(user));
        }
        if let Some(role) = role {
            self.add("role", shorten(role));
        }
    }

    /// Records whether the request has succeeded.
    pub fn set_result(&mut self, result: Result<(), &Error>) {
        self.outcome = Some(result.map_err(Error::clone));
    }

    /// Records that the request has succeeded with `response`.
    pub fn set_response(&mut self, response: &Response) {
        self.outcome = Some(Ok(()));

        let header = match response {
            Response::Range(r) => r.header,
            Response::LargeRange(r) => r.without_pairs.header,
            Response::Put(r) => {
                self.changed = true;
                r.header
            }
            Response::DeleteRange(r) => {
                self.changed = r.deleted > 0;
                self.add("deleted", r.deleted);
                r.header
            }
            Response::Txn(r) => {
                self.changed = has_written(r);
                self.keys.retain_mut(|key| key.resolve(r));
                self.add("succeeded", r.succeeded);
                r.header
            }
            Response::LeaseGrant(r) => {
                self.add_lease(r.id);
                r.header
            }
            Response::LeaseRevoke(r) => r.header,
            Response::MemberAdd(pb::MemberAddResponse { member: Some(member), .. }) => {
                self.add_member(member.id);
                None
            }
            _ => None,
        };
        self.revision = header.map(|header| header.revision);
    }

    /// Returns whether the client's credentials, its permissions or a limit made the request fail.
    pub fn is_denied(&self) -> bool {
        match &self.outcome {
            Some(Err(
                Error::PermissionDenied
                | Error::UserEmpty
                | Error::AuthFailed
                | Error::InvalidAuthToken
                | Error::AuthOldRevision,
            )) => true,
            // Without another user in the request, the unknown one is that of the certificate.
            Some(Err(Error::UserNotFound)) => {
                self.details.iter().all(|(name, _)| *name != "target_user")
            }
            Some(Err(error)) => limits::is_refusal(error),
            _ => false,
        }
    }

    /// Returns whether the request was denied, or has no user and failed without being proposed.
    /// A malformed or canceled request can end before its credentials are checked.
    pub(super) fn is_rejected(&self) -> bool {
        let has_failed = self.event == Event::Request && self.outcome != Some(Ok(()));
        self.is_denied() || (has_failed && self.user.is_none() && !self.may_be_proposed())
    }

    /// Returns whether a failed request may be in the raft log. Membership changes and physical
    /// compactions have no `id`, so their error decides.
    fn may_be_proposed(&self) -> bool {
        let is_undecided = matches!(
            self.outcome,
            Some(Err(Error::Timeout
                | Error::TimeoutDueToLeaderFail
                | Error::TimeoutDueToConnectionLost
                | Error::LeaderChanged
                | Error::Stopped))
        );
        self.id.is_some() || (self.category == Category::Administration && is_undecided)
    }

    /// Appends the record to `out` as one line of JSON.
    pub fn encode(mut self, time: &str, member: &str, out: &mut Vec<u8>) {
        self.truncate_keys(self.max_list_bytes());

        let line = Line { time, member, record: &self };
        serde_json::to_writer(&mut *out, &line).expect("a line has only string keys");
        out.push(b'\n');
    }

    /// Returns the space for the keys, which is small if the request is known to have no effect.
    fn max_list_bytes(&self) -> usize {
        match self.outcome {
            Some(Ok(())) if self.category == Category::Write && !self.changed => {
                let reads = self.keys.iter().filter(|key| key.op == "get").count();
                LIST_BYTES_MAX.min(NO_EFFECT_LIST_BYTES_MAX + reads * READ_BYTES)
            }
            None | Some(Err(_)) if self.is_denied() || self.id.is_none() => {
                NO_EFFECT_LIST_BYTES_MAX
            }
            _ => LIST_BYTES_MAX,
        }
    }

    /// Cuts the keys until their JSON has at most `max_bytes`.
    fn truncate_keys(&mut self, max_bytes: usize) {
        if count_fitting(&self.keys, max_bytes) == self.keys.len() {
            return;
        }

        self.is_truncated = true;
        self.keys.sort_by_key(KeyOp::rank);

        // Each rank gets the space that the earlier ones leave, so padding cannot hide a write.
        let mut start = 0;
        while let Some(rank) = self.keys.get(start).map(KeyOp::rank) {
            let end = self.keys.partition_point(|key| key.rank() <= rank);
            shorten_keys(&mut self.keys[..end], start, max_bytes);
            start = end;
        }

        let count = count_fitting(&self.keys, max_bytes);
        self.keys.truncate(count);
    }
}

/// Shortens the keys from `start` on, until all `keys` fit in `max_bytes` or cannot be shorter.
fn shorten_keys(keys: &mut [KeyOp], start: usize, max_bytes: usize) {
    for len in SHORT_KEY_BYTES {
        if count_fitting(keys, max_bytes) == keys.len() {
            return;
        }

        for op in &mut keys[start..] {
            op.key.truncate(len);
            op.range_end.truncate(len);
        }
    }
}

/// Returns how many of the first `keys` fit in `max_bytes` of JSON.
fn count_fitting(keys: &[KeyOp], max_bytes: usize) -> usize {
    let mut json = Vec::with_capacity(SHORT_KEY_BYTES[0]);

    for (count, key) in keys.iter().enumerate() {
        serde_json::to_writer(&mut json, key).expect("an operation has only string keys");
        json.push(b',');
        if json.len() > max_bytes {
            return count;
        }
    }
    keys.len()
}

/// Returns a key as text, unless it is binary. JSON needs six bytes for a control character, so a
/// key with many of them counts as binary. One is always allowed, for the range end `\0`.
fn as_text(key: &[u8]) -> Option<&str> {
    let controls = key.iter().filter(|byte| byte.is_ascii_control()).count();
    if controls > 1 + key.len() / 16 {
        return None;
    }
    std::str::from_utf8(key).ok()
}

/// The match is exhaustive, so that a new request type cannot go unlogged by accident.
fn category(request: &Request) -> Category {
    use pb::alarm_request::AlarmAction;

    match request {
        Request::Txn(txn) if store::validate::is_read_only(txn) => Category::Read,
        Request::Alarm(alarm) if alarm.action == AlarmAction::Get as i32 => Category::Routine,
        Request::Put(_)
        | Request::DeleteRange(_)
        | Request::Txn(_)
        | Request::LeaseGrant(_)
        | Request::LeaseRevoke(_) => Category::Write,
        Request::Range(_)
        | Request::LeaseTimeToLive(_)
        | Request::LeaseLeases(_)
        | Request::UserGet(_)
        | Request::UserList(_)
        | Request::RoleGet(_)
        | Request::RoleList(_) => Category::Read,
        Request::LeaseKeepAlive(_)
        | Request::Status(_)
        | Request::Hash(_)
        | Request::HashKv(_)
        | Request::MemberList(_)
        | Request::AuthStatus(_) => Category::Routine,
        Request::Authenticate(_) | Request::AssignToken(_) => Category::Login,
        Request::Compact(_)
        | Request::Alarm(_)
        | Request::Defragment(_)
        | Request::MoveLeader(_)
        | Request::Downgrade(_)
        | Request::Snapshot(_)
        | Request::MemberAdd(_)
        | Request::MemberRemove(_)
        | Request::MemberUpdate(_)
        | Request::MemberPromote(_)
        | Request::AuthEnable(_)
        | Request::AuthDisable(_)
        | Request::UserAdd(_)
        | Request::UserDelete(_)
        | Request::UserChangePassword(_)
        | Request::UserGrantRole(_)
        | Request::UserRevokeRole(_)
        | Request::RoleAdd(_)
        | Request::RoleDelete(_)
        | Request::RoleGrantPermission(_)
        | Request::RoleRevokePermission(_) => Category::Administration,
    }
}

fn has_written(txn: &pb::TxnResponse) -> bool {
    txn.responses.iter().any(|op| match &op.response {
        Some(OpResponse::ResponsePut(_)) => true,
        Some(OpResponse::ResponseDeleteRange(delete)) => delete.deleted > 0,
        Some(OpResponse::ResponseTxn(nested)) => has_written(nested),
        Some(OpResponse::ResponseRange(_)) | None => false,
    })
}

/// Removes the user and the password from a URL, which may be malformed.
fn without_login(url: &str) -> String {
    let Some((before, host)) = url.rsplit_once('@') else { return url.to_owned() };

    match before.split_once("://") {
        Some((scheme, _)) => format!("{scheme}://{host}"),
        None => host.to_owned(),
    }
}

/// Cuts a name from a request to 256 characters.
fn shorten(name: &str) -> String {
    format!("{name:.256}")
}

/// The JSON object of a record. Fields without a value are left out.
struct Line<'a> {
    time: &'a str,
    member: &'a str,
    record: &'a Record,
}

impl Line<'_> {
    fn serialize_client<M: SerializeMap>(&self, map: &mut M) -> Result<(), M::Error> {
        if let Some(user) = &self.record.user {
            map.serialize_entry("user", user)?;
        }

        let Some(origin) = &self.record.origin else { return Ok(()) };
        if let Some(name) = &origin.common_name {
            map.serialize_entry("certificate", name)?;
        }
        if !origin.uris.is_empty() {
            map.serialize_entry("certificate_uris", &origin.uris)?;
        }
        map.serialize_entry("address", origin.address.as_deref().unwrap_or("unix"))
    }

    fn serialize_outcome<M: SerializeMap>(&self, map: &mut M) -> Result<(), M::Error> {
        let record = self.record;

        match &record.outcome {
            _ if record.event != Event::Request => {}
            None => map.serialize_entry("result", "canceled")?,
            Some(Ok(())) => map.serialize_entry("result", "ok")?,
            Some(Err(error)) => {
                map.serialize_entry("result", if record.is_denied() { "denied" } else { "error" })?;
                map.serialize_entry("error", &format_args!("{:.1024}", error.message()))?;
            }
        }

        if let Some(revision) = record.revision {
            map.serialize_entry("revision", &revision)?;
        }
        if record.changed {
            map.serialize_entry("changed", &true)?;
        }
        if let Some(id) = record.id {
            map.serialize_entry("id", &format_args!("{id:016x}"))?;
        }
        Ok(())
    }
}

impl Serialize for Line<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let record = self.record;

        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("time", self.time)?;
        map.serialize_entry("member", self.member)?;
        map.serialize_entry("event", &record.event)?;
        self.serialize_client(&mut map)?;

        if !record.method.is_empty() {
            map.serialize_entry("method", record.method)?;
        }
        if !record.keys.is_empty() {
            map.serialize_entry("keys", &record.keys)?;
        }
        if record.is_truncated {
            map.serialize_entry("truncated", &true)?;
        }
        for (name, value) in &record.details {
            map.serialize_entry(name, value)?;
        }

        self.serialize_outcome(&mut map)?;
        if let Some(duration_us) = record.duration_us {
            map.serialize_entry("duration_us", &duration_us)?;
        }
        map.end()
    }
}

impl Serialize for KeyOp {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("op", self.op)?;

        for (name, bytes) in [("key", &self.key), ("range_end", &self.range_end)] {
            match as_text(bytes) {
                Some("") => {}
                Some(text) => map.serialize_entry(name, text)?,
                None => {
                    map.serialize_entry(&format!("{name}_base64"), &BASE64_STANDARD.encode(bytes))?
                }
            }
        }
        map.end()
    }
}
