//! The lease keepalive workload. Each worker renews its own lease, opening a new stream each time
//! like clientv3's `KeepAliveOnce`.

use crate::conn::Conn;
use crate::runner::Workload;
use crate::skim;
use crate::wire::{Failure, Rpc, frame};
use crate::workloads::kv::malformed;
use api::pb::etcdserverpb as pb;
use bytes::Bytes;

/// TTL of each worker's lease, in seconds.
const TTL: i64 = 100;

/// Keepalives for one lease per worker.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeepAlive;

impl Workload for KeepAlive {
    type Worker = Lease;

    async fn prepare(&self, conn: &mut Conn) -> Result<Lease, Failure> {
        Lease::grant(TTL, conn).await
    }

    async fn send_one(
        &self,
        lease: &mut Lease,
        conn: &mut Conn,
        _sequence: u64,
    ) -> (usize, Result<(), Failure>) {
        (0, lease.keep_alive(conn).await)
    }
}

/// A lease and the request that renews it.
#[derive(Clone, Debug)]
pub struct Lease {
    id: i64,
    ttl: i64,
    framed: Bytes,
}

impl Lease {
    /// Grants a new lease with a TTL of `ttl` seconds.
    pub async fn grant(ttl: i64, conn: &mut Conn) -> Result<Lease, Failure> {
        let grant = pb::LeaseGrantRequest { ttl, id: 0 };
        let granted: pb::LeaseGrantResponse = conn.call(Rpc::LeaseGrant, &grant).await?;
        let framed = frame(&pb::LeaseKeepAliveRequest { id: granted.id });
        Ok(Lease { id: granted.id, ttl, framed })
    }

    /// Renews the lease once and validates the response.
    pub async fn keep_alive(&self, conn: &mut Conn) -> Result<(), Failure> {
        let mut call = conn.stream(Rpc::LeaseKeepAlive).await?;
        call.sender.send(self.framed.clone())?;
        call.sender.finish()?;
        let response = call
            .receiver
            .next()
            .await?
            .ok_or_else(|| Failure::InvalidResponse("no message".to_owned()))?;
        let (id, ttl) = skim::keep_alive(&response).ok_or_else(malformed)?;
        if id != self.id || ttl != self.ttl {
            return Err(Failure::InvalidResponse(format!(
                "keepalive returned an unexpected lease ID {id:x} or TTL {ttl} s"
            )));
        }
        // clientv3 cancels the stream here. Reading to the end costs the server no more and lets
        // this tool check the status.
        match call.receiver.next().await? {
            None => Ok(()),
            Some(_) => Err(Failure::InvalidResponse("more than one message".to_owned())),
        }
    }
}
