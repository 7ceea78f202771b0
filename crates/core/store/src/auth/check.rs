//! Permission checks for KV and lease requests (`authApplierV3` in Go etcd). They run when a write
//! is applied or a read is served. An operation inside a txn needs the same permissions as on its
//! own.

use super::{AccessType, Auth, AuthInfo};
use crate::applied::Applied;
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

        for (key, _) in lease.keys.iter() {
            self.auth.check(auth_info, key, &[], access)?;
        }
        Ok(())
    }
}
