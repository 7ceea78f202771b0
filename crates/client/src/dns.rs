//! SRV and PTR lookups. Queries go directly to the name servers in `resolv.conf`, because the
//! system resolver only looks up addresses. `--discovery-srv` finds a cluster's client endpoints in
//! these records:
//!
//! ```text
//! _etcd-client-ssl[-NAME]._tcp.DOMAIN  SRV … port host   ─►  https endpoints
//! _etcd-client[-NAME]._tcp.DOMAIN      SRV … port host   ─►  http endpoints
//! ```
//!
//! Queries are small and run once at startup, so there is no cache. They use UDP and fall back to
//! TCP if the response is truncated.

use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE};
use std::fmt;
use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

const RESOLV_CONF: &str = "/etc/resolv.conf";
const HOSTS: &str = "/etc/hosts";
const PORT: u16 = 53;
/// Maximum number of name servers taken from `resolv.conf`. System resolvers have a similar limit.
const SERVERS_MAX: usize = 3;
/// Maximum number of search domains taken from `resolv.conf`.
const SUFFIXES_MAX: usize = 6;
/// Default time to wait for one name server's response. `resolv.conf` can set it to at most 30 s.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Default number of passes over all name servers. `resolv.conf` can set it to at most 5.
const ATTEMPTS: u32 = 2;
/// Maximum size of a UDP response, in bytes. Longer responses use TCP.
const DATAGRAM_MAX: usize = 4096;

/// An SRV or PTR record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// Host name, with or without the trailing dot.
    pub target: String,
    /// Port of the service, or 0 for a PTR record.
    pub port: u16,
    /// SRV priority. Lower values are preferred.
    pub priority: u16,
    /// Relative share of the load among records of equal priority. A weight of 0 gets almost none.
    pub weight: u16,
}

/// An endpoint discovered through an SRV record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SrvEndpoint {
    /// Endpoint URL. The scheme depends on the service name under which the record was found.
    pub url: String,
    /// The SRV record, with the trailing dot removed from its target.
    pub record: Record,
}

/// A blocking DNS stub resolver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resolver {
    /// Name servers, in query order.
    pub servers: Vec<SocketAddr>,
    /// Time to wait for a response from one server.
    pub timeout: Duration,
    /// Number of passes over all servers.
    pub attempts: u32,
    /// Search domains. For a name with fewer than `ndots` dots, they are tried before the bare
    /// name.
    pub search_domains: Vec<String>,
    /// Minimum number of dots for a name to be tried without a search domain first.
    pub ndots: usize,
}

/// Why a lookup failed. The messages match Go's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Error {
    /// The name does not exist, or has no record of the requested type.
    NoSuchHost {
        /// The name or address that was looked up.
        name: String,
        /// The name server that responded, or `None` if no query was sent.
        server: Option<SocketAddr>,
    },
    /// No name server returned a usable response. A later lookup may succeed.
    QueryFailed {
        /// The name or address that was looked up.
        name: String,
        /// The name server that was queried last.
        server: SocketAddr,
        /// Why that query failed.
        reason: String,
    },
    /// Both lookups of [`Resolver::client_endpoints`] failed. Holds the error of the TLS service,
    /// followed by that of the plaintext service.
    NoEndpoints(Box<[Error; 2]>),
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::NoSuchHost { name, server: None } => write!(f, "lookup {name}: no such host"),
            Error::NoSuchHost { name, server: Some(server) } => {
                write!(f, "lookup {name} on {server}: no such host")
            }
            Error::QueryFailed { name, server, reason } => {
                write!(f, "lookup {name} on {server}: {reason}")
            }
            Error::NoEndpoints(errors) => {
                let [tls, plaintext] = errors.as_ref();
                write!(f, "dns lookup errors: {tls} and {plaintext}")
            }
        }
    }
}

impl std::error::Error for Error {}

/// Why a query to one name server failed.
#[derive(Debug)]
enum QueryError {
    /// The name does not exist, so other servers need not be queried.
    NoSuchHost,
    /// This server failed, but another may succeed.
    Failed(String),
}

