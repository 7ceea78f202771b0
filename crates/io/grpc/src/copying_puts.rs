//! Limits the puts with `ignore_value` that are in flight.
//!
//! Such a put writes a copy of the key's current value, so a request of 1 KB can add 100 MB. The
//! member's quota and memory limits see that only once it has been applied, and by then any number
//! of them could be committed. Waiting here lets those limits act between one group and the next.

use crate::budget::{Owner, memory_pool};
use crate::member_api::{Caller, MemberApi, ResponseReceiver};
use crate::services::Services;
use api::pb::etcdserverpb as pb;
use pb::request_op::Request as Op;
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

/// Maximum number of these puts in flight, unless they are all in one transaction. With the default
/// request limit, that many add 384 MiB.
const IN_FLIGHT_MAX: u32 = 256;
/// Size of the clients' memory pool that allows `IN_FLIGHT_MAX` puts. A smaller one allows fewer.
const FULL_POOL_BYTES: usize = 4 << 30;
/// How long a request may wait. It is the member's default request timeout.
const WAIT_MAX: Duration = Duration::from_secs(7);

static IN_FLIGHT: Semaphore = Semaphore::const_new(IN_FLIGHT_MAX as usize);

/// Sends `request` to the member once it has its permits. It keeps them even if the client cancels,
/// because the member applies it anyway.
pub(crate) fn call<M: MemberApi>(
    services: Services<M>,
    owner: &Owner,
    caller: Caller,
    request: member::Request,
) -> ResponseReceiver {
    let (mut responder, receiver) = oneshot::channel();
    let connection_queue = owner.copying_puts();
    let needed = permits_for(&request);

    tokio::spawn(async move {
        // Each connection has one request in the shared queue, so the connections take turns.
        let acquire = async {
            let _first_of_connection = connection_queue.lock().await;
            IN_FLIGHT.acquire_many(needed).await
        };
        let acquired = tokio::select! {
            acquired = timeout(WAIT_MAX, acquire) => acquired,
            () = responder.closed() => return,
        };

        let result = match acquired {
            Ok(_permits) => services.request(caller, request).await,
            Err(_) => Err(api::Error::RequestTooManyRequests),
        };
        let _ = responder.send(result);
    });
    receiver
}

/// Returns the number of permits that `request` needs. One that needs them all runs alone.
pub(crate) fn permits_for(request: &member::Request) -> u32 {
    let puts = match request {
        member::Request::Put(put) => u32::from(put.ignore_value),
        member::Request::Txn(txn) => count_in(txn).min(IN_FLIGHT_MAX),
        _ => return 0,
    };

    let weight = FULL_POOL_BYTES.div_ceil(memory_pool()).min(IN_FLIGHT_MAX as usize);
    (puts * weight as u32).min(IN_FLIGHT_MAX)
}

/// Counts the puts in both branches. It does not recurse, because `txn` has not been validated.
fn count_in(txn: &pb::TxnRequest) -> u32 {
    let mut count = 0;
    let mut nested = Vec::new();
    let mut next = Some(txn);

    while let Some(txn) = next {
        for op in txn.success.iter().chain(&txn.failure) {
            match &op.request {
                Some(Op::RequestPut(put)) => count += u32::from(put.ignore_value),
                Some(Op::RequestTxn(inner)) => nested.push(inner),
                _ => {}
            }
        }
        next = nested.pop();
    }
    count
}
