//! Records transcripts of a server's responses and compares them.
//!
//! A script runs against each server separately and is recorded as (request, response) text pairs.
//! Values that may differ between two correct servers are normalized: cluster, member and
//! server-assigned lease IDs, addresses, raft terms and sizes. Revisions, KV hashes, ordering,
//! error codes and error texts are kept.

use std::fmt::{Debug, Display, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message;
use tonic::Status;

use crate::cluster::TestCluster;
use crate::paths::oxetcd_binary;
use crate::process::{Launch, Proxy, Server};
use crate::request;
use crate::temp::TempDir;
use crate::wire::{RPC_TIMEOUT, Stream, Wire};
use api::pb::etcdserverpb as pb;

/// Response fields whose values differ between correct servers. Transcripts record only whether
/// each is zero, so that they can be compared.
const VOLATILE_FIELDS: [&str; 5] =
    ["raft_term", "raft_index", "raft_applied_index", "db_size", "db_size_in_use"];
/// Maximum number of bytes printed for each response in a mismatch report.
const MAX_SHOWN_BYTES: usize = 3000;

/// A request and its response, as normalized text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub request: String,
    pub response: String,
}

/// A connection to one server that records a transcript of requests and responses.
#[derive(Debug)]
pub struct ScriptSession {
    pub wire: Wire,
    /// The server's `host:port`, for scripts that use HTTP directly.
    pub address: String,
    /// Server-specific strings and the placeholders that replace them, longest string first.
    aliases: Vec<(String, String)>,
    entries: Vec<Entry>,
}

impl ScriptSession {
    /// Connects to `server` and registers placeholders for its addresses, member ID and cluster ID.
    pub async fn open(server: &Server) -> ScriptSession {
        let wire = Wire::connect(&server.client_url()).await;
        let mut session = ScriptSession {
            wire,
            address: server.client_address(),
            aliases: Vec::new(),
            entries: Vec::new(),
        };
        session.alias(server.launch().client_url(), "CLIENT-URL");
        session.alias(server.launch().peer_url(), "PEER-URL");
        session.alias(server.client_address(), "CLIENT-ADDRESS");
        let status: Result<pb::StatusResponse, Status> =
            session.wire.unary("/etcdserverpb.Maintenance/Status", &pb::StatusRequest {}).await;
        if let Some(header) = status.ok().and_then(|status| status.header) {
            session.alias_id(header.member_id, "MEMBER");
            session.alias_id(header.cluster_id, "CLUSTER");
        }
        session
    }

