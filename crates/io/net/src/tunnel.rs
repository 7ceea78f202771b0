//! Tunnels through HTTP and SOCKS5 proxies. [`gocompat::Proxies`] decides whether to use one.
//!
//! hyper-util's connectors would fail where Go connects. Its `Tunnel` discards the bytes that
//! arrive with the proxy's response, such as a gRPC server's first frame. Given a password, its
//! `SocksV5` refuses a proxy that needs none.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use gocompat::Url;
use std::io;
use std::net::IpAddr;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// Maximum size of the header of a proxy's response, in bytes.
const HEADER_BYTES_MAX: usize = 64 << 10;

// The SOCKS5 version, authentication methods, command and address types (RFC 1928).
const VERSION: u8 = 5;
const NO_AUTH: u8 = 0;
const PASSWORD: u8 = 2;
const CONNECT: u8 = 1;
const IPV4: u8 = 1;
const NAME: u8 = 3;
const IPV6: u8 = 4;
/// The version of the SOCKS5 password exchange (RFC 1929).
const PASSWORD_VERSION: u8 = 1;
/// The status of a successful SOCKS5 reply.
const SUCCEEDED: u8 = 0;
/// The value of a reserved SOCKS5 field.
const RESERVED: u8 = 0;

/// Returns the value of the `Proxy-Authorization` header, if the proxy URL has a user.
pub fn proxy_authorization(proxy: &Url) -> Option<String> {
    let (name, password) = proxy.user.as_ref()?;
    let credentials = [name, &b":"[..], password.as_deref().unwrap_or_default()].concat();
    Some(format!("Basic {}", STANDARD.encode(credentials)))
}

/// Asks the HTTP proxy at the other end of `stream` for a tunnel to `authority` (`host:port`; RFC
/// 9110, 9.3.6).
///
/// # Errors
/// The connection failed, or the proxy's status was not 200.
pub async fn http_connect<S>(stream: &mut S, proxy: &Url, authority: &str) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let target = gocompat::escape_host(authority);
    let authorization =
        proxy_authorization(proxy).map(|value| format!("Proxy-Authorization: {value}\r\n"));
    let request = format!(
        "CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{}\r\n",
        authorization.unwrap_or_default()
    );

    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;

    // Read one byte at a time, because the bytes after the header belong to the tunneled protocol.
    let mut header = Vec::new();
    while !header.ends_with(b"\n\r\n") && !header.ends_with(b"\n\n") {
        if header.len() == HEADER_BYTES_MAX {
            return Err(io::Error::other("the response to CONNECT is too long"));
        }
        let byte = stream.read_u8().await?;
        header.push(byte);
    }

    let header = String::from_utf8_lossy(&header);
    let status = header.lines().next().unwrap_or_default();
    match status.split(' ').collect::<Vec<_>>()[..] {
        [version, "200", ..] if version.starts_with("HTTP/") => Ok(()),
        _ => Err(io::Error::other(format!("CONNECT was refused with {}", gocompat::quote(status)))),
    }
}

/// Asks the SOCKS5 proxy at the other end of `stream` for a tunnel (RFC 1928; RFC 1929 for
/// passwords). The proxy resolves host names.
///
/// # Errors
/// The connection failed, the proxy refused, or a name or password is longer than 255 bytes.
pub async fn socks5_connect<S>(stream: &mut S, proxy: &Url, host: &str, port: u16) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    socks5_authenticate(stream, proxy).await?;
    socks5_request_tunnel(stream, host, port).await
}

/// Negotiates the authentication method, and logs in if the proxy asks for it.
async fn socks5_authenticate<S>(stream: &mut S, proxy: &Url) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    // The list of methods starts with their number.
    let methods: &[u8] = if proxy.user.is_some() {
        &[VERSION, 2, NO_AUTH, PASSWORD]
    } else {
        &[VERSION, 1, NO_AUTH]
    };

    match (exchange(stream, methods).await?, &proxy.user) {
        ([VERSION, NO_AUTH], _) => {}
        ([VERSION, PASSWORD], Some((name, password))) => {
            let name = with_length(name)?;
            let password = with_length(password.as_deref().unwrap_or_default())?;
            let login = [vec![PASSWORD_VERSION], name, password].concat();

            let [_, status] = exchange(stream, &login).await?;
            if status != SUCCEEDED {
                return Err(io::Error::other("username/password authentication failed"));
            }
        }
        _ => return Err(io::Error::other("no acceptable authentication methods")),
    }
    Ok(())
}

