//! The gRPC statuses that several stages of a call return.

use member::Response;
use tonic::Status;

/// Converts an etcd error to a gRPC status.
pub(crate) fn status(e: &api::Error) -> Status {
    Status::new(tonic::Code::from_i32(e.code() as i32), e.message())
}

/// Returns the status for a response whose type does not match its request, which indicates a bug.
pub(crate) fn unexpected(response: &Response) -> Status {
    Status::internal(format!("unexpected response type from the member: {response:?}"))
}

/// Returns the status of a stream whose producing task was aborted, as it is when its thread stops.
/// The code is Unavailable, so that the client tries another endpoint.
pub fn aborted_status() -> Status {
    status(&api::Error::Stopped)
}
