//! Fetches a member's `/metrics`, together with its clock and certificate.

use super::metrics::Metrics;
use client::{Address, Config, TlsMode, http1};
use std::time::{Duration, SystemTime};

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

/// Returns whether connections to `endpoint` use TLS. The scheme decides. Without a scheme, TLS is
/// used if it is configured.
pub fn uses_tls(config: &Config, endpoint: &str) -> bool {
    match TlsMode::of(endpoint) {
        TlsMode::Plain => false,
        TlsMode::Tls => true,
        TlsMode::Either => config.tls.is_some(),
    }
}

/// Returns the metrics of the member at `endpoint`, if they arrive within `timeout`.
pub async fn metrics(config: &Config, endpoint: &str, timeout: Duration) -> Option<Metrics> {
    let page = tokio::time::timeout(timeout, fetch(config, endpoint, "/metrics")).await.ok()?;
    Some(Metrics::parse(&page.ok()?.body))
}

/// Sends a GET request for `path`.
///
/// # Errors
/// Fails if the connection fails or the response is invalid.
pub async fn fetch(config: &Config, endpoint: &str, path: &str) -> Result<HttpResponse, String> {
    let tls_config = uses_tls(config, endpoint).then(|| config.tls.clone().unwrap_or_default());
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
