//! The optional lock around STM transactions: none, a clientv3-style mutex, or the server's Lock
//! service.

use crate::conn::Conn;
use crate::wire::{Failure, Rpc};
use crate::workloads::kv::{malformed, range_op};
use crate::workloads::lease::Lease;
use crate::workloads::watch::framed;
use api::pb::etcdserverpb as pb;
use api::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use api::pb::etcdserverpb::request_op::Request;
use api::pb::etcdserverpb::response_op::Response;
use api::pb::mvccpb::event::EventType;
use api::pb::v3lockpb;
use bytes::Bytes;
use prost::Message;
use std::time::Duration;
use tokio::task::JoinSet;

const NAME: &str = "stmlock";
/// TTL of a lock session's lease, in seconds, as in clientv3.
const TTL: i64 = 60;
/// Interval between renewals of a lock session's lease, as in clientv3.
const RENEWAL: Duration = Duration::from_secs(20);

/// The locking mechanism selected by `--stm-locker`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Locker {
    /// No lock. Transactions rely only on STM conflict detection.
    Stm,
    /// clientv3's mutex algorithm: each worker creates a key, and the oldest key holds the lock.
    Client,
    /// The server's Lock service.
    Rpc,
}

impl Locker {
    /// Parses `stm`, `lock-client` or `lock-rpc`.
    pub fn parse(text: &str) -> Option<Locker> {
        Some(match text {
            "stm" => Locker::Stm,
            "lock-client" => Locker::Client,
            "lock-rpc" => Locker::Rpc,
            _ => return None,
        })
    }
}

/// A worker's handle to the shared lock.
#[derive(Debug)]
pub struct Lock {
    locker: Locker,
    session: Option<Session>,
    /// The worker's lock key while it holds the lock.
    key: Bytes,
}

impl Lock {
    /// Creates a lock handle with its own lease-backed session, if the lock type needs one.
    pub async fn new(locker: Locker, conn: &mut Conn) -> Result<Lock, Failure> {
        let session = if locker == Locker::Stm { None } else { Some(Session::open(conn).await?) };
        Ok(Lock { locker, session, key: Bytes::new() })
    }

    /// Closes the session and revokes its lease.
    pub async fn close(self, conn: &mut Conn) {
        if let Some(Session { lease, renewals }) = self.session {
            drop(renewals);
            // Ignore errors, because the lease expires anyway.
            let _ = lease.revoke(conn).await;
        }
    }

    fn lease(&self) -> i64 {
        self.session.as_ref().map_or(0, |session| session.lease.id)
    }

    /// Acquires the lock, waiting until it is free.
    pub async fn lock(&mut self, conn: &mut Conn) -> Result<(), Failure> {
        match self.locker {
            Locker::Stm => Ok(()),
            Locker::Client => self.lock_client(conn).await,
            Locker::Rpc => {
                let request = v3lockpb::LockRequest { name: NAME.into(), lease: self.lease() };
                self.key = conn.call::<_, v3lockpb::LockResponse>(Rpc::Lock, &request).await?.key;
                Ok(())
            }
        }
    }

    /// Releases the lock.
    pub async fn unlock(&mut self, conn: &mut Conn) -> Result<(), Failure> {
        let key = std::mem::take(&mut self.key);
        match self.locker {
            Locker::Stm => Ok(()),
            Locker::Client => {
                let request = pb::DeleteRangeRequest { key, ..pb::DeleteRangeRequest::default() };
                conn.call::<_, pb::DeleteRangeResponse>(Rpc::DeleteRange, &request)
                    .await
                    .map(|_| ())
            }
            Locker::Rpc => conn
                .call::<_, v3lockpb::UnlockResponse>(Rpc::Unlock, &v3lockpb::UnlockRequest { key })
                .await
                .map(|_| ()),
        }
    }