impl From<io::Error> for QueryError {
    fn from(e: io::Error) -> QueryError {
        match e.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => {
                QueryError::Failed("i/o timeout".into())
            }
            _ => QueryError::Failed(gocompat::format_os_error(&e)),
        }
    }
}

impl Resolver {
    /// Creates a resolver from `/etc/resolv.conf`. Uses the name server on localhost if none is
    /// configured.
    pub fn system() -> Resolver {
        Resolver::parse(&fs::read_to_string(RESOLV_CONF).unwrap_or_default())
    }

    fn parse(text: &str) -> Resolver {
        let mut resolver = Resolver {
            servers: Vec::new(),
            timeout: TIMEOUT,
            attempts: ATTEMPTS,
            search_domains: Vec::new(),
            ndots: 1,
        };

        for line in text.lines().filter(|line| !line.starts_with(['#', ';'])) {
            let mut words = line.split_whitespace();
            match words.next() {
                Some("nameserver") => {
                    if let Some(ip) = words.next().and_then(|ip| ip.parse::<IpAddr>().ok()) {
                        resolver.servers.push(SocketAddr::new(ip, PORT));
                    }
                }
                // The last `search` or `domain` line wins.
                Some("search" | "domain") => {
                    resolver.search_domains = words.map(str::to_owned).collect()
                }
                Some("options") => {
                    for option in words {
                        resolver.option(option);
                    }
                }
                _ => {}
            }
        }

        resolver.servers.truncate(SERVERS_MAX);
        resolver.search_domains.truncate(SUFFIXES_MAX);
        if resolver.servers.is_empty() {
            resolver.servers.push((Ipv4Addr::LOCALHOST, PORT).into());
        }

        resolver
    }

    fn option(&mut self, option: &str) {
        let Some((name, value)) = option.split_once(':') else { return };
        let Ok(value) = value.parse::<u32>() else { return };

        match name {
            "timeout" => self.timeout = Duration::from_secs(u64::from(value.clamp(1, 30))),
            "attempts" => self.attempts = value.clamp(1, 5),
            "ndots" => self.ndots = value.min(15) as usize,
            _ => {}
        }
    }

    /// Looks up the SRV records of `name`, sorted by priority.
    ///
    /// # Errors
    /// Fails if the name does not exist or no server responded.
    pub fn srv(&self, name: &str) -> Result<Vec<Record>, Error> {
        let mut failure = None;
        for candidate in self.candidates(name) {
            match self.query_servers(name, &candidate, TYPE::SRV) {
                Ok(records) => return Ok(records),
                // Prefer the error for the name as given over errors for its search domain
                // variants.
                Err(reason) if candidate.trim_end_matches('.') == name.trim_end_matches('.') => {
                    failure = Some(reason)
                }
                Err(reason) => {
                    failure.get_or_insert(reason);
                }
            }
        }

        Err(failure.unwrap_or_else(|| Error::NoSuchHost { name: name.to_owned(), server: None }))
    }

    /// Discovers a cluster's client endpoints in `domain`. `name` is a service suffix that
    /// distinguishes clusters in one domain, and may be empty.
    ///
    /// # Errors
    /// Returns [`Error::NoEndpoints`] if both the TLS and the plaintext lookup fail.
    pub fn client_endpoints(&self, domain: &str, name: &str) -> Result<Vec<SrvEndpoint>, Error> {
        let suffix = if name.is_empty() { String::new() } else { format!("-{name}") };

        let mut found = Vec::new();
        let mut failures = Vec::new();
        for (scheme, service) in [("https", "etcd-client-ssl"), ("http", "etcd-client")] {
            let to_endpoint = |mut record: Record| {
                record.target.truncate(record.target.trim_end_matches('.').len());
                // An SRV target is a host name, so it never needs IPv6 brackets.
                let url = format!("{scheme}://{}:{}", record.target, record.port);
                SrvEndpoint { url, record }
            };

            match self.srv(&format!("_{service}{suffix}._tcp.{domain}")) {
                Ok(records) => found.extend(records.into_iter().map(to_endpoint)),
                Err(reason) => failures.push(reason),
            }
        }

        match <[Error; 2]>::try_from(failures) {
            Ok(both) => Err(Error::NoEndpoints(Box::new(both))),
            Err(_) => Ok(found),
        }
    }

