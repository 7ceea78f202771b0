//! Blocking HTTP requests for `etcd-dump-metrics`. HTTPS trusts the system's CAs.

use client::{Address, http1};
use std::time::Duration;

/// Maximum size of a response in bytes. The metrics of the largest clusters are far smaller.
const RESPONSE_MAX: usize = 64 << 20;
/// Timeout of a request, including connecting.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The scheme, host and port of a server.
pub struct Origin {
    is_tls: bool,
    host: String,
    port: u16,
}

impl std::fmt::Display for Origin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let scheme = if self.is_tls { "https" } else { "http" };
        write!(f, "{scheme}://{}", gocompat::join_host_port(&self.host, self.port))
    }
}

/// Returns the origin of `url`.
///
/// # Errors
/// Returns an error unless `url` is a valid HTTP or HTTPS URL.
pub fn origin(url: &str) -> Result<Origin, String> {
    let invalid = || format!("{url} is not a valid http:// or https:// URL");
    let url = gocompat::Url::parse(url).map_err(|_| invalid())?;

    let (is_tls, default_port) = match url.scheme.as_str() {
        "http" => (false, 80),
        "https" => (true, 443),
        _ => return Err(invalid()),
    };

    let (host, port) = url.host_and_port();
    let port = if port.is_empty() { default_port } else { port.parse().map_err(|_| invalid())? };
    Ok(Origin { is_tls, host: host.to_owned(), port })
}

/// Sends a request and passes its response to `read`, all within [`TIMEOUT`].
fn send<T>(
    origin: &Origin,
    method: &str,
    path: &str,
    body: &str,
    read: impl AsyncFnOnce(http1::Response) -> Result<T, String>,
) -> Result<T, String> {
    let address = Address::Tcp(gocompat::join_host_port(&origin.host, origin.port));
    let request = async {
        let tls_config = origin.is_tls.then(client::Tls::default);
        let tls_client =
            tls_config.map(http1::tls_client).transpose().map_err(|e| e.to_string())?;

        let response = http1::send(&address, tls_client.as_ref(), method, path, body)
            .await
            .map_err(|e| e.to_string())?;
        read(response).await
    };
    let timed = async { tokio::time::timeout(TIMEOUT, request).await.map_err(|e| e.to_string())? };

    let outcome = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime.block_on(timed),
        Err(e) => Err(e.to_string()),
    };
    outcome.map_err(|e| format!("{method} {origin}{path}: {e}"))
}

/// Sends a request and returns the body of the response.
///
/// # Errors
/// Returns an error if the connection fails or the status is not 200.
pub fn fetch(origin: &Origin, method: &str, path: &str, body: &str) -> Result<String, String> {
    send(origin, method, path, body, async |mut response| {
        let bytes = response.body(RESPONSE_MAX).await.map_err(|e| e.to_string())?;
        let text = String::from_utf8_lossy(&bytes).into_owned();

        match response.status.as_u16() {
            200 => Ok(text),
            _ => Err(format!("HTTP/1.1 {}: {}", response.status, text.trim())),
        }
    })
}

/// Sends a POST to a streaming gateway endpoint, such as `/v3/watch`, and disconnects as soon as
/// the response begins. This makes the server create the metrics of that RPC.
///
/// # Errors
/// Returns an error if the connection fails.
pub fn touch_stream(origin: &Origin, path: &str, body: &str) -> Result<(), String> {
    send(origin, "POST", path, body, async |_| Ok(()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origins_default_to_the_port_of_their_scheme() {
        assert_eq!(origin("http://a:1/metrics").unwrap().to_string(), "http://a:1");
        assert_eq!(origin("http://[::1]").unwrap().to_string(), "http://[::1]:80");
        assert_eq!(origin("https://a").unwrap().to_string(), "https://a:443");
        assert!(origin("a:1").is_err());
    }
}
