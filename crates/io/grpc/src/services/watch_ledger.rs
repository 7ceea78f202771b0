//! What one Watch stream holds: the memory and the spans of its watchers, and the memory of the
//! responses that its client has not read.

use crate::accounting::footprint::watcher_footprint;
use crate::accounting::memory::{Account, Charge};
use crate::accounting::owner::Owner;
use crate::observation::spans::{Span, WatchSpans};
use api::pb::etcdserverpb as pb;
use parking_lot::Mutex;
use pb::watch_request::RequestUnion;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tonic::Status;

/// Bytes of a response to a request while it waits in the stream's outbox: its slot and its box.
const RESPONSE_COST: usize =
    size_of::<crate::member_api::WatchOutput>() + size_of::<pb::WatchResponse>() + 64;
/// Maximum number of unread responses whose memory is charged to a Watch stream. The member stops
/// taking the stream's requests at about this many.
const UNREAD_MAX: usize = 1100;

/// The memory charged for one Watch stream's watchers and unread responses. Shared by the task that
/// forwards the stream's requests and the body that sends its responses.
#[derive(Clone, Debug)]
pub(crate) struct WatchLedger(Arc<Mutex<Charges>>);

#[derive(Debug)]
struct Charges {
    account: Account,
    /// Create requests without a response yet. The member responds to them in order.
    creating: VecDeque<Charge>,
    /// Watchers by their ID.
    watchers: BTreeMap<i64, Charge>,
    /// Memory charged for responses that may be unread: one charge for each request since the
    /// stream's outbox was last empty.
    unread: Vec<Charge>,
    count: WatcherCount,
    /// Set if the stream is sampled for tracing.
    spans: Option<WatchSpans>,
}

/// One stream's part of its connection's number of watchers.
#[derive(Debug)]
struct WatcherCount {
    connection: Owner,
    counted: u64,
}

impl WatcherCount {
    fn set(&mut self, watchers: usize) {
        let before = std::mem::replace(&mut self.counted, watchers as u64);
        self.connection.watchers().fetch_add(self.counted.wrapping_sub(before), Ordering::Relaxed);
    }
}

impl Drop for WatcherCount {
    fn drop(&mut self) {
        self.set(0);
    }
}

impl WatchLedger {
    pub fn new(owner: &Owner, span: Option<Arc<dyn Span>>) -> WatchLedger {
        let charges = Charges {
            account: Account::new(owner),
            creating: VecDeque::new(),
            watchers: BTreeMap::new(),
            unread: Vec::new(),
            count: WatcherCount { connection: owner.clone(), counted: 0 },
            spans: span.map(|parent| WatchSpans::new(parent, Account::new(owner))),
        };
        WatchLedger(Arc::new(Mutex::new(charges)))
    }

    /// Charges for a request that is about to be forwarded to the member.
    ///
    /// # Errors
    /// As [`Account::charge`].
    pub fn on_request(&self, request: &pb::WatchRequest) -> Result<(), Status> {
        let Charges { account, creating, unread, spans, .. } = &mut *self.0.lock();

        if let Some(RequestUnion::CreateRequest(create)) = &request.request_union {
            let charge = account.charge(watcher_footprint(create))?;
            creating.push_back(charge);
        }

        if unread.len() < UNREAD_MAX {
            let charge = account.charge(RESPONSE_COST)?;
            unread.push(charge);
        }

        if let Some(spans) = spans {
            spans.on_request(request);
        }
        Ok(())
    }

    /// Assigns a charge to a created watcher, or releases that of a refused or canceled one.
    pub fn on_response(&self, response: &pb::WatchResponse) {
        if !response.created && !response.canceled {
            return;
        }

        let Charges { creating, watchers, count, spans, .. } = &mut *self.0.lock();
        if !response.created {
            watchers.remove(&response.watch_id);
        } else if let Some(charge) = creating.pop_front()
            && !response.canceled
        {
            watchers.insert(response.watch_id, charge);
        }

        count.set(watchers.len());
        if let Some(spans) = spans {
            spans.on_response(response);
        }
    }

    /// Releases the charges for unread responses.
    pub fn on_outbox_empty(&self) {
        self.0.lock().unread = Vec::new();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_live_watchers_stay_charged_and_counted() {
        let owner = Owner::default();
        let ledger = WatchLedger::new(&owner, None);
        let create = pb::WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(Default::default())),
        };
        for _ in 0..3 {
            ledger.on_request(&create).unwrap();
        }

        for (watch_id, created, canceled) in
            [(0, true, false), (-1, true, true), (1, true, false), (0, false, true)]
        {
            ledger.on_response(&pb::WatchResponse {
                watch_id,
                created,
                canceled,
                ..Default::default()
            });
        }
        ledger.on_outbox_empty();

        let charges = ledger.0.lock();
        assert!(charges.watchers.keys().eq([&1]));
        assert!(charges.creating.is_empty() && charges.unread.is_empty());
        assert_eq!(owner.watchers().load(Ordering::Relaxed), 1);

        drop(charges);
        drop(ledger);
        assert_eq!(owner.watchers().load(Ordering::Relaxed), 0);
    }
}