    /// Returns the host names of `address` from `/etc/hosts`, or else from its PTR records.
    ///
    /// # Errors
    /// Fails if there is no record or no server responded.
    pub fn reverse_lookup(&self, address: IpAddr) -> Result<Vec<String>, Error> {
        let hosts = fs::read_to_string(HOSTS).unwrap_or_default();
        let known = hosts_file_names(&hosts, address);
        if !known.is_empty() {
            return Ok(known);
        }

        let found = self.query_servers(&address.to_string(), &reverse(address), TYPE::PTR)?;
        Ok(found.into_iter().map(|record| record.target).collect())
    }

    /// Expands `name` with the search domains and returns the results in query order.
    fn candidates(&self, name: &str) -> Vec<String> {
        if name.ends_with('.') {
            return vec![name.to_owned()];
        }

        let mut names: Vec<String> =
            self.search_domains.iter().map(|suffix| format!("{name}.{suffix}")).collect();

        let dots = name.bytes().filter(|b| *b == b'.').count();
        let position = if dots >= self.ndots { 0 } else { names.len() };
        names.insert(position, name.to_owned());
        names
    }

    /// Queries the name servers for `candidate`. Errors report `name`, from which it was derived.
    fn query_servers(&self, name: &str, candidate: &str, kind: TYPE) -> Result<Vec<Record>, Error> {
        let name = name.to_owned();

        let mut last_failure = None;
        for _ in 0..self.attempts {
            for &server in &self.servers {
                match query_server(server, candidate, kind, self.timeout) {
                    Ok(records) => return Ok(records),
                    Err(QueryError::NoSuchHost) => {
                        return Err(Error::NoSuchHost { name, server: Some(server) });
                    }
                    Err(QueryError::Failed(reason)) => last_failure = Some((server, reason)),
                }
            }
        }

        match last_failure {
            Some((server, reason)) => Err(Error::QueryFailed { name, server, reason }),
            None => Err(Error::NoSuchHost { name, server: None }),
        }
    }
}

/// Returns the names of `address` in the contents of a hosts file.
fn hosts_file_names(hosts: &str, address: IpAddr) -> Vec<String> {
    let lines = hosts.lines().map(|line| line.split('#').next().unwrap_or_default());

    let mut found = Vec::new();
    for mut words in lines.map(str::split_whitespace) {
        let ip = words.next().and_then(|ip| ip.parse::<IpAddr>().ok());
        if ip == Some(address) {
            found.extend(words.map(str::to_owned));
        }
    }
    found
}

/// Returns the `.arpa` name for a reverse lookup of `address`.
fn reverse(address: IpAddr) -> String {
    match address {
        IpAddr::V4(v4) => {
            let [a, b, c, d] = v4.octets();
            format!("{d}.{c}.{b}.{a}.in-addr.arpa.")
        }
        IpAddr::V6(v6) => {
            let nibbles = v6
                .octets()
                .into_iter()
                .rev()
                .map(|byte| format!("{:x}.{:x}.", byte & 15, byte >> 4));
            format!("{}ip6.arpa.", nibbles.collect::<String>())
        }
    }
}

fn query_server(
    server: SocketAddr,
    name: &str,
    kind: TYPE,
    timeout: Duration,
) -> Result<Vec<Record>, QueryError> {
    let mut id = [0; 2];
    getrandom::fill(&mut id).map_err(|e| QueryError::Failed(e.to_string()))?;
    let id = u16::from_be_bytes(id);

    let question = encode_query(id, name, kind)?;
    let response = exchange_udp(server, &question, id, timeout)?;
    if let Some(records) = parse_records(&response, id)? {
        return Ok(records);
    }

    // The UDP response was truncated, so repeat the query over TCP.
    let response = exchange_tcp(server, &question, timeout)?;
    parse_records(&response, id)?.ok_or_else(|| QueryError::Failed("server misbehaving".into()))
}

