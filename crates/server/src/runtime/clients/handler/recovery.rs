//! Gives the Recovery service access to the member.

use super::{Handler, login};
use crate::runtime::state::responder::Responder;
use api::Error;
use api::pb::oxetcdpb::{Assessment, Login};
use futures_util::future::BoxFuture;
use grpc::{Caller, MemberApi as _};
use member::audit::Category;
use member::repair::Order;
use member::{Input, Principal, Response};
use std::sync::mpsc::TrySendError;
use tokio::sync::oneshot;

impl grpc::RecoveryApi for Handler {
    fn recover(
        &self,
        caller: Caller,
        login: Option<Login>,
        order: Option<Order>,
    ) -> BoxFuture<'_, Result<Assessment, Error>> {
        Box::pin(async move {
            let principal = self.authenticate_without_quorum(&caller, login).await?;

            let category =
                if order.is_some() { Category::Administration } else { Category::Routine };
            let tracker = self.track_call(&caller, &principal, category);
            tracker.run(self.recover_as(&principal, order)).await
        })
    }
}

impl Handler {
    /// Identifies the caller by `login` if there is one, because getting a token needs a quorum.
    pub(super) async fn authenticate_without_quorum(
        &self,
        caller: &Caller,
        login: Option<Login>,
    ) -> Result<Principal, Error> {
        let Some(login) = login else { return Ok(self.authenticate(caller.clone()).await) };

        let tracker = self.track_login(caller, &login.name);
        let name = login.name.clone();

        let verified = tracker.run(login::verify_locally(self, login)).await;
        if matches!(verified, Err(Error::AuthFailed)) {
            self.shared.clients.record_login(caller.connection, caller.origin.as_deref(), name);
        }
        verified
    }

    async fn recover_as(
        &self,
        principal: &Principal,
        order: Option<Order>,
    ) -> Result<Assessment, Error> {
        self.require_admin(principal).await?;

        let (out, response) = oneshot::channel();
        let responder = Responder::callback(move |outcome| {
            let _ = out.send(outcome);
        });
        let sent = self.inbox.try_send(Input::Recovery { responder, order }.into());
        if matches!(sent, Err(TrySendError::Full(_))) {
            return Err(Error::RequestTooManyRequests);
        }

        // A member that accepts an order may stop before it has responded.
        match response.await.unwrap_or(Err(Error::Stopped))? {
            Response::Recovery(assessment) => Ok(*assessment),
            _ => Err(Error::Other("internal error: unexpected response to a recovery".into())),
        }
    }
}
