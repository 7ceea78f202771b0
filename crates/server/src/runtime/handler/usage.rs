//! Gives the Usage service access to the member.

use super::{AuthOutcome, Handler};
use api::Error;
use api::pb::etcdserverpb::ResponseHeader;
use api::pb::oxetcdpb::{LaggingWatcher, SizeResponse};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use grpc::{Caller, UsageRecorder};
use member::Principal;
use std::sync::Arc;

impl grpc::UsageApi for Handler {
    fn recorder(&self) -> &Arc<UsageRecorder> {
        &self.shared.usage
    }

    fn user(&self, caller: &Caller) -> Option<String> {
        let user = match self.shared.auth.try_authenticate(caller, &self.shared.applied.load()) {
            AuthOutcome::Resolved(Principal::Client(client)) => {
                client.user.as_ref().ok().map(|user| user.name.clone())
            }
            _ => None,
        };
        user.or_else(|| caller.common_name.as_deref().map(str::to_owned))
    }

    fn check_admin(&self, principal: Principal) -> BoxFuture<'_, Result<ResponseHeader, Error>> {
        Box::pin(async move {
            // After a restart, the member may not have applied the entry that enabled auth yet.
            if !self.shared.status.catch_up().await {
                return Err(Error::Timeout);
            }
            let applied = self.shared.applied.load();
            applied.auth().check_admin(&principal.claim(applied.auth())?)?;
            Ok(applied.header())
        })
    }

    fn lagging_watchers(&self) -> BoxFuture<'_, Result<Vec<LaggingWatcher>, Error>> {
        Box::pin(self.streams.lagging())
    }

    fn prefix_sizes(&self, prefix: Bytes) -> BoxFuture<'_, Result<SizeResponse, Error>> {
        let shared = self.shared.clone();
        Box::pin(self.readers.scan(move |yield_hook| {
            let applied = shared.applied.load_full();
            let sizes = applied.prefix_sizes(&prefix, yield_hook);
            applied.drop_throttled(yield_hook);
            Ok(sizes)
        }))
    }
}
