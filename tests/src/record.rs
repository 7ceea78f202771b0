//! Records transcripts of a server's responses and compares them.
//!
//! A script runs against each server separately and is recorded as (request, response) text pairs. Values that may differ between two correct servers are normalized: cluster, member and server-assigned lease IDs, addresses, raft terms and sizes. Revisions, KV hashes, ordering, error codes and error texts are kept.

use std::fmt::{Debug, Display, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message;
use tonic::Status;

use crate::ask;
use crate::cluster::Seats;
use crate::places::our_etcd;
use crate::process::{Launch, Proxy, Server};
use crate::temp::TempDir;
use crate::wire::{PATIENCE, Stream, Wire};
use api::pb::etcdserverpb as pb;

/// Response fields for which transcripts record only whether the value is zero.
const VOLATILE: [&str; 5] = ["raft_term", "raft_index", "raft_applied_index", "db_size", "db_size_in_use"];
/// Maximum number of bytes printed for each response in a mismatch report.
const SHOWN: usize = 3000;

/// A request and its response, as normalized text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub request: String,
    pub answer: String,
}

/// A connection to one server that records a transcript of requests and responses.
#[derive(Debug)]
pub struct Side {
    pub wire: Wire,
    /// The server's `host:port`, for scripts that use HTTP directly.
    pub address: String,
    /// Server-specific strings and the placeholders that replace them, longest string first.
    names: Vec<(String, String)>,
    entries: Vec<Entry>,
}

impl Side {
    /// Connects to `server` and registers placeholders for its addresses, member ID and cluster ID.
    pub async fn open(server: &Server) -> Side {
        let wire = Wire::connect(&server.client_url()).await;
        let mut side = Side { wire, address: server.client_address(), names: Vec::new(), entries: Vec::new() };
        side.call_it(server.launch().client_url(), "CLIENT-URL");
        side.call_it(server.launch().peer_url(), "PEER-URL");
        side.call_it(server.client_address(), "CLIENT-ADDRESS");
        let status: Result<pb::StatusResponse, Status> =
            side.wire.unary("/etcdserverpb.Maintenance/Status", &pb::StatusRequest {}).await;
        if let Some(header) = status.ok().and_then(|status| status.header) {
            side.name_id(header.member_id, "MEMBER");
            side.name_id(header.cluster_id, "CLUSTER");
        }
        side
    }

