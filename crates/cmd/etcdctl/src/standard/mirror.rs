//! The `make-mirror` command, which copies keys and their subsequent changes to another cluster.
//!
//! It first copies the keys at one revision, with one put each. It then watches from the next
//! revision and applies each source revision as a transaction, split if it exceeds `--max-txn-ops`.
//! Leases are not copied. The command runs until it fails.

use crate::session::globals::Ctl;
use crate::standard::kv::rpc_error;
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::{Event, event::EventType};
use bytes::Bytes;
use cli::progress::{Progress, REDRAW_INTERVAL};
use cli::{Call, Exit, Flag, Kind, Parsed, print_line, prompt};
use client::{Client, Error, Watch};
use pb::request_op::Request;
use std::cell::Cell;
use std::time::{Duration, Instant};

/// Flags of `make-mirror`.
pub static FLAGS: &[Flag] = &[
    Flag::new("prefix", Kind::Text, "", "Key-value prefix to mirror"),
    Flag::new("rev", Kind::Int, "0", "Specify the kv revision to start to mirror"),
    Flag::new(
        "max-txn-ops",
        Kind::Uint,
        "128",
        "Maximum number of operations permitted in a transaction during syncing updates.",
    ),
    Flag::new(
        "dest-prefix",
        Kind::Text,
        "",
        "destination prefix to mirror a prefix to a different prefix in the destination cluster",
    ),
    Flag::switch("no-dest-prefix", "mirror key-values to the root of the destination cluster"),
    Flag::new(
        "dest-cert",
        Kind::Text,
        "",
        "Identify secure client using this TLS certificate file for the destination cluster",
    ),
    Flag::new("dest-key", Kind::Text, "", "Identify secure client using this TLS key file"),
    Flag::new(
        "dest-cacert",
        Kind::Text,
        "",
        "Verify certificates of TLS enabled secure servers using this CA bundle",
    ),
    Flag::new(
        "dest-insecure-transport",
        Kind::Bool,
        "true",
        "Disable transport security for client connections",
    ),
    Flag::new(
        "dest-user",
        Kind::Text,
        "",
        "Destination username[:password] for authentication (prompt if password is not supplied)",
    ),
    Flag::new(
        "dest-password",
        Kind::Text,
        "",
        "Destination password for authentication (if this option is used, --user option shouldn't \
         include password)",
    ),
];

/// How often the number of copied changes is printed.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// Runs `make-mirror DESTINATION`.
pub fn make_mirror(call: &mut Call) -> Result<(), Exit> {
    if call.args().len() != 1 {
        return Err(Exit::arguments("make-mirror takes one destination argument"));
    }

    let user = destination_user(&call.parsed)?;
    let ctl = Ctl::open(call)?;
    let destination = ctl.connect_other_cluster(&call.parsed, "dest-", call.arg(0), user)?;

    // `--rev` is the first revision to mirror, and `start` is the one before it.
    let start = call.parsed.int("rev").saturating_sub(1).max(0);
    let prefixes = PrefixMap::from_flags(&call.parsed)?;
    let ops_max = match call.parsed.uint("max-txn-ops") {
        0 => usize::MAX,
        n => usize::try_from(n).unwrap_or(usize::MAX),
    };

    let copied = Cell::new(0);
    let mirror = Mirror {
        source: &ctl.client,
        destination: &destination,
        prefixes,
        ops_max,
        copied: &copied,
    };

    ctl.block_on(async {
        tokio::select! {
            outcome = mirror.run(start) => outcome,
            outcome = report(&copied) => outcome,
        }
    })
}

fn destination_user(parsed: &Parsed) -> Result<Option<(String, String)>, Exit> {
    let user = parsed.text("dest-user");
    let password = parsed.text("dest-password");
    if user.is_empty() {
        return Ok(None);
    }

    let (name, password) = match user.split_once(':') {
        _ if !password.is_empty() => (user, password.to_owned()),
        Some((name, password)) => (name, password.to_owned()),
        None => (user, prompt::password("Destination Password: ")?),
    };

    // As in Go's client, an empty password means no authentication.
    if password.is_empty() {
        return Ok(None);
    }
    Ok(Some((name.to_owned(), password)))
}

/// Prints the number of copied changes every `REPORT_INTERVAL`, and shows a live count on a
/// terminal.
async fn report(copied: &Cell<u64>) -> Result<(), Exit> {
    let progress = Progress::spinner("copying");
    let mut next_report = Instant::now() + REPORT_INTERVAL;
    loop {
        tokio::time::sleep(REDRAW_INTERVAL).await;

        if Instant::now() >= next_report {
            progress.suspend(|| print_line(copied.get()))?;
            next_report += REPORT_INTERVAL;
        }
        progress.set_message(format!("{} changes copied", copied.get()));
    }
}

/// Maps the source key prefix to the destination key prefix.
struct PrefixMap {
    prefix: Bytes,
    dest_prefix: Bytes,
}

