//! Checks that users never receive keys they may not read, and that only root can perform admin
//! operations. Comparing each state with the model separately ensures that denied requests change
//! nothing.
//!
//! Every response is scanned for keys regardless of the request, so a leak is found even if the
//! model also lacks the permission check.

use crate::cluster::history::History;
use crate::model::{Access, Auth};
use crate::ops;
use bytes::Bytes;
use member::{Principal, Request, Response};
use pb::response_op::Response as Part;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use api::pb::etcdserverpb as pb;

/// The range of log indexes at which a member may have handled a request.
pub struct Window<'a> {
    pub history: &'a History,
    pub states: RangeInclusive<u64>,
}

impl Window<'_> {
    /// Returns whether `seen` is an auth error that the admission check, which runs before a
    /// proposal or read, yields in some state of the window.
    ///
    /// # Errors
    /// Fails if the request was admitted although no state in the window allows it.
    pub fn check_admission(
        &self,
        principal: &Principal,
        request: &Request,
        seen: Option<&api::Error>,
    ) -> Result<bool, String> {
        let mut refusals = BTreeSet::new();
        let mut is_allowed = false;
        for model in self.states.clone().filter_map(|index| self.history.model(index)) {
            match model.check_admission(principal, request) {
                Ok(()) => is_allowed = true,
                Err(e) if Some(&e) == seen => return Ok(true),
                Err(e) => {
                    refusals.insert(e.to_string());
                }
            }
        }

        if !is_allowed {
            return Err(format!(
                "{principal:?} was admitted, expected one of the errors {refusals:?}"
            ));
        }
        Ok(false)
    }

    /// Checks that the caller may read every key in `response`.
    ///
    /// # Errors
    /// Fails if a key is not readable in any state of the window.
    pub fn check_response(&self, principal: &Principal, response: &Response) -> Result<(), String> {
        let name = ops::user_name(principal);
        let models: Vec<_> =
            self.states.clone().filter_map(|index| self.history.model(index)).collect();

        for key in keys(response) {
            if !models.iter().any(|model| readable(&model.auth, name, &key)) {
                return Err(leak(name, &key));
            }
        }
        Ok(())
    }
}

fn leak(name: &str, key: &Bytes) -> String {
    format!("user {name:?} received key {key:?} without read permission")
}

fn readable(auth: &Auth, name: &str, key: &Bytes) -> bool {
    !auth.enabled || auth.is_permitted(name, key, &Bytes::new(), Access::Read)
}

/// Checks that user `name` may read `key`.
///
/// # Errors
/// Fails if auth is enabled and the user lacks read permission.
pub fn check_key(auth: &Auth, name: &str, key: &Bytes) -> Result<(), String> {
    if !readable(auth, name, key) {
        return Err(leak(name, key));
    }
    Ok(())
}

/// Checks that user `name` may read every key in `response`.
///
/// # Errors
/// Fails if auth is enabled and the user lacks read permission for a key.
pub fn check_response(auth: &Auth, name: &str, response: &Response) -> Result<(), String> {
    for key in keys(response) {
        check_key(auth, name, &key)?;
    }
    Ok(())
}

/// Returns all keys that `response` reveals.
fn keys(response: &Response) -> Vec<Bytes> {
    match response {
        Response::Range(r) => r.kvs.iter().map(|kv| kv.key.clone()).collect(),
        Response::Put(r) => r.prev_kv.iter().map(|kv| kv.key.clone()).collect(),
        Response::DeleteRange(r) => r.prev_kvs.iter().map(|kv| kv.key.clone()).collect(),
        Response::Txn(r) => keys_of_txn(r),
        Response::LeaseTimeToLive(r) => r.keys.clone(),
        _ => Vec::new(),
    }
}

fn keys_of_txn(r: &pb::TxnResponse) -> Vec<Bytes> {
    let part = |op: &pb::ResponseOp| match op.response.clone() {
        Some(Part::ResponseRange(r)) => keys(&Response::Range(r)),
        Some(Part::ResponsePut(r)) => keys(&Response::Put(r)),
        Some(Part::ResponseDeleteRange(r)) => keys(&Response::DeleteRange(r)),
        Some(Part::ResponseTxn(r)) => keys_of_txn(&r),
        None => Vec::new(),
    };
    r.responses.iter().flat_map(part).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::pb::mvccpb::KeyValue;
    use std::collections::BTreeMap;

    #[test]
    fn finds_keys_in_nested_responses() {
        let kv = |key: &'static str| KeyValue { key: key.into(), ..KeyValue::default() };
        let put = pb::PutResponse { prev_kv: Some(kv("put")), ..Default::default() };
        let delete =
            pb::DeleteRangeResponse { prev_kvs: vec![kv("deleted")], ..Default::default() };
        let range = pb::RangeResponse { kvs: vec![kv("read")], ..Default::default() };

        let op = |response| pb::ResponseOp { response: Some(response) };
        let nested = pb::TxnResponse {
            responses: vec![op(Part::ResponseDeleteRange(delete))],
            ..Default::default()
        };
        let responses = vec![
            op(Part::ResponsePut(put)),
            op(Part::ResponseRange(range)),
            op(Part::ResponseTxn(nested)),
        ];

        let found = keys(&Response::Txn(pb::TxnResponse { responses, ..Default::default() }));
        assert_eq!(found, ["put", "read", "deleted"].map(Bytes::from));
    }

    #[test]
    fn unreadable_key_is_a_leak_only_with_auth_enabled() {
        let mut auth = Auth {
            users: BTreeMap::from([("alice".into(), Default::default())]),
            ..Auth::default()
        };
        assert!(check_key(&auth, "alice", &"k".into()).is_ok());

        auth.enabled = true;
        assert!(check_key(&auth, "alice", &"k".into()).is_err());
    }
}
