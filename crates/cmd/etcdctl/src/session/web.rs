//! Fetches a member's `/metrics`, together with its clock and certificate.

use client::{Address, Config, TlsMode, http1};
use std::time::SystemTime;

/// Maximum response size, in bytes. A `/metrics` response is about 200 kB.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// A parsed HTTP response.
#[derive(Debug)]
pub struct HttpResponse {
    pub status: u16,
    /// The server's time from the `Date` header, with one-second resolution.
    pub date: Option<SystemTime>,
    pub body: String,
    /// The server's certificate.
    pub cert: Option<tls::CertSummary>,
}

/// Returns the TLS settings for `endpoint`, or `None` for plaintext. The scheme decides. Without a
/// scheme, TLS is used if it is configured.
pub fn tls_for_endpoint(config: &Config, endpoint: &str) -> Option<tls::Settings> {
    match (TlsMode::of(endpoint), &config.tls) {
        (TlsMode::Plain, _) | (TlsMode::Either, None) => None,
        (_, settings) => Some(settings.clone().unwrap_or_default()),
    }
}

/// Sends a GET request for `path`, over TLS if `tls_config` is given.
///
/// # Errors
/// Fails if the connection fails or the response is invalid.
pub async fn fetch(
    endpoint: &str,
    tls_config: Option<tls::Settings>,
    path: &str,
) -> Result<HttpResponse, String> {
    let tls_client = tls_config.map(http1::tls_client).transpose().map_err(|e| e.to_string())?;
    let address = Address::parse(endpoint);

    let mut response =
        http1::get(&address, tls_client.as_ref(), path).await.map_err(|e| e.to_string())?;
    let body = response.body(RESPONSE_BYTES_MAX).await.map_err(|e| e.to_string())?;

    Ok(HttpResponse {
        status: response.status.as_u16(),
        date: response.headers.get("date").and_then(|value| date(value.to_str().ok()?)),
        body: String::from_utf8_lossy(&body).into_owned(),
        cert: response.cert,
    })
}

/// Parses an HTTP date such as `Sun, 22 Nov 2026 22:14:17 GMT`.
fn date(text: &str) -> Option<SystemTime> {
    let parsed = jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(text).ok()?;
    SystemTime::try_from(parsed).ok()
}

#[cfg(test)]
mod tests {
    use super::date;
    use std::time::{Duration, SystemTime};

    #[test]
    fn http_dates_are_parsed() {
        let expected = SystemTime::UNIX_EPOCH + Duration::from_secs(1_795_385_657);
        assert_eq!(date("Sun, 22 Nov 2026 22:14:17 GMT"), Some(expected));
        assert_eq!(date("yesterday"), None);
    }
}