    /// Waits until the server reports storage version 3.7.0. Go etcd does so only several seconds after startup.
    ///
    /// # Panics
    /// Panics on timeout.
    async fn until_versions_settle(&self) {
        let end = Instant::now() + PATIENCE;
        loop {
            let status: Result<pb::StatusResponse, Status> = self.wire.unary(ask::STATUS, &pb::StatusRequest {}).await;
            match status {
                Ok(status) if status.storage_version == "3.7.0" => return,
                other => assert!(Instant::now() < end, "storage version did not reach 3.7.0: {other:?}"),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Replaces the decimal and hexadecimal forms of `id` with `name` in later transcript entries. IDs up to 2^32 are not replaced.
    pub fn name_id(&mut self, id: u64, name: &str) {
        if id > 1 << 32 {
            self.call_it(id.to_string(), name);
            self.call_it(format!("{id:x}"), &format!("{name}-HEX"));
        }
    }

    /// Like [`ScriptSession::alias_id`], but for a lease ID.
    pub fn name_lease(&mut self, id: i64, name: &str) {
        self.name_id(id.cast_unsigned(), name);
    }

    /// Replaces `text` with `name` in later transcript entries.
    pub fn call_it(&mut self, text: String, name: &str) {
        self.names.push((text, name.to_owned()));
        self.names.sort_by_key(|(text, _)| std::cmp::Reverse(text.len()));
    }

    /// Sends a unary request and records the response.
    pub async fn ask<Q, A>(&mut self, path: &'static str, request: Q) -> Result<A, Status>
    where
        Q: Message + Debug,
        A: Message + Default + Debug,
    {
        self.ask_but(path, request, &[]).await
    }

    /// Sends a unary request and records the response, masking the nonzero values of `ignored_fields`.
    pub async fn ask_but<Q, A>(&mut self, path: &'static str, request: Q, but: &[&str]) -> Result<A, Status>
    where
        Q: Message + Debug,
        A: Message + Default + Debug,
    {
        let answer = self.wire.unary(path, &request).await;
        self.note(format_args!("{path} {request:?}"), &answer, but);
        answer
    }

    /// Calls a server-streaming RPC and records all messages and the final status.
    pub async fn ask_all<Q, A>(&mut self, path: &'static str, request: Q) -> Vec<A>
    where
        Q: Message + Debug,
        A: Message + Default + Debug,
    {
        let (messages, end) = self.wire.collect(path, &request).await;
        let shown = end.as_ref().map_err(brief);
        let answer = format!("{messages:#?}\nend: {shown:?}");
        self.write(format!("{path} {request:?}"), answer, &[]);
        messages
    }

    /// Opens a bidirectional stream and sends `first` on it.
    pub fn open_stream<Q: Message + Debug>(&mut self, path: &'static str, first: &Q) -> Stream {
        self.wire.stream(path, Bytes::from(first.encode_to_vec()), &[])
    }

    /// Records a response that the caller obtained itself, for example from a stream.
    pub fn note<A: Debug>(&mut self, request: impl Display, answer: &Result<A, Status>, but: &[&str]) {
        let answer = match answer {
            Ok(answer) => format!("{answer:#?}"),
            Err(status) => brief(status),
        };
        self.write(request.to_string(), answer, but);
    }

    /// Records a request and a response given as plain text.
    pub fn write(&mut self, request: String, answer: String, but: &[&str]) {
        let (request, answer) = (self.normal(request, but), self.normal(answer, but));
        self.entries.push(Entry { request, answer });
    }

    /// Returns the recorded transcript.
    pub fn into_entries(self) -> Vec<Entry> {
        self.entries
    }

    fn normal(&self, mut text: String, but: &[&str]) -> String {
        for (from, to) in &self.names {
            text = text.replace(from, to);
        }
        // Go's protobuf text format deliberately varies between one and two spaces.
        text = text.replace("  alarm:", " alarm:");
        for field in VOLATILE.iter().chain(but) {
            text = without_number(&text, field);
        }
        text
    }
}

/// Formats a gRPC error as its code and message, for the transcript.
pub fn brief(status: &Status) -> String {
    format!("error {:?} ({}) {:?}", status.code(), status.code() as i32, status.message())
}

/// Replaces the number after `field: ` with `N`, unless it is 0.
fn without_number(text: &str, field: &str) -> String {
    let mark = format!(" {field}: ");
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find(&mark) {
        let (before, after) = rest.split_at(at + mark.len());
        out.push_str(before);
        let len = after.bytes().take_while(|byte| byte.is_ascii_digit() || *byte == b'-').count();
        let (number, after) = after.split_at(len);
        out.push_str(if number.is_empty() || number == "0" { number } else { "N" });
        rest = after;
    }
    out.push_str(rest);
    out
}

/// Returns a readable report of the differences between two transcripts, or an empty string if they are equal.
pub fn differences(theirs: &[Entry], ours: &[Entry]) -> String {
    let mut out = String::new();
    let mut found = 0;
    for (number, (go, own)) in theirs.iter().zip(ours).enumerate() {
        if go.request != own.request {
            let _ =
                writeln!(out, "#{number}: requests diverge:\nGo etcd: {}\noxetcd: {}", go.request, own.request);
            found += 1;
            break;
        }
        if go.answer != own.answer {
            found += 1;
            let (go_shown, own_shown) = (cut(&go.answer), cut(&own.answer));
            let _ = writeln!(out, "#{number} {}\n--- Go etcd\n{go_shown}\n--- oxetcd\n{own_shown}\n", go.request);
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

fn cut(text: &str) -> &str {
    let end = (0..=SHOWN.min(text.len())).rev().find(|end| text.is_char_boundary(*end)).unwrap_or(0);
    &text[..end]
}

/// Starts `binary` on an empty data directory, waits for its final storage version, runs `script` against it, and returns the transcript.
pub async fn hold<F>(binary: &Path, label: &str, flags: &[&str], talk: F) -> Vec<Entry>
where
    F: AsyncFnOnce(&mut Side),
{
    let folder = TempDir::new(label);
    let server = Launch::new(binary, &folder.join("data")).with_flags(flags).start();
    let mut side = Side::open(&server).await;
    side.until_versions_settle().await;
    talk(&mut side).await;
    side.into_entries()
}

/// Like [`run_script`], but connects through a gRPC proxy that is started from the `proxy` binary with `flags`. Transcript placeholders still refer to the member's IDs and addresses.
pub async fn hold_through_proxy<F>(binary: &Path, proxy: &Path, label: &str, flags: &[&str], talk: F) -> Vec<Entry>
where
    F: AsyncFnOnce(&mut Side),
{
    let folder = TempDir::new(label);
    let server = Launch::new(binary, &folder.join("data")).start();
    let side = Side::open(&server).await;
    talk_through_proxy(side, proxy, &server.client_address(), flags, talk).await
}

/// Flag that keeps the leader stable on a slow machine, because a leader change would alter the responses. It also raises the minimum lease TTL.
pub const STEADY: &str = "--election-timeout=5000";

/// Like [`run_script_via_proxy`], but with an oxetcd proxy that spreads requests over three oxetcd members.
pub async fn hold_before_three<F>(label: &str, flags: &[&str], talk: F) -> Vec<Entry>
where
    F: AsyncFnOnce(&mut Side),
{
    let folder = TempDir::for_cluster(label);
    let seats = Seats::found(&vec![our_etcd(); 3], &folder.join("members"), &[STEADY]);
    let mut side = Side::open(seats.server(0)).await;
    for n in [1, 2] {
        side.name_id(seats.id(n).await, "MEMBER");
    }
    let endpoints: Vec<String> = seats.running().into_iter().map(|n| seats.server(n).client_address()).collect();
    talk_through_proxy(side, &our_etcd(), &endpoints.join(","), flags, talk).await
}

async fn talk_through_proxy<F>(mut side: Side, proxy: &Path, endpoints: &str, flags: &[&str], talk: F) -> Vec<Entry>
where
    F: AsyncFnOnce(&mut Side),
{
    side.until_versions_settle().await;
    let endpoints = format!("--endpoints={endpoints}");
    // Without an advertised URL, the proxy returns the real member list instead of listing itself.
    let own = [endpoints.as_str(), "--advertise-client-url="];
    let flags: Vec<&str> = own.into_iter().chain(flags.iter().copied()).collect();
    let proxy = Proxy::start(proxy, "grpc-proxy", &flags, "started gRPC proxy");
    side.wire = Wire::connect(&proxy.url()).await;
    side.address = proxy.address().to_owned();
    talk(&mut side).await;
    side.into_entries()
}

/// Defines tests that run a script against Go etcd 3.7 and oxetcd, both started with `flags`, and assert that the responses are equal.
#[macro_export]
macro_rules! conversations {
    (flags: $flags:expr; $($name:ident => $talk:path,)*) => {$(
        #[tokio::test]
        async fn $name() {
            let Some(reference) = $crate::places::Reference::find() else { return };
            let (label, flags) = (stringify!($name), $flags);
            let talk = async |side: &mut $crate::record::Side| $talk(side).await;
            let theirs = $crate::record::hold(&reference.program("3.7", "etcd"), label, flags, talk).await;
            let ours = $crate::record::hold(&$crate::places::our_etcd(), label, flags, talk).await;
            let text = $crate::record::differences(&theirs, &ours);
            assert!(text.is_empty(), "{text}");
            println!("{label}: {} responses match", ours.len());
        }
    )*};
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(request: &str, answer: &str) -> Entry {
        Entry { request: request.to_owned(), answer: answer.to_owned() }
    }

    #[test]
    fn only_the_number_after_the_field_is_hidden() {
        assert_eq!(without_number("{ raft_term: 12, revision: 3 }", "raft_term"), "{ raft_term: N, revision: 3 }");
        assert_eq!(without_number("{ raft_term: 0 }", "raft_term"), "{ raft_term: 0 }");
    }

    #[test]
    fn equal_records_have_no_differences() {
        assert_eq!(differences(&[entry("a", "1")], &[entry("a", "1")]), "");
    }

    #[test]
    fn each_difference_shows_request_and_both_answers() {
        let text = differences(&[entry("ask", "one"), entry("b", "x")], &[entry("ask", "two"), entry("b", "x")]);
        assert!(text.contains("ask") && text.contains("one") && text.contains("two"), "{text}");
        assert!(text.contains("1 of 2 responses differ"), "{text}");
    }

    #[test]
    fn a_missing_answer_is_a_difference() {
        assert!(differences(&[entry("a", "1")], &[]).contains("Go etcd sent 1 responses, oxetcd 0"));
    }
}
