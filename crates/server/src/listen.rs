//! TCP listeners with the same socket options and address handling as Go's `net.Listen`.

use rustix::net::sockopt;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;
use tokio::net::{TcpListener, TcpSocket};

/// Maximum number of connections that the kernel queues before they are accepted.
pub const BACKLOG: u32 = 4096;
/// Idle time before the first TCP keepalive probe, as in Go etcd.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
/// Interval between TCP keepalive probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// Binds a socket without listening, so connection attempts are still refused. Any wildcard
/// address, including `0.0.0.0`, binds both IPv4 and IPv6 if the kernel supports IPv6 (Go's
/// `favoriteAddrFamily`).
///
/// # Errors
/// Returns the OS error from creating, configuring or binding the socket.
pub fn bind(mut address: SocketAddr, reuse_port: bool) -> io::Result<TcpSocket> {
    let (socket, ip) = new_socket(address.ip())?;

    // Go always sets `SO_REUSEADDR`, regardless of `--socket-reuse-address`, so that a restart need
    // not wait for `TIME_WAIT`.
    socket.set_reuseaddr(true)?;
    if reuse_port {
        socket.set_reuseport(true)?;
    }

    // Accepted connections inherit the keepalive options.
    sockopt::set_socket_keepalive(&socket, true)?;
    sockopt::set_tcp_keepidle(&socket, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(&socket, KEEPALIVE_INTERVAL)?;

    // `set_ip` preserves the zone of an IPv6 address.
    address.set_ip(ip);
    socket.bind(address)?;
    Ok(socket)
}

/// Creates a socket of the right address family for `ip`, and returns it with the IP to bind.
fn new_socket(ip: IpAddr) -> io::Result<(TcpSocket, IpAddr)> {
    match TcpSocket::new_v6() {
        // A wildcard address serves both families on one IPv6 socket.
        Ok(socket) if ip.is_unspecified() => {
            sockopt::set_ipv6_v6only(&socket, false)?;
            Ok((socket, IpAddr::V6(Ipv6Addr::UNSPECIFIED)))
        }
        // Without IPv6, a wildcard address serves only IPv4.
        Err(_) if ip.is_unspecified() => {
            Ok((TcpSocket::new_v4()?, IpAddr::V4(Ipv4Addr::UNSPECIFIED)))
        }
        ipv6_socket if ip.is_ipv6() => Ok((ipv6_socket?, ip)),
        _ => Ok((TcpSocket::new_v4()?, ip)),
    }
}

/// Listens on one address of `host`, preferring IPv4. An empty host means all interfaces.
///
/// # Errors
/// Fails if the host cannot be resolved or the address cannot be bound.
pub async fn listen(host: &str, port: u16) -> io::Result<TcpListener> {
    let host = if host.is_empty() { "::" } else { gocompat::resolvable(host) };
    let found: Vec<SocketAddr> = tokio::net::lookup_host((host, port)).await?.collect();
    let address = found.iter().find(|address| address.is_ipv4()).or(found.first());
    let address = address.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "no such host"))?;

    bind(*address, false)?.listen(BACKLOG)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpStream;

    #[tokio::test]
    async fn accepted_connections_inherit_keepalive() {
        let listener = listen("127.0.0.1", 0).await.unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (accepted, _) = listener.accept().await.unwrap();

        assert!(sockopt::socket_keepalive(&accepted).unwrap());
        assert_eq!(sockopt::tcp_keepidle(&accepted).unwrap(), KEEPALIVE_IDLE);
        assert_eq!(sockopt::tcp_keepintvl(&accepted).unwrap(), KEEPALIVE_INTERVAL);
    }

    #[tokio::test]
    async fn wildcard_listener_is_dual_stack() {
        for host in ["0.0.0.0", "::", ""] {
            let listener = listen(host, 0).await.unwrap();
            let port = listener.local_addr().unwrap().port();
            assert!(TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_ok(), "{host}");
            // Some machines have no IPv6.
            if std::net::TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).is_ok() {
                assert!(TcpStream::connect((Ipv6Addr::LOCALHOST, port)).is_ok(), "{host}");
            }
        }
    }
}
