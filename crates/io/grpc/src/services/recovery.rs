//! The `oxetcdpb.Recovery` service.

use crate::member_api::{Caller, MemberApi, RecoveryApi};
use crate::services::Services;
use crate::status::status;
use api::pb::oxetcdpb as pb;
use api::{ClusterId, Identity, MemberId};
use member::repair::{Order, OrderKind, RecoveryRole};
use tonic::Status;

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
