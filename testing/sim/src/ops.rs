//! Client operations that go through the raft log, and their random generator.

mod auth;

pub use auth::{named, root, user_name};

use crate::model::{Model, has_duplicate_key};
use crate::rng::Rng;
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use member::Request;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request as TxnOp;
use prost::Message as _;

/// Number of distinct keys that clients write: `k00` to `k11`.
const KEYS: u64 = 12;
/// Maximum number of leases. It is below a member's limit on concurrent revocations, so leases that
/// expire together are revoked together.
const LEASES_MAX: usize = 12;

/// A request that the member proposes.
#[derive(Clone, Debug, PartialEq)]
pub enum Op {
    Put(pb::PutRequest),
    Delete(pb::DeleteRangeRequest),
    Txn(pb::TxnRequest),
    Grant {
        id: i64,
        ttl: i64,
    },
    Revoke {
        id: i64,
    },
    Compact(pb::CompactionRequest),
    Alarm(pb::AlarmRequest),
    /// A request to the Auth service.
    Auth(Box<Request>),
    /// Enables a downgrade to a target version, or cancels it.
    Downgrade(pb::DowngradeRequest),
}

/// Maximum request size configured on simulated members, in bytes.
pub const REQUEST_BYTES_MAX: usize = 1 << 20;
/// The `--max-txn-ops` of simulated members.
pub const TXN_OPS_MAX: usize = 128;
/// Maximum size of a log entry excluding its request, in bytes.
const HEADER_BYTES_MAX: usize = 100;

impl Op {
    /// Returns whether a member may reject this operation with `e` regardless of its state, without
    /// proposing it.
    pub fn is_refused_with(&self, e: &api::Error) -> bool {
        match e {
            api::Error::RequestTooLarge => self.is_too_large(),
            api::Error::DuplicateKey => matches!(self, Op::Txn(r) if has_duplicate_key(r)),
            _ => false,
        }
    }

    /// Returns whether the operation has a put with `ignore_value`.
    pub fn copies_value(&self) -> bool {
        fn in_txn(txn: &pb::TxnRequest) -> bool {
            txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
                Some(TxnOp::RequestPut(put)) => put.ignore_value,
                Some(TxnOp::RequestTxn(nested)) => in_txn(nested),
                _ => false,
            })
        }

        match self {
            Op::Put(put) => put.ignore_value,
            Op::Txn(txn) => in_txn(txn),
            _ => false,
        }
    }

    /// Returns whether the operation may exceed the request size limit.
    fn is_too_large(&self) -> bool {
        self.log_bytes() > REQUEST_BYTES_MAX as u64
    }

    /// Returns an upper bound on the size of the operation's log entry, in bytes.
    pub fn log_bytes(&self) -> u64 {
        let bytes = match self {
            Op::Put(r) => r.encoded_len(),
            Op::Txn(r) => r.encoded_len(),
            _ => 0,
        };
        (bytes + HEADER_BYTES_MAX) as u64
    }

    pub fn request(&self) -> Request {
        match self.clone() {
            Op::Put(r) => Request::Put(r),
            Op::Delete(r) => Request::DeleteRange(r),
            Op::Txn(r) => Request::Txn(r),
            Op::Grant { id, ttl } => Request::LeaseGrant(pb::LeaseGrantRequest { ttl, id }),
            Op::Revoke { id } => Request::LeaseRevoke(pb::LeaseRevokeRequest { id }),
            Op::Compact(r) => Request::Compact(r),
            Op::Alarm(r) => Request::Alarm(r),
            Op::Auth(r) => *r,
            Op::Downgrade(r) => Request::Downgrade(r),
        }
    }

    /// Returns whether this is a read-only transaction, which bypasses the raft log.
    pub fn is_read(&self) -> bool {
        let is_range = |op: &pb::RequestOp| matches!(op.request, Some(TxnOp::RequestRange(_)));
        matches!(self, Op::Txn(r) if r.success.iter().chain(&r.failure).all(is_range))
    }

    /// Returns whether the operation is rejected while a CORRUPT alarm is active.
    pub fn is_blocked_by_corrupt_alarm(&self) -> bool {
        !matches!(self, Op::Alarm(_) | Op::Auth(_) | Op::Downgrade(_))
    }

    /// Returns whether the operation counts against the backend quota: puts, transactions that
    /// contain a put, and lease grants.
    pub fn uses_quota(&self) -> bool {
        match self {
            Op::Put(_) | Op::Grant { .. } => true,
            Op::Txn(r) => has_put(r),
            _ => false,
        }
    }
}

