//! Permission checks for KV and lease requests (`authApplierV3` in Go etcd). They run when a write
//! is applied or a read is served. An operation inside a txn needs the same permissions as on its
//! own.

use super::applied::Applied;
use crate::auth::{AccessType, Auth, AuthInfo, point_end};
use api::LeaseId;
use api::pb::etcdserverpb as pb;
use pb::request_op::Request as Op;
use std::collections::BTreeSet;

type CheckResult = Result<(), api::Error>;

impl Applied {
    /// Returns the users and roles of this state.
    pub fn auth(&self) -> &Auth {
        &self.auth
    }

    /// Checks read permission for a Range request.
    ///
    /// # Errors
    /// Same as [`Auth::check`].
    pub fn check_range(&self, auth_info: &AuthInfo, r: &pb::RangeRequest) -> CheckResult {
        self.auth.check(auth_info, &r.key, &r.range_end, AccessType::Read)
    }

    /// Checks permissions for a Put. Attaching a key to a lease also requires write permission on
    /// the lease's other keys, because the caller must be able to revoke it.
    ///
    /// # Errors
    /// Same as [`Auth::check`].
    pub fn check_put(&self, auth_info: &AuthInfo, r: &pb::PutRequest) -> CheckResult {
        self.check_one_put(auth_info, r, &mut BTreeSet::new())
    }

    /// Checks permissions for one put. The keys of its lease are checked only if the lease is not
    /// yet in `checked_leases`, which avoids quadratic cost when a txn has many puts on a lease
    /// with many keys.
    fn check_one_put(
        &self,
        auth_info: &AuthInfo,
        r: &pb::PutRequest,
        checked_leases: &mut BTreeSet<LeaseId>,
    ) -> CheckResult {
        self.auth.check(auth_info, &r.key, &[], AccessType::Write)?;

        let lease = LeaseId(r.lease);
        if !checked_leases.contains(&lease) {
            self.check_lease(auth_info, lease, AccessType::Write)?;
            checked_leases.insert(lease);
        }

        if r.prev_kv {
            self.auth.check(auth_info, &r.key, &[], AccessType::Read)?;
        }
        Ok(())
    }

    /// Checks write permission for a DeleteRange request, and read permission if it sets `prev_kv`.
    ///
    /// # Errors
    /// Same as [`Auth::check`].
    pub fn check_delete_range(
        &self,
        auth_info: &AuthInfo,
        r: &pb::DeleteRangeRequest,
    ) -> CheckResult {
        self.auth.check(auth_info, &r.key, &r.range_end, AccessType::Write)?;
        if failpoint::mutant!("permissionForgotten") {
            return Ok(());
        }

        if r.prev_kv {
            self.auth.check(auth_info, &r.key, &r.range_end, AccessType::Read)?;
        }
        Ok(())
    }

    /// Checks permissions for all compares of a txn and for the operations in both branches.
    ///
    /// # Errors
    /// Same as [`Auth::check`].
    pub fn check_txn(&self, auth_info: &AuthInfo, r: &pb::TxnRequest) -> CheckResult {
        self.check_level(auth_info, r, &mut BTreeSet::new())
    }

    fn check_level(
        &self,
        auth_info: &AuthInfo,
        r: &pb::TxnRequest,
        checked_leases: &mut BTreeSet<LeaseId>,
    ) -> CheckResult {
        // Skip the recursive walk when authentication is disabled.
        if !self.auth.is_enabled() {
            return Ok(());
        }

        for compare in &r.compare {
            self.auth.check(auth_info, &compare.key, &compare.range_end, AccessType::Read)?;
        }
        for op in r.success.iter().chain(&r.failure) {
            self.check_op(auth_info, op, checked_leases)?;
        }
        Ok(())
    }

