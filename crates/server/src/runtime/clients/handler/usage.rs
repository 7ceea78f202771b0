//! Gives the Usage service access to the member.

use super::Handler;
use crate::runtime::clients::inspection;
use api::pb::etcdserverpb::ResponseHeader;
use api::pb::oxetcdpb::{
    ActivityResponse, InspectRequest, Inspection, LimitsResponse, SizeRequest, SizeResponse,
};
use api::{Error, MemberId};
use futures_util::future::BoxFuture;
use grpc::{Caller, ClientRegistry, MemberApi as _, UsageRecorder};
use member::Principal;
use member::audit::Category;
use std::sync::Arc;

impl Handler {
    /// Checks that `principal` has the root role, and returns the header for the response.
    pub(super) async fn require_admin(
        &self,
        principal: &Principal,
    ) -> Result<ResponseHeader, Error> {
        // After a restart, the member may not have applied the entry that enabled auth yet.
        if !self.shared.status.catch_up().await {
            return Err(Error::Timeout);
        }

        let applied = self.shared.applied.load();
        let auth_info = principal.auth_info(applied.auth())?;
        applied.auth().check_admin(&auth_info)?;
        Ok(applied.header())
    }
}

impl grpc::UsageApi for Handler {
    fn recorder(&self) -> &Arc<UsageRecorder> {
        &self.shared.usage
    }

    fn clients(&self) -> &Arc<ClientRegistry> {
        &self.shared.clients
    }

    fn user(&self, token: &str) -> Option<String> {
        self.shared.auth.user_name(token, &self.shared.applied.load())
    }

    fn check_admin(&self, caller: Caller) -> BoxFuture<'_, Result<ResponseHeader, Error>> {
        Box::pin(async move {
            let principal = self.authenticate(caller.clone()).await;
            let tracker = self.track_call(&caller, &principal, Category::Routine);
            tracker.run(self.require_admin(&principal)).await
        })
    }

    fn limits(&self) -> BoxFuture<'_, Result<LimitsResponse, Error>> {
        let Some(limits) = self.shared.tracking.tenant_limits.clone() else {
            return Box::pin(std::future::ready(Ok(LimitsResponse::default())));
        };

        let applied = self.shared.applied.clone();
        let is_hidden = self.shared.status.is_hidden();
        Box::pin(self.readers.scan(move |yield_hook| {
            let mut report = limits.report(&applied, yield_hook);
            if is_hidden {
                report.usages.clear();
            }
            Ok(report)
        }))
    }

    fn activity(&self) -> BoxFuture<'_, Result<ActivityResponse, Error>> {
        Box::pin(async {
            let version = env!("CARGO_PKG_VERSION").into();
            let report = self.shared.usage.report();

            // All other lists name keys.
            if self.shared.status.is_hidden() {
                let ActivityResponse { window_ms, clients, .. } = report;
                return Ok(ActivityResponse { version, window_ms, clients, ..Default::default() });
            }

            let lagging_watchers = self.streams.lagging().await?;
            Ok(ActivityResponse { version, lagging_watchers, ..report })
        })
    }

    fn inspect(
        &self,
        caller: Caller,
        request: InspectRequest,
    ) -> BoxFuture<'_, Result<Inspection, Error>> {
        Box::pin(async move {
            let principal = self.authenticate_without_quorum(&caller, request.login).await?;
            let tracker = self.track_call(&caller, &principal, Category::Routine);
            tracker.run(self.require_admin(&principal)).await?;

            let id = MemberId(request.member_id);
            if id == MemberId::NONE || id == self.identity.member_id {
                return Ok(inspection::of_self(self, request.with_details).await);
            }

            let mut inspection = inspection::of_peer(&self.shared, id).await?;
            if let Some(details) = &mut inspection.details
                && self.shared.status.is_hidden()
            {
                details.activity = None;
                details.limits = None;
            }
            Ok(inspection)
        })
    }

    fn prefix_sizes(&self, request: SizeRequest) -> BoxFuture<'_, Result<SizeResponse, Error>> {
        if self.shared.status.is_hidden() {
            return Box::pin(std::future::ready(Err(Error::NoLeader)));
        }

        let shared = self.shared.clone();
        Box::pin(self.readers.scan(move |yield_hook| {
            let applied = shared.applied.load_full();
            let sizes = applied.prefix_sizes(&request, yield_hook);
            applied.drop_throttled(yield_hook);
            Ok(sizes)
        }))
    }
}
