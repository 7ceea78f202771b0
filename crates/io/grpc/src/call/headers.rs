//! Parses the request headers of a gRPC call, with grpc-go's error messages.

use crate::accounting::connection_info::ConnectionInfo;
use crate::member_api::Caller;
use crate::observation::spans::SpanOrigin;
use http::{HeaderMap, HeaderValue};
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;

/// Maximum length in bytes of a trace context header, which queued spans retain. W3C Trace Context
/// recommends propagating at least this much.
const TRACE_MAX: usize = 512;

pub(crate) const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");

/// The request headers that affect a gRPC call. If a header is repeated, the first value is used.
#[derive(Default)]
pub(crate) struct GrpcHeaders<'a> {
    pub content_type: Option<&'a HeaderValue>,
    pub encoding: Option<&'a HeaderValue>,
    pub timeout: Option<&'a HeaderValue>,
    pub version: Option<&'a HeaderValue>,
    leader: Option<&'a HeaderValue>,
    pub token: Option<&'a HeaderValue>,
    pub authorization: Option<&'a HeaderValue>,
    /// The `grpcgateway-accept` header, in which grpc-gateway forwards `Accept`.
    gateway: Option<&'a HeaderValue>,
    traceparent: Option<&'a HeaderValue>,
    tracestate: Option<&'a HeaderValue>,
    agent: Option<&'a HeaderValue>,
}

impl GrpcHeaders<'_> {
    /// Extracts the relevant headers in a single pass, which is faster than a lookup for each.
    pub fn parse(headers: &HeaderMap) -> GrpcHeaders<'_> {
        let mut fields = GrpcHeaders::default();
        for (name, value) in headers {
            let field = match name.as_str() {
                "content-type" => &mut fields.content_type,
                "grpc-encoding" => &mut fields.encoding,
                "grpc-timeout" => &mut fields.timeout,
                "client-api-version" => &mut fields.version,
                "hasleader" => &mut fields.leader,
                "token" => &mut fields.token,
                "authorization" => &mut fields.authorization,
                "grpcgateway-accept" => &mut fields.gateway,
                "traceparent" => &mut fields.traceparent,
                "tracestate" => &mut fields.tracestate,
                "user-agent" => &mut fields.agent,
                _ => continue,
            };
            field.get_or_insert(value);
        }

        fields
    }

    pub fn gzip(&self) -> bool {
        self.encoding.is_some_and(|v| v.as_bytes() == b"gzip")
    }

    /// Returns the trace context and server address for the call's span.
    pub fn origin(&self, conn: &ConnectionInfo) -> SpanOrigin<'_> {
        let short = |value: &&HeaderValue| value.len() <= TRACE_MAX;
        SpanOrigin {
            server: conn.local,
            traceparent: self.traceparent.filter(short).and_then(text),
            tracestate: self.tracestate.filter(short).and_then(text),
        }
    }

    /// Returns the user name from the client certificate. Calls from a gateway have none, because
    /// the certificate is the gateway's own.
    pub fn common_name(&self, conn: &ConnectionInfo) -> Option<Arc<String>> {
        if self.gateway.is_some() { None } else { conn.common_name.clone() }
    }

    pub fn is_diagnosis(&self) -> bool {
        self.agent.is_some_and(|v| v.as_bytes().starts_with(oxetcd_net::DIAGNOSIS_AGENT.as_bytes()))
    }

    pub fn requires_leader(&self) -> bool {
        self.leader.is_some_and(|v| v.as_bytes() == b"true")
    }

    pub fn caller(&self) -> Caller {
        // A value that is not ASCII text becomes the empty token, which is invalid.
        let token = self
            .token
            .or(self.authorization)
            .map(|v| bare_token(text(v).unwrap_or_default()).into());
        Caller { token, ..Caller::default() }
    }
}

/// Returns the token without its optional `Bearer ` prefix.
pub fn bare_token(text: &str) -> &str {
    text.strip_prefix("Bearer ").unwrap_or(text)
}

pub(crate) fn text(value: &HeaderValue) -> Option<&str> {
    value.to_str().ok()
}

/// Validates a request's content type, which must be `application/grpc`, optionally followed by `+`
/// or `;` and a subtype. Returns the response's content type, normalized as in grpc-go, or
/// grpc-go's error.
pub(crate) fn grpc_content_type(value: Option<&HeaderValue>) -> Result<HeaderValue, Status> {
    if value.is_some_and(|v| v.as_bytes() == GRPC.as_bytes()) {
        return Ok(GRPC);
    }

    let given = value.and_then(text).unwrap_or("");
    let lower = given.to_ascii_lowercase();
    let suffix = lower.strip_prefix("application/grpc");
    let normalized = match suffix.map(|suffix| suffix.split_at_checked(1)) {
        // Nothing follows `application/grpc`.
        Some(None) => Some(GRPC),
        Some(Some(("+" | ";", subtype))) => {
            HeaderValue::from_str(&format!("application/grpc+{subtype}")).ok()
        }
        _ => None,
    };

    normalized.ok_or_else(|| {
        Status::invalid_argument(format!("invalid gRPC request content-type {given:?}"))
    })
}

