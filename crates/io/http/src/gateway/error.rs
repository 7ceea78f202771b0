//! Maps gRPC errors to HTTP responses, following grpc-gateway's `HTTPStatusFromCode` and
//! `google.rpc.Status`.

use crate::util::{JSON, build_response};
use grpc::handler::Body;
use http::header::WWW_AUTHENTICATE;
use http::{HeaderValue, Response, StatusCode};
use serde_json::json;
use tonic::{Code, Status};

/// nginx's non-standard HTTP status code, which grpc-gateway uses for canceled calls.
const CLIENT_CLOSED_REQUEST: u16 = 499;

pub(crate) fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::Cancelled => {
            StatusCode::from_u16(CLIENT_CLOSED_REQUEST).unwrap_or(StatusCode::BAD_REQUEST)
        }
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
    }
}

/// Formats a status as `{"code":N,"message":"..."}`, omitting an empty message.
fn status_json(err: &Status) -> serde_json::Value {
    match err.message() {
        "" => json!({"code": err.code() as i32}),
        message => json!({"code": err.code() as i32, "message": message}),
    }
}

/// Builds the HTTP response for a failed call.
pub(crate) fn error_response(err: &Status) -> Response<Body> {
    let mut response = build_response(http_status(err.code()), JSON, status_json(err).to_string());
    if err.code() == Code::Unauthenticated
        && let Ok(message) = HeaderValue::from_str(err.message())
    {
        response.headers_mut().insert(WWW_AUTHENTICATE, message);
    }
    response
}

/// Builds grpc-gateway's response to a request that matches no route. `code` is the gRPC equivalent
/// of `status`.
pub(crate) fn no_route(status: StatusCode, code: Code, message: &str) -> Response<Body> {
    build_response(status, JSON, status_json(&Status::new(code, message)).to_string())
}

/// Builds the HTTP response for a stream that failed before its first message.
pub(crate) fn stream_error_response(err: &Status) -> Response<Body> {
    build_response(http_status(err.code()), JSON, error_line(err))
}

/// Formats the last line of a failed stream, `{"error":{...}}`.
pub(crate) fn error_line(err: &Status) -> String {
    let json = json!({"error": status_json(err)}).to_string();
    let escaped = super::json::escape_html(json.into_bytes());
    // Escaping preserves valid UTF-8, so the conversion is lossless.
    String::from_utf8_lossy(&escaped).into_owned() + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_have_code_and_message_and_no_details() {
        assert_eq!(
            error_line(&Status::out_of_range("a < b")),
            "{\"error\":{\"code\":11,\"message\":\"a \\u003c b\"}}\n"
        );
        assert_eq!(status_json(&Status::unknown("")).to_string(), r#"{"code":2}"#);
        assert_eq!(http_status(Code::Cancelled).as_u16(), 499);

        let response = error_response(&Status::unauthenticated("etcdserver: invalid auth token"));
        assert_eq!(response.status(), 401);
        assert_eq!(response.headers()["www-authenticate"], "etcdserver: invalid auth token");
    }
}