/// Requests a tunnel to `host` and `port`, and reads the proxy's whole reply.
async fn socks5_request_tunnel<S>(stream: &mut S, host: &str, port: u16) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let address = match host.parse() {
        Ok(IpAddr::V4(ip)) => [&[IPV4], &ip.octets()[..]].concat(),
        Ok(IpAddr::V6(ip)) => [&[IPV6], &ip.octets()[..]].concat(),
        Err(_) => [vec![NAME], with_length(host.as_bytes())?].concat(),
    };
    let request = [&[VERSION, CONNECT, RESERVED], &address[..], &port.to_be_bytes()].concat();

    let bound_address_bytes = match exchange(stream, &request).await? {
        [VERSION, SUCCEEDED, _, IPV4] => 4,
        [VERSION, SUCCEEDED, _, IPV6] => 16,
        [VERSION, SUCCEEDED, _, NAME] => usize::from(stream.read_u8().await?),
        [_, code, ..] => {
            return Err(io::Error::other(format!("CONNECT was refused with SOCKS5 reply {code}")));
        }
    };

    // Skip the bound address and port, because the tunneled bytes follow them.
    let mut bound = vec![0; bound_address_bytes + size_of::<u16>()];
    stream.read_exact(&mut bound).await?;
    Ok(())
}

/// Prefixes a SOCKS5 name or password with its one-byte length.
fn with_length(bytes: &[u8]) -> io::Result<Vec<u8>> {
    match u8::try_from(bytes.len()) {
        Ok(length) => Ok([&[length], bytes].concat()),
        Err(_) => Err(io::Error::other("SOCKS5 limits names and passwords to 255 bytes")),
    }
}

async fn exchange<S, const N: usize>(stream: &mut S, request: &[u8]) -> io::Result<[u8; N]>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    stream.write_all(request).await?;

    let mut response = [0; N];
    stream.read_exact(&mut response).await?;
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{DuplexStream, duplex};

    /// Returns both ends of a connection on which the proxy has already sent `response`.
    async fn proxy_responding(response: &[u8]) -> (DuplexStream, DuplexStream) {
        let (client, mut proxy) = duplex(1024);
        proxy.write_all(response).await.unwrap();
        (client, proxy)
    }

    async fn sent(client: DuplexStream, mut proxy: DuplexStream) -> Vec<u8> {
        drop(client);
        let mut bytes = Vec::new();
        proxy.read_to_end(&mut bytes).await.unwrap();
        bytes
    }

    #[tokio::test]
    async fn http_connect_sends_credentials_and_leaves_tunneled_bytes_unread() {
        let url = Url::parse("http://u:p%40@proxy:1").unwrap();
        let (mut client, proxy) = proxy_responding(b"HTTP/1.1 200 OK\r\nVia: x\r\n\r\n!").await;
        http_connect(&mut client, &url, "a:2").await.unwrap();
        assert_eq!(client.read_u8().await.unwrap(), b'!');
        let request =
            b"CONNECT a:2 HTTP/1.1\r\nHost: a:2\r\nProxy-Authorization: Basic dTpwQA==\r\n\r\n";
        assert_eq!(sent(client, proxy).await, request);

        let (mut client, _proxy) = proxy_responding(b"HTTP/1.1 403 Forbidden\r\n\r\n").await;
        let refused = http_connect(&mut client, &url, "a:2").await.unwrap_err();
        assert_eq!(refused.to_string(), "CONNECT was refused with \"HTTP/1.1 403 Forbidden\"");
    }

    #[tokio::test]
    async fn socks5_logs_in_and_passes_the_name_to_the_proxy() {
        let url = Url::parse("socks5://u:p@proxy").unwrap();
        let (mut client, proxy) =
            proxy_responding(b"\x05\x02\x01\x00\x05\x00\x00\x01\0\0\0\0\0\0!").await;
        socks5_connect(&mut client, &url, "a", 258).await.unwrap();
        assert_eq!(client.read_u8().await.unwrap(), b'!');
        assert_eq!(
            sent(client, proxy).await,
            b"\x05\x02\x00\x02\x01\x01u\x01p\x05\x01\x00\x03\x01a\x01\x02"
        );

        let (mut client, _proxy) = proxy_responding(b"\x05\x00\x05\x02\x00\x01").await;
        assert!(socks5_connect(&mut client, &url, "10.0.0.1", 1).await.is_err());
    }

    #[tokio::test]
    async fn socks5_proxy_need_not_ask_for_the_password() {
        let url = Url::parse("socks5://u:p@proxy").unwrap();
        let (mut client, proxy) = proxy_responding(b"\x05\x00\x05\x00\x00\x01\0\0\0\0\0\0").await;

        socks5_connect(&mut client, &url, "a", 258).await.unwrap();
        assert_eq!(sent(client, proxy).await, b"\x05\x02\x00\x02\x05\x01\x00\x03\x01a\x01\x02");
    }
}