/// Parses a `grpc-timeout` header, which consists of up to eight digits and a unit.
///
/// # Errors
/// Returns grpc-go's error message if the value is malformed.
pub fn parse_grpc_timeout(value: Option<&HeaderValue>) -> Result<Option<Duration>, String> {
    let Some(value) = value else { return Ok(None) };
    let text = String::from_utf8_lossy(value.as_bytes());
    if text.len() < 2 {
        return Err(format!("transport: timeout string is too short: {text:?}"));
    }
    if text.len() > 9 {
        return Err(format!("transport: timeout string is too long: {text:?}"));
    }

    let unknown = || format!("transport: timeout unit is not recognized: {text:?}");
    let (digits, unit) = text.split_at_checked(text.len() - 1).ok_or_else(unknown)?;
    let unit = match unit {
        "H" => Duration::from_secs(3600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return Err(unknown()),
    };

    // Rust's parser accepts a leading plus sign, but Go's does not.
    match digits.parse::<u32>() {
        Ok(count) if !digits.starts_with('+') => Ok(Some(unit * count)),
        _ => Err(format!("strconv.ParseUint: parsing {digits:?}: invalid syntax")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_have_at_most_eight_digits_and_a_unit() {
        let parse = |text: &'static str| {
            parse_grpc_timeout(Some(&HeaderValue::from_bytes(text.as_bytes()).unwrap()))
        };

        assert_eq!(parse("5S"), Ok(Some(Duration::from_secs(5))));
        assert_eq!(parse("1500m"), Ok(Some(Duration::from_millis(1500))));
        assert_eq!(parse("99999999H"), Ok(Some(Duration::from_secs(99_999_999 * 3600))));
        assert_eq!(parse_grpc_timeout(None), Ok(None));

        for bad in ["", "S", "5x", "123456789S", "+5S", "-5S", "1 S", "\u{e9}"] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn content_type_is_normalized_like_grpc_go() {
        let normalized =
            |text: &str| grpc_content_type(Some(&HeaderValue::from_str(text).unwrap()));

        for (given, expected) in [
            ("application/grpc", "application/grpc"),
            ("Application/gRPC", "application/grpc"),
            ("application/grpc+Proto", "application/grpc+proto"),
            ("application/grpc;proto", "application/grpc+proto"),
        ] {
            assert_eq!(normalized(given).unwrap(), expected);
        }

        for bad in ["", "application/grpcs", "text/plain"] {
            let text = format!("invalid gRPC request content-type {bad:?}");
            assert_eq!(normalized(bad).unwrap_err().message(), text);
        }
    }

    #[test]
    fn gateway_certificate_does_not_identify_a_user() {
        let common_name = Some(Arc::new("etcd".to_owned()));
        let conn = ConnectionInfo { common_name, ..ConnectionInfo::default() };
        let mut headers = HeaderMap::new();
        assert_eq!(GrpcHeaders::parse(&headers).common_name(&conn).unwrap().as_str(), "etcd");

        headers.insert("grpcgateway-accept", HeaderValue::from_static("*/*"));
        assert_eq!(GrpcHeaders::parse(&headers).common_name(&conn), None);
    }

    #[test]
    fn oversized_trace_headers_are_ignored() {
        let mut headers = HeaderMap::new();
        headers.insert("traceparent", HeaderValue::from_static("00-1-2-01"));
        headers.insert("tracestate", HeaderValue::from_str(&"a=b,".repeat(1000)).unwrap());

        let fields = GrpcHeaders::parse(&headers);
        let origin = fields.origin(&ConnectionInfo::default());
        assert_eq!((origin.traceparent, origin.tracestate), (Some("00-1-2-01"), None));
    }

    #[test]
    fn first_value_of_repeated_header_is_used() {
        let mut headers = HeaderMap::new();
        for (name, value) in [("token", "one"), ("token", "two"), ("authorization", "Bearer three")]
        {
            headers.append(name, HeaderValue::from_static(value));
        }

        assert_eq!(GrpcHeaders::parse(&headers).caller().token.as_deref(), Some("one"));
        headers.remove("token");
        assert_eq!(GrpcHeaders::parse(&headers).caller().token.as_deref(), Some("three"));
    }
}