    async fn lock_client(&mut self, conn: &mut Conn) -> Result<(), Failure> {
        self.key = format!("{NAME}/{:x}", self.lease()).into();
        let response: pb::TxnResponse = conn.call(Rpc::Txn, &self.acquire_txn()).await?;
        let header = response.header.map_or(0, |header| header.revision);
        let found = response.responses.into_iter().next().and_then(|op| op.response);
        let my_revision = match found {
            Some(Response::ResponseRange(range)) if !response.succeeded => {
                range.kvs.first().map(|kv| kv.create_revision)
            }
            _ => Some(header),
        };
        let my_revision = my_revision.ok_or_else(malformed)?;
        while let Some((key, revision)) = predecessor(conn, my_revision).await? {
            wait_for_delete(conn, key, revision + 1).await?;
        }
        Ok(())
    }

    /// Builds the transaction that creates the worker's lock key, or reads it if it already exists.
    fn acquire_txn(&self) -> pb::TxnRequest {
        let absent = pb::Compare {
            result: CompareResult::Equal as i32,
            target: CompareTarget::Create as i32,
            key: self.key.clone(),
            target_union: Some(TargetUnion::CreateRevision(0)),
            ..pb::Compare::default()
        };
        let put = pb::PutRequest {
            key: self.key.clone(),
            lease: self.lease(),
            ..pb::PutRequest::default()
        };
        let put = pb::RequestOp { request: Some(Request::RequestPut(put)) };
        let get =
            range_op(pb::RangeRequest { key: self.key.clone(), ..pb::RangeRequest::default() });
        pb::TxnRequest { compare: vec![absent], success: vec![put], failure: vec![get] }
    }
}

/// A lease that a background task keeps alive.
#[derive(Debug)]
struct Session {
    lease: Lease,
    /// The lease renewal task, which is aborted on drop.
    renewals: JoinSet<()>,
}

impl Session {
    async fn open(conn: &mut Conn) -> Result<Session, Failure> {
        let lease = Lease::grant(TTL, conn).await?;
        let mut renewals = JoinSet::new();
        renewals.spawn_local(renew(lease.clone(), conn.clone()));
        Ok(Session { lease, renewals })
    }
}

async fn renew(lease: Lease, mut conn: Conn) {
    loop {
        tokio::time::sleep(RENEWAL).await;
        // Ignore errors. The next renewal is still within the TTL, and lock calls report an expired
        // lease themselves.
        let _ = lease.keep_alive(&mut conn).await;
    }
}

/// Returns the newest lock key created before `my_revision`, and the store revision of that read.
async fn predecessor(conn: &mut Conn, my_revision: i64) -> Result<Option<(Bytes, i64)>, Failure> {
    let request = pb::RangeRequest {
        key: format!("{NAME}/").into(),
        range_end: format!("{NAME}0").into(),
        limit: 1,
        sort_order: pb::range_request::SortOrder::Descend as i32,
        sort_target: pb::range_request::SortTarget::Create as i32,
        max_create_revision: my_revision - 1,
        ..pb::RangeRequest::default()
    };
    let response: pb::RangeResponse = conn.call(Rpc::Range, &request).await?;
    let revision = response.header.map_or(0, |header| header.revision);
    Ok(response.kvs.into_iter().next().map(|kv| (kv.key, revision)))
}

async fn wait_for_delete(conn: &mut Conn, key: Bytes, start_revision: i64) -> Result<(), Failure> {
    let mut call = conn.stream(Rpc::Watch).await?;
    call.sender.send(framed(pb::WatchCreateRequest {
        key,
        start_revision,
        ..pb::WatchCreateRequest::default()
    }))?;
    loop {
        let response = call.receiver.next().await?.ok_or_else(malformed)?;
        let response = pb::WatchResponse::decode(response).map_err(|_| malformed())?;
        if response.canceled {
            return Err(Failure::InvalidResponse(format!(
                "watch canceled: {}",
                response.cancel_reason
            )));
        }
        if response.events.iter().any(|event| event.r#type == EventType::Delete as i32) {
            return Ok(());
        }
    }
}