    /// Waits until the server's storage version is that of its release. In Go etcd, that takes
    /// several seconds after startup.
    ///
    /// # Panics
    /// Panics on timeout.
    async fn wait_for_storage_version(&self) {
        let deadline = Instant::now() + RPC_TIMEOUT;
        loop {
            let status: Result<pb::StatusResponse, Status> =
                self.wire.unary(request::STATUS, &pb::StatusRequest {}).await;
            match status {
                Ok(status) if status.storage_version.get(..3) == status.version.get(..3) => return,
                other => assert!(
                    Instant::now() < deadline,
                    "storage version did not reach the release: {other:?}"
                ),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Replaces `id` with the placeholder `name` (plus `-HEX` for its hexadecimal form) in later
    /// transcript entries, because IDs differ between servers. IDs up to 2^32 are kept, because
    /// they could match unrelated numbers.
    pub fn alias_id(&mut self, id: u64, name: &str) {
        if id > 1 << 32 {
            self.alias(id.to_string(), name);
            self.alias(format!("{id:x}"), &format!("{name}-HEX"));
        }
    }

    /// Replaces lease ID `id` with the placeholder `name` in later transcript entries, because each
    /// server assigns different lease IDs.
    pub fn alias_lease(&mut self, id: i64, name: &str) {
        self.alias_id(id.cast_unsigned(), name);
    }

    /// Replaces `text` with `name` in later transcript entries.
    pub fn alias(&mut self, text: String, name: &str) {
        self.aliases.push((text, name.to_owned()));
        self.aliases.sort_by_key(|(text, _)| std::cmp::Reverse(text.len()));
    }

    /// Sends a unary request and records the response.
    pub async fn call<Q, A>(&mut self, path: &'static str, request: Q) -> Result<A, Status>
    where
        Q: Message + Debug,
        A: Message + Default + Debug,
    {
        self.call_ignoring(path, request, &[]).await
    }

    /// Sends a unary request and records the response, masking the nonzero values of
    /// `ignored_fields`.
    pub async fn call_ignoring<Q, A>(
        &mut self,
        path: &'static str,
        request: Q,
        ignored_fields: &[&str],
    ) -> Result<A, Status>
    where
        Q: Message + Debug,
        A: Message + Default + Debug,
    {
        let response = self.wire.unary(path, &request).await;
        self.record(format_args!("{path} {request:?}"), &response, ignored_fields);
        response
    }

    /// Calls a server-streaming RPC and records all messages and the final status.
    pub async fn call_streaming<Q, A>(&mut self, path: &'static str, request: Q) -> Vec<A>
    where
        Q: Message + Debug,
        A: Message + Default + Debug,
    {
        let (messages, end) = self.wire.collect(path, &request).await;
        let shown = end.as_ref().map_err(format_status);
        let response = format!("{messages:#?}\nend: {shown:?}");
        self.record_text(format!("{path} {request:?}"), response, &[]);
        messages
    }

    /// Opens a bidirectional stream and sends `first` on it.
    pub fn open_stream<Q: Message + Debug>(&mut self, path: &'static str, first: &Q) -> Stream {
        self.wire.stream(path, Bytes::from(first.encode_to_vec()), &[])
    }

    /// Records a response that the caller obtained itself, for example from a stream.
    pub fn record<A: Debug>(
        &mut self,
        request: impl Display,
        response: &Result<A, Status>,
        ignored_fields: &[&str],
    ) {
        let response = match response {
            Ok(response) => format!("{response:#?}"),
            Err(status) => format_status(status),
        };
        self.record_text(request.to_string(), response, ignored_fields);
    }

    /// Records a request and a response given as plain text.
    pub fn record_text(&mut self, request: String, response: String, ignored_fields: &[&str]) {
        let (request, response) =
            (self.normalize(request, ignored_fields), self.normalize(response, ignored_fields));
        self.entries.push(Entry { request, response });
    }

    /// Returns the recorded transcript.
    pub fn into_entries(self) -> Vec<Entry> {
        self.entries
    }

    fn normalize(&self, mut text: String, ignored_fields: &[&str]) -> String {
        for (from, to) in &self.aliases {
            text = text.replace(from, to);
        }
        // Collapse the double space in alarm descriptions, because Go's protobuf text format
        // deliberately varies between one and two spaces between fields.
        text = text.replace("  alarm:", " alarm:");
        for field in VOLATILE_FIELDS.iter().chain(ignored_fields) {
            text = mask_number(&text, field);
        }
        text
    }
}

/// Formats a gRPC error as its code and message, for the transcript.
pub fn format_status(status: &Status) -> String {
    format!("error {:?} ({}) {:?}", status.code(), status.code() as i32, status.message())
}

/// Replaces the number after `field: ` with `N`, unless it is 0.
fn mask_number(text: &str, field: &str) -> String {
    let prefix = format!(" {field}: ");
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find(&prefix) {
        let (before, after) = rest.split_at(at + prefix.len());
        out.push_str(before);
        let len = after.bytes().take_while(|byte| byte.is_ascii_digit() || *byte == b'-').count();
        let (number, after) = after.split_at(len);
        out.push_str(if number.is_empty() || number == "0" { number } else { "N" });
        rest = after;
    }
    out.push_str(rest);
    out
}

/// Returns a readable report of the differences between two transcripts, or an empty string if they
/// are equal.
pub fn differences(theirs: &[Entry], ours: &[Entry]) -> String {
    let mut out = String::new();
    let mut found = 0;
    for (number, (go, own)) in theirs.iter().zip(ours).enumerate() {
        if go.request != own.request {
            let _ = writeln!(
                out,
                "#{number}: requests diverge:\nGo etcd: {}\noxetcd: {}",
                go.request, own.request
            );
            found += 1;
            break;
        }
        if comparable_with_3_7(go) != comparable_with_3_7(own) {
            found += 1;
            let (go_shown, own_shown) = (truncate(&go.response), truncate(&own.response));
            let _ = writeln!(
                out,
                "#{number} {}\n--- Go etcd\n{go_shown}\n--- oxetcd\n{own_shown}\n",
                go.request
            );
        }
    }
    if found == 0 && theirs.len() != ours.len() {
        found += 1;
        let _ = writeln!(out, "Go etcd sent {} responses, oxetcd {}", theirs.len(), ours.len());
    }
    if found > 0 {
        let _ = writeln!(out, "{found} of {} responses differ", theirs.len());
    }
    out
}

/// Returns the response without the lease of a keys-only read, which Go etcd 3.7 leaves out (see
/// docs/reference/compatibility.md).
fn comparable_with_3_7(entry: &Entry) -> String {
    if entry.request.contains("keys_only: true") {
        mask_number(&entry.response, "lease").replace(" lease: N", " lease: 0")
    } else {
        entry.response.clone()
    }
}

fn truncate(text: &str) -> &str {
    let end = (0..=MAX_SHOWN_BYTES.min(text.len()))
        .rev()
        .find(|end| text.is_char_boundary(*end))
        .unwrap_or(0);
    &text[..end]
}

/// Starts `binary` on an empty data directory, waits for its final storage version, runs `script`
/// against it, and returns the transcript.
pub async fn run_script<F>(binary: &Path, label: &str, flags: &[&str], script: F) -> Vec<Entry>
where
    F: AsyncFnOnce(&mut ScriptSession),
{
    let dir = TempDir::new(label);
    let server = Launch::new(binary, &dir.join("data")).with_flags(flags).start();
    let mut session = ScriptSession::open(&server).await;
    session.wait_for_storage_version().await;
    script(&mut session).await;
    session.into_entries()
}

/// Like [`run_script`], but connects through a gRPC proxy that is started from the `proxy` binary
/// with `flags`. Transcript placeholders still refer to the member's IDs and addresses.
pub async fn run_script_via_proxy<F>(
    binary: &Path,
    proxy: &Path,
    label: &str,
    flags: &[&str],
    script: F,
) -> Vec<Entry>
where
    F: AsyncFnOnce(&mut ScriptSession),
{
    let dir = TempDir::new(label);
    let server = Launch::new(binary, &dir.join("data")).start();
    let session = ScriptSession::open(&server).await;
    start_proxy_and_run(session, proxy, &server.client_address(), flags, script).await
}

/// Server flag that lengthens the election timeout, so that a slow machine causes no leader change
/// that would alter the recorded responses. It also raises the minimum lease TTL, which etcd
/// derives from the election timeout.
pub const STABLE_LEADER_FLAG: &str = "--election-timeout=5000";

/// Like [`run_script_via_proxy`], but with an oxetcd proxy that spreads requests over three oxetcd
/// members.
pub async fn run_script_via_cluster_proxy<F>(label: &str, flags: &[&str], script: F) -> Vec<Entry>
where
    F: AsyncFnOnce(&mut ScriptSession),
{
    let dir = TempDir::for_cluster(label);
    let cluster = TestCluster::bootstrap(
        &vec![oxetcd_binary(); 3],
        &dir.join("members"),
        &[STABLE_LEADER_FLAG],
    );
    let mut session = ScriptSession::open(cluster.server(0)).await;
    for n in [1, 2] {
        session.alias_id(cluster.id(n).await, "MEMBER");
    }
    let endpoints: Vec<String> =
        cluster.running().into_iter().map(|n| cluster.server(n).client_address()).collect();
    start_proxy_and_run(session, &oxetcd_binary(), &endpoints.join(","), flags, script).await
}

async fn start_proxy_and_run<F>(
    mut session: ScriptSession,
    proxy: &Path,
    endpoints: &str,
    flags: &[&str],
    script: F,
) -> Vec<Entry>
where
    F: AsyncFnOnce(&mut ScriptSession),
{
    session.wait_for_storage_version().await;
    let endpoints = format!("--endpoints={endpoints}");
    // Without an advertised URL, the proxy returns the real member list instead of listing itself.
    let base_flags = [endpoints.as_str(), "--advertise-client-url="];
    let flags: Vec<&str> = base_flags.into_iter().chain(flags.iter().copied()).collect();
    let proxy = Proxy::start(proxy, "grpc-proxy", &flags, "started gRPC proxy");
    session.wire = Wire::connect(&proxy.url()).await;
    session.address = proxy.address().to_owned();
    script(&mut session).await;
    session.into_entries()
}

/// Defines tests that run a script against Go etcd 3.7 and oxetcd, both started with `flags`, and
/// assert that the responses are equal.
#[macro_export]
macro_rules! differential_tests {
    (flags: $flags:expr; $($name:ident => $talk:path,)*) => {$(
        #[tokio::test]
        async fn $name() {
            let Some(reference) = $crate::paths::Reference::find() else { return };
            let (label, flags) = (stringify!($name), $flags);
            let talk = async |side: &mut $crate::record::ScriptSession| $talk(side).await;
            let theirs = $crate::record::run_script(&reference.program("3.7", "etcd"), label, flags, talk).await;
            let ours = $crate::record::run_script(&$crate::paths::oxetcd_binary(), label, flags, talk).await;
            let text = $crate::record::differences(&theirs, &ours);
            assert!(text.is_empty(), "{text}");
            println!("{label}: {} responses match", ours.len());
        }
    )*};
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(request: &str, response: &str) -> Entry {
        Entry { request: request.to_owned(), response: response.to_owned() }
    }

    #[test]
    fn masks_only_nonzero_value_of_named_field() {
        assert_eq!(
            mask_number("{ raft_term: 12, revision: 3 }", "raft_term"),
            "{ raft_term: N, revision: 3 }"
        );
        assert_eq!(mask_number("{ raft_term: 0 }", "raft_term"), "{ raft_term: 0 }");
    }

    #[test]
    fn equal_transcripts_have_no_differences() {
        assert_eq!(differences(&[entry("a", "1")], &[entry("a", "1")]), "");
    }

    #[test]
    fn difference_shows_request_and_both_responses() {
        let text = differences(
            &[entry("ask", "one"), entry("b", "x")],
            &[entry("ask", "two"), entry("b", "x")],
        );
        assert!(text.contains("ask") && text.contains("one") && text.contains("two"), "{text}");
        assert!(text.contains("1 of 2 responses differ"), "{text}");
    }

    #[test]
    fn missing_response_is_a_difference() {
        assert!(
            differences(&[entry("a", "1")], &[]).contains("Go etcd sent 1 responses, oxetcd 0")
        );
    }
}
