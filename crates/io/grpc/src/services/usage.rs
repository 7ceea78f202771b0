//! The `oxetcdpb.Usage` service.

use crate::member_api::{Caller, MemberApi, UsageApi};
use crate::services::Services;
use crate::status::status;
use api::pb::oxetcdpb as pb;
use tonic::Status;

impl<M: MemberApi> Services<M> {
    fn usage(&self) -> Result<&dyn UsageApi, Status> {
        self.member.usage().ok_or(Status::unimplemented("unknown service oxetcdpb.Usage"))
    }

    async fn usage_for(
        &self,
        caller: &Caller,
    ) -> Result<(&dyn UsageApi, api::pb::etcdserverpb::ResponseHeader), Status> {
        let usage = self.usage()?;
        let header = usage.check_admin(caller.clone()).await.map_err(|e| status(&e))?;
        Ok((usage, header))
    }

    pub(crate) async fn activity(
        &self,
        caller: &Caller,
        _: pb::ActivityRequest,
    ) -> Result<pb::ActivityResponse, Status> {
        let (usage, header) = self.usage_for(caller).await?;
        let response = usage.activity().await.map_err(|e| status(&e))?;
        Ok(pb::ActivityResponse { header: Some(header), ..response })
    }

    pub(crate) async fn inspect(
        &self,
        caller: &Caller,
        request: pb::InspectRequest,
    ) -> Result<pb::Inspection, Status> {
        self.usage()?.inspect(caller.clone(), request).await.map_err(|e| status(&e))
    }

    pub(crate) async fn limits(
        &self,
        caller: &Caller,
        _: pb::LimitsRequest,
    ) -> Result<pb::LimitsResponse, Status> {
        let (usage, header) = self.usage_for(caller).await?;
        let response = usage.limits().await.map_err(|e| status(&e))?;
        Ok(pb::LimitsResponse { header: Some(header), ..response })
    }

    pub(crate) async fn size(
        &self,
        caller: &Caller,
        request: pb::SizeRequest,
    ) -> Result<pb::SizeResponse, Status> {
        let (usage, _) = self.usage_for(caller).await?;
        usage.prefix_sizes(request).await.map_err(|e| status(&e))
    }
}