fn encode_query(id: u16, name: &str, kind: TYPE) -> Result<Vec<u8>, QueryError> {
    let failed = |e: simple_dns::SimpleDnsError| QueryError::Failed(e.to_string());

    let mut packet = Packet::new_query(id);
    packet.set_flags(PacketFlag::RECURSION_DESIRED);
    let name = Name::new(name.trim_end_matches('.')).map_err(failed)?;
    packet.questions.push(Question::new(name, kind.into(), CLASS::IN.into(), false));

    packet.build_bytes_vec().map_err(failed)
}

/// Sends a query over UDP. Ignores datagrams that do not match the query, because they may be
/// spoofed.
fn exchange_udp(
    server: SocketAddr,
    question: &[u8],
    id: u16,
    timeout: Duration,
) -> Result<Vec<u8>, QueryError> {
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(server)?;
    socket.send(question)?;

    let deadline = Instant::now() + timeout;
    let mut buffer = vec![0; DATAGRAM_MAX];
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(QueryError::Failed("i/o timeout".into()));
        }

        socket.set_read_timeout(Some(left))?;
        let length = socket.recv(&mut buffer)?;
        if is_response_to(&buffer[..length], question, id) {
            buffer.truncate(length);
            return Ok(buffer);
        }
    }
}

fn exchange_tcp(
    server: SocketAddr,
    question: &[u8],
    timeout: Duration,
) -> Result<Vec<u8>, QueryError> {
    let mut stream = TcpStream::connect_timeout(&server, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;

    // Over TCP, each DNS message is preceded by its length in two bytes.
    let length = u16::try_from(question.len())
        .map_err(|_| QueryError::Failed("the name is too long for a DNS query".into()))?;
    stream.write_all(&[&length.to_be_bytes(), question].concat())?;

    let mut length = [0; 2];
    stream.read_exact(&mut length)?;
    let mut response = vec![0; usize::from(u16::from_be_bytes(length))];
    stream.read_exact(&mut response)?;
    Ok(response)
}

/// Returns the number of records in `bytes`, or `None` if it is not a response to `question`.
/// Exposes the parser of untrusted input for fuzzing.
pub fn count_records(bytes: &[u8], question: &[u8], id: u16) -> Option<usize> {
    if !is_response_to(bytes, question, id) {
        return None;
    }

    let records = parse_records(bytes, id).ok().flatten();
    Some(records.map_or(0, |records| records.len()))
}

/// Parses the contents of a `resolv.conf` and returns the number of name servers and search domains
/// in effect.
pub fn count_servers(text: &str) -> (usize, usize) {
    let resolver = Resolver::parse(text);
    (resolver.servers.len(), resolver.search_domains.len())
}

/// Returns whether `bytes` is a response with the given ID that echoes `question`.
fn is_response_to(bytes: &[u8], question: &[u8], id: u16) -> bool {
    let (Ok(response), Ok(query)) = (Packet::parse(bytes), Packet::parse(question)) else {
        return false;
    };

    let is_same = |(a, b): (&Question<'_>, &Question<'_>)| a.qname == b.qname && a.qtype == b.qtype;
    response.id() == id
        && response.has_flags(PacketFlag::RESPONSE)
        && response.questions.len() == 1
        && query.questions.iter().zip(&response.questions).all(is_same)
}

/// Parses the records of a response. Returns `None` if the response is truncated.
fn parse_records(bytes: &[u8], id: u16) -> Result<Option<Vec<Record>>, QueryError> {
    let misbehaving = || QueryError::Failed("server misbehaving".into());
    let packet = Packet::parse(bytes).map_err(|_| misbehaving())?;
    if packet.id() != id {
        return Err(misbehaving());
    }

    if packet.has_flags(PacketFlag::TRUNCATION) {
        return Ok(None);
    }
    match packet.rcode() {
        RCODE::NoError => {}
        RCODE::NameError => return Err(QueryError::NoSuchHost),
        _ => return Err(misbehaving()),
    }

    let mut found: Vec<Record> = Vec::new();
    for resource in &packet.answers {
        match &resource.rdata {
            RData::SRV(srv) => found.push(Record {
                target: srv.target.to_string(),
                port: srv.port,
                priority: srv.priority,
                weight: srv.weight,
            }),
            RData::PTR(ptr) => {
                found.push(Record { target: ptr.0.to_string(), port: 0, priority: 0, weight: 0 })
            }
            _ => {}
        }
    }

    found.sort_by_key(|record| record.priority);
    match found.is_empty() {
        true => Err(QueryError::NoSuchHost),
        false => Ok(Some(found)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use simple_dns::ResourceRecord;
    use simple_dns::rdata::SRV;
    use std::net::TcpListener;
    use std::thread;

    /// Maps a name to its SRV records, as (priority, port, target).
    type Zone = fn(&str) -> Vec<(u16, u16, &'static str)>;

    fn build_response(question: &[u8], zone: Zone, truncated: bool) -> Vec<u8> {
        let query = Packet::parse(question).unwrap();
        let name = query.questions[0].qname.clone();
        let mut reply = Packet::new_reply(query.id());
        let records = zone(&name.to_string());

        if records.is_empty() {
            *reply.rcode_mut() = RCODE::NameError;
        }

        if truncated {
            reply.set_flags(PacketFlag::TRUNCATION);
        } else {
            for (priority, port, target) in &records {
                let target = Name::new_unchecked(target);
                let srv = SRV { priority: *priority, weight: 0, port: *port, target };
                reply.answers.push(ResourceRecord::new(
                    name.clone(),
                    CLASS::IN,
                    1,
                    RData::SRV(srv),
                ));
            }
        }

        reply.questions = query.questions.clone();
        reply.build_bytes_vec_compressed().unwrap()
    }

    /// Starts a loopback name server that serves UDP and TCP on one port until the test process
    /// exits.
    fn server(zone: Zone, truncated: bool, noise: bool) -> Resolver {
        let (datagrams, streams) = loop {
            let datagrams = UdpSocket::bind("127.0.0.1:0").unwrap();
            if let Ok(streams) = TcpListener::bind(datagrams.local_addr().unwrap()) {
                break (datagrams, streams);
            }
        };
        let address = datagrams.local_addr().unwrap();

        thread::spawn(move || {
            let mut buffer = [0; 512];
            while let Ok((length, from)) = datagrams.recv_from(&mut buffer) {
                let reply = build_response(&buffer[..length], zone, truncated);
                if noise {
                    let mut forged = reply.clone();
                    forged[0] ^= 1;
                    datagrams.send_to(&forged, from).unwrap();
                    datagrams.send_to(b"noise", from).unwrap();
                }
                datagrams.send_to(&reply, from).unwrap();
            }
        });

        thread::spawn(move || {
            for stream in streams.incoming() {
                let mut stream = stream.unwrap();
                let mut length = [0; 2];
                stream.read_exact(&mut length).unwrap();
                let mut question = vec![0; usize::from(u16::from_be_bytes(length))];
                stream.read_exact(&mut question).unwrap();

                let reply = build_response(&question, zone, false);
                let length = u16::try_from(reply.len()).unwrap().to_be_bytes();
                stream.write_all(&[&length[..], &reply].concat()).unwrap();
            }
        });

        Resolver {
            servers: vec![address],
            timeout: Duration::from_secs(5),
            attempts: 1,
            search_domains: Vec::new(),
            ndots: 1,
        }
    }

    fn zone(name: &str) -> Vec<(u16, u16, &'static str)> {
        match name.to_ascii_lowercase().as_str() {
            "_etcd-server._tcp.x.org" => vec![(2, 2381, "b.x.org"), (1, 2380, "a.x.org")],
            _ => Vec::new(),
        }
    }

    fn expected() -> Vec<Record> {
        let record = |target: &str, port, priority| Record {
            target: target.into(),
            port,
            priority,
            weight: 0,
        };
        vec![record("a.x.org", 2380, 1), record("b.x.org", 2381, 2)]
    }

    #[test]
    fn records_are_sorted_by_priority() {
        assert_eq!(server(zone, false, false).srv("_etcd-server._tcp.x.org").unwrap(), expected());
        assert_eq!(server(zone, false, false).srv("_etcd-server._tcp.x.org.").unwrap(), expected());
    }

    #[test]
    fn truncated_response_falls_back_to_tcp() {
        assert_eq!(server(zone, true, false).srv("_etcd-server._tcp.x.org").unwrap(), expected());
    }

    #[test]
    fn unrelated_datagrams_are_ignored() {
        assert_eq!(server(zone, false, true).srv("_etcd-server._tcp.x.org").unwrap(), expected());
    }

    #[test]
    fn search_domains_are_appended() {
        let resolver = Resolver {
            search_domains: vec!["y.org".into(), "org".into()],
            ..server(zone, false, false)
        };

        assert_eq!(resolver.srv("_etcd-server._tcp.x").unwrap(), expected());
        assert_eq!(resolver.candidates("a.b"), ["a.b", "a.b.y.org", "a.b.org"]);
        assert_eq!(resolver.candidates("a"), ["a.y.org", "a.org", "a"]);
        assert_eq!(resolver.candidates("a."), ["a."]);
    }

    #[test]
    fn error_messages_match_go() {
        let resolver = server(zone, false, false);
        let server = resolver.servers[0];
        assert_eq!(
            resolver.srv("_x._tcp.x.org").unwrap_err().to_string(),
            format!("lookup _x._tcp.x.org on {server}: no such host")
        );
        assert_eq!(
            resolver.client_endpoints("y.org", "z").unwrap_err().to_string(),
            format!(
                "dns lookup errors: lookup _etcd-client-ssl-z._tcp.y.org on {server}: no such \
                 host and lookup _etcd-client-z._tcp.y.org on {server}: no such host"
            )
        );

        let silent_socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let silent = silent_socket.local_addr().unwrap();
        let timeout = Duration::from_millis(50);
        let resolver = Resolver { servers: vec![silent], timeout, ..resolver };
        assert_eq!(
            resolver.srv("x.org").unwrap_err().to_string(),
            format!("lookup x.org on {silent}: i/o timeout")
        );

        // After a timeout, the next server is queried. On a busy machine, it can time out too.
        let resolver = Resolver { servers: vec![silent, server], attempts: 1000, ..resolver };
        assert_eq!(resolver.srv("_etcd-server._tcp.x.org").unwrap(), expected());
    }

    #[test]
    fn addresses_are_looked_up_in_reverse() {
        let hosts =
            "127.0.0.1 localhost # here\n10.0.0.1\tm1.x.org m1\n10.0.0.1 other\n::1 localhost\n";
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();

        assert_eq!(hosts_file_names(hosts, ip("10.0.0.1")), ["m1.x.org", "m1", "other"]);
        assert_eq!(hosts_file_names(hosts, ip("10.0.0.2")), Vec::<String>::new());

        assert_eq!(reverse(ip("10.1.2.3")), "3.2.1.10.in-addr.arpa.");
        assert_eq!(
            reverse(ip("2001:db8::1")),
            format!("1.{}8.b.d.0.1.0.0.2.ip6.arpa.", "0.".repeat(23))
        );
    }

    #[test]
    fn parses_resolv_conf() {
        let text = "# nameserver 9.9.9.9\nnameserver 10.0.0.1\nnameserver nonsense\nnameserver \
                    ::1\nsearch a.org b.org\noptions ndots:2 timeout:0 attempts:9 \
                    rotate\nnameserver 10.0.0.2\nnameserver 10.0.0.3\n";
        let resolver = Resolver::parse(text);
        let server = |text: &str| text.parse::<SocketAddr>().unwrap();

        assert_eq!(
            resolver.servers,
            [server("10.0.0.1:53"), server("[::1]:53"), server("10.0.0.2:53")]
        );
        assert_eq!(
            (resolver.timeout, resolver.attempts, resolver.ndots),
            (Duration::from_secs(1), 5, 2)
        );
        assert_eq!(resolver.search_domains, ["a.org", "b.org"]);
        assert_eq!(Resolver::parse("").servers, [server("127.0.0.1:53")]);
    }
}
