//! The keys and values of the simulated cluster, and the requests that kube-apiserver sends.

use crate::keys::Random;
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use pb::compare::{CompareTarget, TargetUnion};
use pb::request_op::Request;
use std::sync::LazyLock;

/// Number of resources that each apiserver watches.
pub const WATCHED: usize = 60;
/// Number of apiservers.
pub const APISERVERS: usize = 3;
/// Size of a pod or a node, in bytes.
const LARGE_VALUE: usize = 10_000;
/// Number of distinct values of each size. All of them together fit in a CPU cache.
const VALUES: usize = 1 << 17;

/// Random bytes of which every value is a slice, so that values are neither generated nor stored.
static POOL: LazyLock<Bytes> = LazyLock::new(|| Random::new(1).bytes(VALUES + LARGE_VALUE));

static PREFIXES: LazyLock<Vec<String>> = LazyLock::new(|| {
    let prefix = |index| match Resource(index) {
        Resource::LEASES => "/registry/leases/".to_owned(),
        Resource::NODES => "/registry/minions/".to_owned(),
        Resource::PODS => "/registry/pods/".to_owned(),
        Resource::EVENTS => "/registry/events/".to_owned(),
        _ => format!("/registry/idle-{index}/"),
    };
    (0..=WATCHED).map(prefix).collect()
});

/// A Kubernetes resource type. Those without a constant are watched and counted, but stay empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resource(pub usize);

impl Resource {
    pub const LEASES: Resource = Resource(0);
    pub const NODES: Resource = Resource(1);
    pub const PODS: Resource = Resource(2);
    pub const EVENTS: Resource = Resource(WATCHED);
    /// The resources that are both written and watched.
    pub const BUSY: [Resource; 3] = [Resource::LEASES, Resource::NODES, Resource::PODS];

    /// Returns the key prefix, which ends with a slash.
    pub fn prefix(self) -> &'static str {
        &PREFIXES[self.0]
    }

    fn name_prefix(self) -> &'static str {
        match self {
            Resource::LEASES => "kube-node-lease/node-",
            Resource::NODES => "node-",
            _ => "namespace-",
        }
    }

    fn name_separator(self) -> &'static str {
        if matches!(self, Resource::LEASES | Resource::NODES) { "-" } else { "/object-" }
    }

    /// Returns the key of object `id`. Keys sort like IDs, whose first byte selects the namespace.
    pub fn key(self, id: u64) -> Bytes {
        let (prefix, name, separator) = (self.prefix(), self.name_prefix(), self.name_separator());
        format!("{prefix}{name}{:02x}{separator}{:014x}", id >> 56, id << 8 >> 8).into()
    }

    /// Returns the ID in a key, or an error if [`Resource::key`] did not produce the key.
    pub fn id(self, key: &[u8]) -> Result<u64, String> {
        let parse = || {
            let name = key.strip_prefix(self.prefix().as_bytes())?;
            let name = name.strip_prefix(self.name_prefix().as_bytes())?;
            let (high, rest) = name.split_at_checked(2)?;
            let low = rest.strip_prefix(self.name_separator().as_bytes())?;
            let id = high.iter().chain(low).try_fold(0, |id: u64, digit| match digit {
                b'0'..=b'9' => Some(id << 4 | u64::from(digit - b'0')),
                b'a'..=b'f' => Some(id << 4 | u64::from(digit - b'a' + 10)),
                _ => None,
            });
            id.filter(|_| low.len() == 14)
        };
        parse().ok_or_else(|| format!("unexpected key {} in {}", key.escape_ascii(), self.prefix()))
    }

    /// Returns the value of object `id` at `version`. It is the same in every run.
    pub fn value(self, id: u64, version: i64) -> Bytes {
        let size = match self {
            Resource::LEASES => 870,
            Resource::EVENTS => 1000,
            _ => LARGE_VALUE,
        };
        let start = (id.wrapping_add_signed(version) % VALUES as u64) as usize;
        POOL.slice(start..start + size)
    }

    /// Returns a request for all objects of this resource.
    pub fn range(self) -> pb::RangeRequest {
        prefix_range(self.prefix())
    }
}

/// Returns a request for all keys under `prefix`, which must end with a slash.
fn prefix_range(prefix: &'static str) -> pb::RangeRequest {
    let range_end = format!("{}0", prefix.trim_end_matches('/')).into();
    pb::RangeRequest { key: prefix.into(), range_end, ..Default::default() }
}

/// Returns a linearizable read of one key.
pub fn get(key: Bytes) -> pb::RangeRequest {
    pb::RangeRequest { key, limit: 1, ..Default::default() }
}

/// Returns a Put operation for a transaction.
pub fn put(key: Bytes, value: Bytes, lease: i64) -> pb::RequestOp {
    let put = pb::PutRequest { key, value, lease, ..Default::default() };
    pb::RequestOp { request: Some(Request::RequestPut(put)) }
}

/// Returns a DeleteRange operation on one key for a transaction.
pub fn delete(key: Bytes) -> pb::RequestOp {
    let delete = pb::DeleteRangeRequest { key, ..Default::default() };
    pb::RequestOp { request: Some(Request::RequestDeleteRange(delete)) }
}

/// Returns a transaction that runs `operation` if `key` was last modified at `revision`, and reads
/// the key otherwise. A create, whose `revision` is 0, does not read the key.
pub fn guarded(key: Bytes, revision: i64, operation: pb::RequestOp) -> pb::TxnRequest {
    let compare = pb::Compare {
        key: key.clone(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Default::default()
    };
    let read = Request::RequestRange(pb::RangeRequest { key, ..Default::default() });
    let failure = if revision == 0 { vec![] } else { vec![pb::RequestOp { request: Some(read) }] };
    pb::TxnRequest { compare: vec![compare], success: vec![operation], failure }
}
