//! Gives the Recovery service access to the member.

use super::{Handler, login};
use crate::runtime::responder::Responder;
use api::Error;
use api::pb::oxetcdpb::{Assessment, Login};
use futures_util::future::BoxFuture;
use grpc::{Caller, MemberApi as _, UsageApi as _};
use member::repair::Order;
use member::{Input, Response};
use tokio::sync::oneshot;

impl grpc::RecoveryApi for Handler {
    fn recover(
        &self,
        caller: Caller,
        login: Option<Login>,
        order: Option<Order>,
    ) -> BoxFuture<'_, Result<Assessment, Error>> {
        Box::pin(async move {
            let principal = match login {
                Some(login) => login::verify_locally(self, login).await?,
                None => self.authenticate(caller).await,
            };
            self.check_admin(principal).await?;

            // A full inbox drops the responder, which closes `response`.
            let (out, response) = oneshot::channel();
            let responder = Responder::callback(move |outcome| {
                let _ = out.send(outcome);
            });
            let _ = self.inbox.try_send(Input::Recovery { responder, order }.into());

            match response.await.unwrap_or(Err(Error::RequestTooManyRequests))? {
                Response::Recovery(assessment) => Ok(*assessment),
                _ => Err(Error::Other("internal error: unexpected response to a recovery".into())),
            }
        })
    }
}