impl PrefixMap {
    fn from_flags(parsed: &Parsed) -> Result<PrefixMap, Exit> {
        let text = |name: &str| Bytes::copy_from_slice(parsed.text(name).as_bytes());
        let prefix = text("prefix");
        let dest_prefix = text("dest-prefix");
        let strips_prefix = parsed.is_true("no-dest-prefix");
        if strips_prefix && !dest_prefix.is_empty() {
            let text =
                "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one";
            return Err(Exit::arguments(text));
        }

        // The destination prefix defaults to the source prefix. Go's etcdctl skips that default
        // when `--rev` is given, and so strips the prefix from mirrored keys
        // (`docs/reference/compatibility.md`).
        let keeps_prefix = dest_prefix.is_empty() && !strips_prefix;
        let dest_prefix = if keeps_prefix { prefix.clone() } else { dest_prefix };
        Ok(PrefixMap { prefix, dest_prefix })
    }

    fn rename(&self, key: &[u8]) -> Bytes {
        let rest = key.strip_prefix(&*self.prefix).unwrap_or(key);
        [&self.dest_prefix, rest].concat().into()
    }

    /// Converts a source event to an operation on the destination.
    fn change(&self, event: &Event) -> pb::RequestOp {
        let kv = event.kv.clone().unwrap_or_default();
        let key = self.rename(&kv.key);

        let request = match event.r#type() {
            EventType::Put => {
                Request::RequestPut(pb::PutRequest { key, value: kv.value, ..Default::default() })
            }
            EventType::Delete => {
                Request::RequestDeleteRange(pb::DeleteRangeRequest { key, ..Default::default() })
            }
        };
        pb::RequestOp { request: Some(request) }
    }

    /// Groups events into one transaction per revision, split into at most `ops_max` operations
    /// each.
    fn transactions(&self, events: &[Event], ops_max: usize) -> Vec<pb::TxnRequest> {
        let revision = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        let parts = events
            .chunk_by(|a, b| revision(a) == revision(b))
            .flat_map(|group| group.chunks(ops_max));

        let transaction = |part: &[Event]| pb::TxnRequest {
            success: part.iter().map(|event| self.change(event)).collect(),
            ..Default::default()
        };
        parts.map(transaction).collect()
    }
}

/// State of a running mirror.
struct Mirror<'a> {
    source: &'a Client,
    destination: &'a Client,
    prefixes: PrefixMap,
    ops_max: usize,
    /// Number of changes written to the destination so far.
    copied: &'a Cell<u64>,
}

impl Mirror<'_> {
    /// Mirrors the changes after revision `start` until an error occurs. If `start` is 0, copies
    /// the existing keys first.
    async fn run(&self, start: i64) -> Result<(), Exit> {
        let prefix = self.prefixes.prefix.clone();
        let changes = match start {
            0 => self.copy_all(self.source.mirror(prefix)).await.map_err(rpc_error)?,
            start => self.source.mirror_from(prefix, start).changes(),
        };
        self.follow(changes).await
    }

    /// Copies the existing keys and returns a watch on their later changes.
    async fn copy_all(&self, mut all: client::Mirror) -> Result<Watch, Error> {
        while let Some(page) = all.next_page().await? {
            for kv in page.kvs {
                let key = self.prefixes.rename(&kv.key);
                let put = pb::PutRequest { key, value: kv.value, ..Default::default() };
                self.destination.send(put).await?;
                self.copied.update(|n| n + 1);
            }
        }

        Ok(all.changes())
    }

    /// Applies watch events to the destination as they arrive.
    async fn follow(&self, mut watch: Watch) -> Result<(), Exit> {
        while let Some(response) = watch.message().await.map_err(rpc_error)? {
            if response.compact_revision != 0 {
                return Err(Exit::error(api::Error::Compacted.message()));
            }
            if response.canceled && !response.cancel_reason.is_empty() {
                return Err(Exit::error(response.cancel_reason));
            }

            for transaction in self.prefixes.transactions(&response.events, self.ops_max) {
                let changes = transaction.success.len() as u64;
                self.destination.send(transaction).await.map_err(rpc_error)?;
                self.copied.update(|n| n + changes);
            }
        }

        // Match Go's etcdctl, which prints a nil error as `<nil>` when the watch ends without a
        // reason.
        Err(Exit::error("<nil>"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::pb::mvccpb::KeyValue;

    fn prefix_map(prefix: &'static str, dest_prefix: &'static str) -> PrefixMap {
        PrefixMap { prefix: prefix.into(), dest_prefix: dest_prefix.into() }
    }

    #[test]
    fn only_leading_prefix_is_replaced() {
        for (prefix, dest_prefix, key, expected) in [
            ("a/", "b/", "a/a/1", "b/a/1"),
            ("a/", "", "a/1", "1"),
            ("", "b/", "1", "b/1"),
            ("a/", "a/", "a/1", "a/1"),
        ] {
            assert_eq!(prefix_map(prefix, dest_prefix).rename(key.as_bytes()), expected);
        }
    }

    #[test]
    fn revisions_become_txns_of_bounded_size() {
        let event = |key: &'static str, mod_revision| Event {
            kv: Some(KeyValue { key: key.into(), mod_revision, ..Default::default() }),
            ..Default::default()
        };
        let events = [event("a", 2), event("b", 3), event("c", 3), event("d", 3), event("e", 4)];
        let sizes = |ops_max| -> Vec<usize> {
            prefix_map("", "")
                .transactions(&events, ops_max)
                .iter()
                .map(|txn| txn.success.len())
                .collect()
        };

        assert_eq!(sizes(2), [1, 2, 1, 1]);
        assert_eq!(sizes(usize::MAX), [1, 3, 1]);
        assert_eq!(prefix_map("", "").transactions(&[], 2), []);
    }
}