    fn check_op(
        &self,
        auth_info: &AuthInfo,
        op: &pb::RequestOp,
        checked_leases: &mut BTreeSet<LeaseId>,
    ) -> CheckResult {
        match &op.request {
            Some(Op::RequestRange(r)) => self.check_range(auth_info, r),
            Some(Op::RequestPut(r)) => self.check_one_put(auth_info, r, checked_leases),
            Some(Op::RequestDeleteRange(r)) => self.check_delete_range(auth_info, r),
            Some(Op::RequestTxn(_)) if failpoint::mutant!("permissionOfNestedTxnSkipped") => Ok(()),
            Some(Op::RequestTxn(r)) => self.check_level(auth_info, r, checked_leases),
            None => Ok(()),
        }
    }

    /// Checks that the user of `auth_info` has `access` to every key attached to the lease.
    /// Succeeds if the lease does not exist.
    ///
    /// # Errors
    /// Same as [`Auth::check`].
    pub fn check_lease(
        &self,
        auth_info: &AuthInfo,
        id: LeaseId,
        access: AccessType,
    ) -> CheckResult {
        if self.auth.check_admin(auth_info).is_ok() {
            return Ok(());
        }
        let Some(lease) = self.leases.get(&id) else { return Ok(()) };

        // Every put on the lease is checked, so avoid visiting its keys if the user has access to
        // the whole range that they span. No range can begin with the empty key.
        if let Some((first @ [_, ..], _)) = lease.keys.iter().next()
            && let Some(last) = lease.keys.last_key()
            && self.auth.check(auth_info, first, &point_end(last), access).is_ok()
        {
            return Ok(());
        }

        for (key, _) in lease.keys.iter() {
            self.auth.check(auth_info, key, &[], access)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tree::ITER_STEPS;
    use crate::{Options, Store};
    use api::pb::authpb::{Permission, Role, User, permission::Type};
    use disk::{SimDisk, SimOptions};
    use std::path::Path;
    use std::sync::Arc;

    /// Returns the result of checking a lease with the keys `k000` to `k999` for a user who may
    /// write `ranges`, and the number of keys that the check has visited.
    fn check(ranges: &[(&'static str, &'static str)]) -> (CheckResult, usize) {
        let disk = SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX });
        let mut store = Store::open(disk.shared(), Path::new("/db"), Options::default()).unwrap();
        store.state.leases.insert(&LeaseId(7), Default::default());
        for n in 0..1000 {
            store.move_key(format!("k{n:03}").as_bytes(), LeaseId::NONE, LeaseId(7));
        }

        let permission = |&(key, end): &(&'static str, &'static str)| Permission {
            perm_type: Type::Write as i32,
            key: key.into(),
            range_end: end.into(),
        };
        let role =
            Role { name: "r".into(), key_permission: ranges.iter().map(permission).collect() };
        let user = User { name: "u".into(), roles: vec!["r".into()], ..User::default() };
        store.state.auth = Auth {
            enabled: true,
            users: Arc::new([("u".into(), user.into())].into()),
            roles: Arc::new([("r".into(), role.into())].into()),
            range_perms: Arc::new([("u".into(), Arc::default())].into()),
            ..Auth::default()
        };

        ITER_STEPS.set(0);
        let caller = AuthInfo { user: "u".into(), revision: 1 };
        let result = store.state.check_lease(&caller, LeaseId(7), AccessType::Write);
        (result, ITER_STEPS.get())
    }

    #[test]
    fn lease_within_a_permitted_range_is_checked_without_visiting_its_keys() {
        assert_eq!(check(&[("k", "l")]), (Ok(()), 1));
        assert_eq!(check(&[("k", "k5"), ("k5", "\0")]), (Ok(()), 1));
    }

    #[test]
    fn gap_in_the_permissions_denies_a_lease_only_if_it_has_a_key() {
        let denied = Err(api::Error::PermissionDenied);
        assert_eq!(check(&[("k", "k499x"), ("k500", "l")]).0, Ok(()));
        assert_eq!(check(&[("k", "k499"), ("k500", "l")]).0, denied);
        assert_eq!(check(&[("k", "k999")]).0, denied);
        assert_eq!(check(&[("k001", "l")]).0, denied);
    }
}
