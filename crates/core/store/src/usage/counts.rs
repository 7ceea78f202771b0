//! The request types, and counters of store activity since process start. The counters are used
//! only for metrics and never affect behavior.

use api::Revision;
use api::pb::etcdserverpb::InternalRaftRequest;

macro_rules! kinds {
    ($( $kind:ident = $field:ident, )*) => {
        /// Request types, named as in Go etcd's metrics.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Kind { $( $kind, )* Range, ReadonlyTxn, Unknown }

        impl Kind {
            /// Metric label of each request type, indexed by discriminant.
            pub const NAMES: [&'static str; Kind::COUNT] =
                [$( stringify!($kind), )* "Range", "ReadonlyTxn", "unknown"];
            /// Number of request types.
            pub const COUNT: usize = Kind::Unknown as usize + 1;

            /// Returns the type of a raft request.
            pub fn of(r: &InternalRaftRequest) -> Kind {
                $( if r.$field.is_some() { return Kind::$kind; } )*
                if r.range.is_some() { Kind::Range } else { Kind::Unknown }
            }
        }
    };
}

kinds! {
    Put = put,
    Txn = txn,
    DeleteRange = delete_range,
    Compaction = compaction,
    LeaseGrant = lease_grant,
    LeaseRevoke = lease_revoke,
    LeaseCheckpoint = lease_checkpoint,
    Alarm = alarm,
    Authenticate = authenticate,
    AuthEnable = auth_enable,
    AuthDisable = auth_disable,
    AuthUserAdd = auth_user_add,
    AuthUserDelete = auth_user_delete,
    AuthUserGet = auth_user_get,
    AuthUserChangePassword = auth_user_change_password,
    AuthUserGrantRole = auth_user_grant_role,
    AuthUserRevokeRole = auth_user_revoke_role,
    AuthUserList = auth_user_list,
    AuthRoleAdd = auth_role_add,
    AuthRoleDelete = auth_role_delete,
    AuthRoleGet = auth_role_get,
    AuthRoleGrantPermission = auth_role_grant_permission,
    AuthRoleRevokePermission = auth_role_revoke_permission,
    AuthRoleList = auth_role_list,
    ClusterVersionSet = cluster_version_set,
    ClusterMemberAttrSet = cluster_member_attr_set,
    DowngradeInfoSet = downgrade_info_set,
}

/// Number of finite buckets in the lease TTL histogram. Their upper bounds start at 1 s and double.
pub const TTL_BOUNDS: usize = 24;

/// Counters of the operations that the store has applied.
#[derive(Clone, Debug, Default)]
pub struct Counts {
    /// Number of applied entries per [`Kind`], as `[succeeded, failed]`.
    pub applied: [[u64; 2]; Kind::COUNT],
    pub puts: u64,
    pub deletes: u64,
    /// Number of txns that executed more than one operation.
    pub txns: u64,
    /// Number of ranges executed by raft entries. Excludes reads that do not go through the raft
    /// log.
    pub ranges: u64,
    /// Total size of the keys and values written by puts, in bytes.
    pub put_bytes: u64,
    pub leases_granted: u64,
    pub leases_revoked: u64,
    /// Histogram of granted lease TTLs with upper bounds of 1 s, 2 s, 4 s and so on. The last
    /// bucket is unbounded.
    pub ttls: [u64; TTL_BOUNDS + 1],
    /// Sum of all granted lease TTLs, in seconds.
    pub ttl_sum: u64,
    /// Number of revisions removed by compactions.
    pub compacted: u64,
    /// Number of finished compactions.
    pub compactions: u64,
    /// Revision of the compaction that finished last; 0 if none has.
    pub last_compaction: Revision,
}

impl Counts {
    /// Records a lease grant with a TTL of `ttl` seconds.
    pub(crate) fn record_grant(&mut self, ttl: i64) {
        let ttl = u64::try_from(ttl).unwrap_or(0);
        let bucket = (0..TTL_BOUNDS).take_while(|n| ttl > 1 << n).count();

        self.ttls[bucket] += 1;
        self.ttl_sum = self.ttl_sum.saturating_add(ttl);
        self.leases_granted += 1;
    }

    /// Records an applied entry. As in Go etcd, a `Compacted` error counts as success.
    pub(crate) fn record_apply(&mut self, kind: Kind, result: Result<(), &api::Error>) {
        let failed = !matches!(result, Ok(()) | Err(api::Error::Compacted));
        self.applied[kind as usize][usize::from(failed)] += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttls_fall_into_doubling_buckets() {
        let mut counts = Counts::default();
        for ttl in [-1, 0, 1, 2, 3, 4, 1 << 23, (1 << 23) + 1] {
            counts.record_grant(ttl);
        }

        assert_eq!((counts.ttls[0], counts.ttls[1], counts.ttls[2]), (3, 1, 2));
        assert_eq!((counts.ttls[23], counts.ttls[24], counts.leases_granted), (1, 1, 8));
    }

    #[test]
    fn request_kinds_map_to_metric_labels() {
        let put = InternalRaftRequest { put: Some(Default::default()), ..Default::default() };
        assert_eq!(Kind::NAMES[Kind::of(&put) as usize], "Put");
        assert_eq!(Kind::NAMES[Kind::of(&InternalRaftRequest::default()) as usize], "unknown");

        let test =
            InternalRaftRequest { auth_role_list: Some(Default::default()), ..Default::default() };
        assert_eq!(Kind::NAMES[Kind::of(&test) as usize], "AuthRoleList");
    }
}
