//! The gRPC health service. As in Go etcd, only the overall status (service `""`) is registered.

use crate::member_api::{Caller, MemberApi};
use crate::messages::response_body::{Body, StreamEncoder, StreamOptions};
use crate::services::Services;
use api::pb::grpc_health_v1 as pb;
use pb::health_check_response::ServingStatus;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::WatchStream;
use tonic::Status;

fn health_response(serving: bool) -> pb::HealthCheckResponse {
    let status = if serving { ServingStatus::Serving } else { ServingStatus::NotServing };
    pb::HealthCheckResponse { status: status as i32 }
}

impl<M: MemberApi> Services<M> {
    pub async fn check(
        &self,
        _: &Caller,
        request: pb::HealthCheckRequest,
    ) -> Result<pb::HealthCheckResponse, Status> {
        match request.service.as_str() {
            "" => Ok(health_response(*self.member.serving().borrow())),
            _ => Err(Status::not_found("unknown service")),
        }
    }

    pub async fn list(
        &self,
        _: &Caller,
        _: pb::HealthListRequest,
    ) -> Result<pb::HealthListResponse, Status> {
        let overall = health_response(*self.member.serving().borrow());
        let statuses = [(String::new(), overall)].into();
        Ok(pb::HealthListResponse { statuses })
    }

    pub fn watch_health(
        &self,
        _: Caller,
        request: pb::HealthCheckRequest,
        options: StreamOptions,
    ) -> Body {
        if request.service.is_empty() {
            let states = WatchStream::new(self.member.serving());
            let responses = states.map(|serving| Ok(health_response(serving)));
            return StreamEncoder::body(responses, options);
        }

        let unknown = pb::HealthCheckResponse { status: ServingStatus::ServiceUnknown as i32 };
        let responses = tokio_stream::once(Ok(unknown)).chain(tokio_stream::pending());
        StreamEncoder::body(responses, options)
    }
}
