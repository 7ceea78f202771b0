//! Estimates the memory that a request needs beyond its own size, before it runs.

use crate::{Principal, Request};
use api::LeaseId;
use store::{Applied, CancelCheck, Cost, Estimator, validate};

/// Memory in bytes above which a write's permissions are checked before it is proposed.
const UNCHECKED_BYTES_MAX: usize = 64 << 10;

/// Returns the memory that serving a read of keys needs, in bytes. A range in key order is read
/// `window_bytes` at a time.
///
/// # Errors
/// See [`Estimator`].
pub fn of_read(
    request: &Request,
    applied: &Applied,
    window_bytes: usize,
    keep_going: CancelCheck<'_>,
) -> Result<usize, api::Error> {
    let estimator = Estimator { state: applied, keep_going };
    match request {
        Request::Range(range) => estimator.range_in_windows(range, window_bytes),
        Request::Txn(txn) => Ok(estimator.read_txn(txn)?.memory()),
        _ => Ok(0),
    }
}

/// Returns the cost of a request that the core or the apply thread serves. Those threads cannot
/// wait, so the memory must be reserved before they get the request.
///
/// # Errors
/// See [`Estimator`]. A costly write also fails if the caller lacks the permission, so that such a
/// caller can neither occupy memory nor learn about the keys.
pub fn of_call(
    principal: &Principal,
    request: &Request,
    applied: &Applied,
    max_txn_ops: usize,
    keep_going: CancelCheck<'_>,
) -> Result<Cost, api::Error> {
    let estimator = Estimator { state: applied, keep_going };
    let cost = match request {
        Request::Put(put) => estimator.put(put),
        Request::DeleteRange(delete) => estimator.deletion(delete),
        Request::Txn(txn) if validate::is_oversized(txn, max_txn_ops) => Ok(Cost::default()),
        Request::Txn(txn) if !validate::is_read_only(txn) => estimator.txn(txn),
        Request::LeaseLeases(_) => Ok(estimator.lease_list()),
        Request::LeaseTimeToLive(lease) if lease.keys => estimator.lease_keys(LeaseId(lease.id)),
        Request::UserGet(_) | Request::UserList(_) | Request::RoleGet(_) | Request::RoleList(_) => {
            Ok(estimator.auth_list())
        }
        Request::UserAdd(_)
        | Request::UserGrantRole(_)
        | Request::RoleAdd(_)
        | Request::RoleGrantPermission(_) => applied.check_auth_memory().map(|()| Cost::default()),
        _ => Ok(Cost::default()),
    };

    if !cost.as_ref().is_ok_and(|cost| cost.memory() <= UNCHECKED_BYTES_MAX) {
        check_permission(principal, request, applied)?;
    }
    cost
}

fn check_permission(
    principal: &Principal,
    request: &Request,
    applied: &Applied,
) -> Result<(), api::Error> {
    let auth_info = || principal.auth_info(applied.auth());
    match request {
        Request::Put(put) => applied.check_put(&auth_info()?, put),
        Request::DeleteRange(delete) => applied.check_delete_range(&auth_info()?, delete),
        Request::Txn(txn) => applied.check_txn(&auth_info()?, txn),
        _ => Ok(()),
    }
}