fn has_put(r: &pb::TxnRequest) -> bool {
    r.success.iter().chain(&r.failure).any(|op| match &op.request {
        Some(TxnOp::RequestPut(_)) => true,
        Some(TxnOp::RequestTxn(r)) => has_put(r),
        _ => false,
    })
}

/// Returns whether the transaction contains nested transactions.
pub fn is_nested(r: &pb::TxnRequest) -> bool {
    r.success.iter().chain(&r.failure).any(|op| matches!(op.request, Some(TxnOp::RequestTxn(_))))
}

/// Generates random client requests. `serial` makes values and lease IDs unique.
pub struct Generator<'a> {
    pub rng: &'a mut Rng,
    pub model: &'a Model,
    pub serial: u64,
    pub member_id: u64,
    /// Minimum and maximum TTL of new leases, in seconds.
    pub ttl: (u64, u64),
    pub big_values: bool,
    /// Whether the simulation uses auth. If so, no empty or inverted ranges are generated, because
    /// Go etcd's permission check for them depends on the shape of its interval tree.
    pub auth: bool,
}

impl Generator<'_> {
    pub fn op(&mut self) -> Op {
        // The extra choices all deactivate the alarm, so that writes resume sooner.
        let choices = if self.model.has_nospace_alarm() { 44 } else { 40 };

        match self.rng.below(choices) {
            0..=14 => Op::Put(self.put_request()),
            15..=19 => Op::Delete(self.delete_request()),
            20..=28 => Op::Txn(self.txn_request()),
            29..=31 if self.model.lease_ids().len() < LEASES_MAX => {
                Op::Grant { id: self.new_lease(), ttl: self.random_ttl() }
            }
            29..=32 => Op::Revoke { id: self.lease_or_unknown() },
            33..=37 => self.compact(),
            38 => self.alarm(pb::alarm_request::AlarmAction::Get, pb::AlarmType::None),
            39 if self.rng.one_in(4) => {
                self.alarm(pb::alarm_request::AlarmAction::Activate, pb::AlarmType::Nospace)
            }
            _ => self.alarm(pb::alarm_request::AlarmAction::Deactivate, pb::AlarmType::Nospace),
        }
    }

    /// Generates a downgrade request, most often with the only valid target version.
    pub fn downgrade(&mut self) -> pb::DowngradeRequest {
        use pb::downgrade_request::DowngradeAction;

        let action = match self.rng.below(4) {
            0 => DowngradeAction::Validate,
            1..=2 => DowngradeAction::Enable,
            _ => DowngradeAction::Cancel,
        };

        let versions = ["3.6.0", "3.6.0", "3.6.0", "3.5.0", "3.7.0", "x"];
        let version = versions[self.rng.below(6) as usize];
        let version = if action == DowngradeAction::Cancel { "" } else { version };

        pb::DowngradeRequest { action: action as i32, version: version.into() }
    }

    pub fn key(&mut self) -> Bytes {
        Bytes::from(format!("k{:02}", self.rng.below(KEYS)))
    }

    /// Generates a `(key, range_end)` pair for a single key, a bounded range or an unbounded range.
    pub fn span(&mut self) -> (Bytes, Bytes) {
        let key = self.key();
        let end = self.end();

        let is_empty_or_inverted = end.len() > 1 && end <= key;
        if self.auth && is_empty_or_inverted {
            return if end == key { (key, Bytes::new()) } else { (end, key) };
        }

        (key, end)
    }

    fn end(&mut self) -> Bytes {
        match self.rng.below(8) {
            0..=3 => Bytes::new(),
            4..=6 => self.key(),
            _ => Bytes::from_static(&[0]),
        }
    }

    fn value(&mut self) -> Bytes {
        let size = match self.rng.below(100) {
            // Use 600 kB values occasionally, so that a watch response with several events exceeds
            // the size limit and must be fragmented.
            0 if self.big_values => {
                if self.fork_rng().one_in(8) {
                    600_000
                } else {
                    60_000
                }
            }
            1..=4 => 6000,
            _ => 1 + self.rng.below(40),
        };

        let filler = b'a' + self.rng.below(26) as u8;
        let mut value = format!("{}:", self.serial).into_bytes();
        value.resize(value.len() + size as usize, filler);
        value.into()
    }

    fn lease(&mut self) -> i64 {
        if self.rng.one_in(3) { self.lease_or_unknown() } else { 0 }
    }

    /// Returns a lease ID, usually that of an existing lease.
    pub fn lease_or_unknown(&mut self) -> i64 {
        let leases = self.model.lease_ids();
        if leases.is_empty() || self.rng.one_in(10) {
            return 1 + self.rng.below(self.serial) as i64;
        }

        leases[self.rng.below(leases.len() as u64) as usize]
    }

    fn new_lease(&mut self) -> i64 {
        if self.rng.one_in(8) { self.lease_or_unknown() } else { self.serial as i64 }
    }

    fn random_ttl(&mut self) -> i64 {
        let (low, high) = self.ttl;
        (low + self.rng.below(high - low + 1)) as i64
    }

    fn put_request(&mut self) -> pb::PutRequest {
        let key = self.key();
        self.put_to(key)
    }

    fn put_to(&mut self, key: Bytes) -> pb::PutRequest {
        let ignore_value = self.rng.one_in(12);
        let ignore_lease = self.rng.one_in(12);
        let value = if ignore_value { Bytes::new() } else { self.value() };
        let lease = if ignore_lease { 0 } else { self.lease() };

        pb::PutRequest {
            key,
            value,
            lease,
            prev_kv: self.rng.one_in(4),
            ignore_value,
            ignore_lease,
        }
    }

    fn delete_request(&mut self) -> pb::DeleteRangeRequest {
        let (key, range_end) = self.span();
        pb::DeleteRangeRequest { key, range_end, prev_kv: self.rng.one_in(3) }
    }

    fn compact(&mut self) -> Op {
        let back = self.rng.below(30) as i64;
        // Occasionally request a future revision.
        let ahead = if self.rng.one_in(12) { 40 } else { 0 };
        let revision = (self.model.revision + ahead - back).max(1);

        Op::Compact(pb::CompactionRequest { revision, physical: self.rng.one_in(3) })
    }

    fn alarm(&mut self, action: pb::alarm_request::AlarmAction, alarm: pb::AlarmType) -> Op {
        Op::Alarm(pb::AlarmRequest {
            action: action as i32,
            member_id: self.member_id,
            alarm: alarm as i32,
        })
    }

    pub fn range_request(&mut self) -> pb::RangeRequest {
        let is_historical = self.rng.one_in(3);
        let back = self.rng.below(40) as i64;
        let (key, range_end) = if self.rng.one_in(3) {
            (Bytes::from_static(&[0]), Bytes::from_static(&[0]))
        } else {
            self.span()
        };

        let mut request = pb::RangeRequest {
            key,
            range_end,
            revision: if is_historical { (self.model.revision - back).max(0) } else { 0 },
            limit: if self.rng.one_in(3) { self.rng.below(4) as i64 } else { 0 },
            count_only: self.rng.one_in(6),
            keys_only: self.rng.one_in(6),
            ..pb::RangeRequest::default()
        };

        self.add_sort_and_filters(&mut request);
        request
    }

    /// Returns a separate random generator, so that newly added choices do not change the sequence
    /// of existing seeds.
    fn fork_rng(&self) -> Rng {
        Rng::new(self.rng.clone().next_u64())
    }

    /// Occasionally adds a sort order and revision filters to the request.
    fn add_sort_and_filters(&self, r: &mut pb::RangeRequest) {
        let mut rng = self.fork_rng();

        if rng.one_in(3) {
            r.sort_order = rng.below(3) as i32;
            r.sort_target = rng.below(5) as i32;
        }

        if rng.one_in(4) {
            let current = self.model.revision;
            let mut recent_or_unset =
                || if rng.one_in(2) { (current - rng.below(40) as i64).max(0) } else { 0 };

            r.min_mod_revision = recent_or_unset();
            r.max_mod_revision = recent_or_unset();
            r.min_create_revision = recent_or_unset();
            r.max_create_revision = recent_or_unset();
        }
    }

    /// Generates a transaction, usually one that passes the duplicate key check.
    fn txn_request(&mut self) -> pb::TxnRequest {
        let txn = self.any_txn();
        if has_duplicate_key(&txn) && !self.rng.one_in(8) { self.txn_request() } else { txn }
    }

    fn any_txn(&mut self) -> pb::TxnRequest {
        let mut keys: Vec<Bytes> = (0..KEYS).map(|n| Bytes::from(format!("k{n:02}"))).collect();

        // Shuffle the keys (Fisher-Yates).
        for position in (1..keys.len()).rev() {
            let other = self.rng.below(position as u64 + 1) as usize;
            keys.swap(position, other);
        }

        self.txn_of(&mut keys, 2)
    }

    /// Generates a transaction whose puts pop their keys from `keys`. Both branches may use the
    /// same keys, because only one runs.
    fn txn_of(&mut self, keys: &mut Vec<Bytes>, depth: u32) -> pb::TxnRequest {
        let compares = self.rng.below(3);
        let compare = (0..compares).map(|_| self.compare()).collect();

        let mut failure_keys = keys.clone();
        let success = self.branch(keys, depth);
        let failure = self.branch(&mut failure_keys, depth);

        // Leave only the keys that neither branch has used.
        keys.truncate(failure_keys.len());

        pb::TxnRequest { compare, success, failure }
    }

    fn branch(&mut self, keys: &mut Vec<Bytes>, depth: u32) -> Vec<pb::RequestOp> {
        let attempts = self.rng.below(4);

        let mut ops = Vec::new();
        for _ in 0..attempts {
            let op = match self.rng.below(8) {
                0..=3 => {
                    let Some(key) = keys.pop() else { continue };
                    TxnOp::RequestPut(self.put_to(key))
                }
                4 => TxnOp::RequestDeleteRange(self.delete_request()),
                5..=6 => TxnOp::RequestRange(self.range_in_txn()),
                _ if depth > 0 => TxnOp::RequestTxn(self.txn_of(keys, depth - 1)),
                _ => continue,
            };
            ops.push(pb::RequestOp { request: Some(op) });
        }

        ops
    }

    /// Generates a range for a transaction, occasionally at a future revision.
    fn range_in_txn(&mut self) -> pb::RangeRequest {
        let mut request = self.range_request();
        if self.rng.one_in(16) {
            request.revision = self.model.revision + 1 + self.rng.below(3) as i64;
        }
        request
    }

    fn compare(&mut self) -> pb::Compare {
        let result = match self.rng.below(4) {
            0 => CompareResult::Equal,
            1 => CompareResult::Greater,
            2 => CompareResult::Less,
            _ => CompareResult::NotEqual,
        };

        let recent = (self.model.revision - self.rng.below(20) as i64).max(0);
        let (target, mut union) = match self.rng.below(5) {
            0 => (CompareTarget::Version, TargetUnion::Version(self.rng.below(3) as i64)),
            1 => {
                let revision = if self.rng.one_in(2) { 0 } else { recent };
                (CompareTarget::Create, TargetUnion::CreateRevision(revision))
            }
            2 => (CompareTarget::Mod, TargetUnion::ModRevision(recent)),
            3 => (CompareTarget::Lease, TargetUnion::Lease(self.lease())),
            _ => (CompareTarget::Value, TargetUnion::Value(self.value())),
        };
        let (key, mut range_end) = self.span();

        // Sometimes compare with the key's current value, as a compare-and-swap does.
        if let Some(value) = self.model.value(&key)
            && target == CompareTarget::Value
            && self.rng.one_in(2)
        {
            union = TargetUnion::Value(value);
            range_end = Bytes::new();
        }

        pb::Compare {
            result: result as i32,
            target: target as i32,
            key,
            target_union: Some(union),
            range_end,
        }
    }
}
