//! The `oxetcdpb.Recovery` service.

use crate::member_api::{Caller, MemberApi};
use crate::services::{Services, status};
use api::pb::oxetcdpb as pb;
use api::{ClusterId, Identity, MemberId};
use futures_util::future::BoxFuture;
use member::repair::{Order, OrderKind, RecoveryRole};
use tonic::Status;

/// What the Recovery service needs from the member.
pub trait RecoveryApi: Sync {
    /// Checks that the user of `login`, or else `caller`, has the root role. Then gives the member
    /// `order` if there is one, and returns its assessment.
    fn recover(
        &self,
        caller: Caller,
        login: Option<pb::Login>,
        order: Option<Order>,
    ) -> BoxFuture<'_, Result<pb::Assessment, api::Error>>;
}

impl<M: MemberApi> Services<M> {
    fn recovery(&self) -> Result<&dyn RecoveryApi, Status> {
        self.member.recovery().ok_or(Status::unimplemented("unknown service oxetcdpb.Recovery"))
    }

    pub(crate) async fn assess(
        &self,
        caller: &Caller,
        request: pb::AssessRequest,
    ) -> Result<pb::Assessment, Status> {
        let assessment = self.recovery()?.recover(caller.clone(), request.login, None);
        assessment.await.map_err(|e| status(&e))
    }

    pub(crate) async fn recover(
        &self,
        caller: &Caller,
        request: pb::RecoverRequest,
    ) -> Result<pb::Assessment, Status> {
        let member = Identity {
            cluster_id: ClusterId(request.cluster_id),
            member_id: MemberId(request.member_id),
        };
        let kind = if request.resume {
            OrderKind::Resume
        } else if request.rejoin {
            OrderKind::Recover(RecoveryRole::Rejoin)
        } else {
            OrderKind::Recover(RecoveryRole::NewCluster)
        };
        let order = Order { member, kind };

        let assessment = self.recovery()?.recover(caller.clone(), request.login, Some(order));
        assessment.await.map_err(|e| status(&e))
    }
}
