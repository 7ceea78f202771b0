//! Reserves the memory of a request before the core thread gets it. Every client request passes
//! here, whether it came by gRPC, as JSON, or from the Lock and Election services.

use super::Handler;
use crate::runtime::observation::member_metrics::report_limit;
use crate::runtime::state::responder::Responder;
use member::Responder as _;
use member::memory::cost;
use member::{Principal, Request};
use std::cell::Cell;
use std::sync::Arc;
use store::{CancelCheck, Cost};

/// Number of keys that a network thread visits to estimate a request, in about 0.1 ms. A reader
/// estimates larger ones.
const INLINE_KEYS_MAX: usize = 4096;

impl Handler {
    pub(super) fn reserve_and_submit(
        &self,
        mut responder: Responder,
        principal: Principal,
        request: Request,
    ) {
        if let Ok(cost) = self.estimate_inline(&principal, &request)
            && responder.try_reserve(cost.memory()).is_ok()
        {
            return self.submit(responder, principal, request, cost);
        }

        let handler = self.clone();
        tokio::spawn(async move {
            // A write must not be proposed long after its client has given up.
            let reserving = handler.reserve(&mut responder, &principal, &request);
            match tokio::time::timeout(handler.shared.limits.timeout, reserving).await {
                Ok(Ok(cost)) => handler.submit(responder, principal, request, cost),
                Ok(Err(error)) => responder.respond(Err(error)),
                Err(_) => {
                    metrics::Limit::MemoryRefusal.report();
                    responder.respond(Err(api::Error::RequestTooManyRequests));
                }
            }
        });
    }

    /// Waits for the request's memory. It estimates again afterward, because the keys may change.
    async fn reserve(
        &self,
        responder: &mut Responder,
        principal: &Principal,
        request: &Request,
    ) -> Result<Cost, api::Error> {
        const CANCELED: api::Error = api::Error::Canceled;

        loop {
            let mut cost = self.estimate_inline(principal, request);
            if cost == Err(CANCELED) {
                let estimate = self.estimate_on_reader(responder.flow(), principal, request);
                cost = responder.unless_abandoned(estimate).await.ok_or(CANCELED)?;
            }
            let cost = cost.inspect_err(report_limit)?;

            let Err(memory) = responder.try_reserve(cost.memory()) else { return Ok(cost) };
            responder.unless_abandoned(memory.wait(cost.memory())).await.ok_or(CANCELED)??;
        }
    }

    /// Fails with `Canceled` if the request has too many keys for this thread.
    fn estimate_inline(
        &self,
        principal: &Principal,
        request: &Request,
    ) -> Result<Cost, api::Error> {
        let keys = Cell::new(0);
        self.estimate(principal, request, &|_| keys.replace(keys.get() + 1) < INLINE_KEYS_MAX)
    }

    async fn estimate_on_reader(
        &self,
        flow: member::fair::Flow,
        principal: &Principal,
        request: &Request,
    ) -> Result<Cost, api::Error> {
        // The job has a weak reference, so that a canceled call frees its request and ends the job.
        let input = Arc::new((self.clone(), principal.clone(), request.clone()));
        let weak_input = Arc::downgrade(&input);

        let estimate = self.readers.range_step(flow, move |yield_hook| {
            let input = weak_input.upgrade().ok_or(api::Error::Canceled)?;
            let (handler, principal, request) = &*input;
            handler.estimate(principal, request, &|bytes| {
                yield_hook(bytes);
                Arc::strong_count(&input) > 1
            })
        });
        estimate.await
    }

    fn estimate(
        &self,
        principal: &Principal,
        request: &Request,
        keep_going: CancelCheck<'_>,
    ) -> Result<Cost, api::Error> {
        let applied = self.shared.applied.load();
        cost::of_call(principal, request, &applied, self.shared.limits.max_txn_ops, keep_going)
    }
}
