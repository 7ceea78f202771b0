//! The `du` command, which shows what fills the database.
//!
//! ```text
//! oxetcd's index ──┐
//! a snapshot file ─┼─► store::SizeTally ─► Report ─► text or JSON
//! range reads ─────┘
//! ```

mod report;

use crate::output::Printer;
use crate::session::globals::{self, Ctl};
use crate::standard::kv::rpc_error;
use api::pb::etcdserverpb::ResponseHeader;
use api::pb::oxetcdpb::{SizeRequest, SizeResponse};
use cli::progress::Progress;
use cli::{Call, Command, Exit, Flag, Kind, print, print_line};
use client::{Code, Error};
use prost::Message as _;
use report::{Report, Source};
use std::path::Path;
use std::time::Duration;
use store::{KeySize, SizeTally};

pub const COMMAND: Command = Command {
    usage: "du [options] [prefix]",
    has_binary_args: true,
    short: "Shows which prefixes and keys fill the database",
    long: "Shows which prefixes and keys fill the database.\n\nLists the 50 largest prefixes that \
           are --depth levels below the given one, and the 10 largest keys. A level ends with a \
           slash. CURRENT is the size of the stored records, each a key, its value and about 10 \
           bytes more. HISTORY is that of the older revisions, which a compaction frees.\n\nAn \
           oxetcd member sums its index for a user \
           with the root role. Otherwise, as with Go etcd, the command reads all values under the \
           prefix in pages, and cannot show the history.",
    example: "  etcdctl du /registry/ --depth 2\n  etcdctl du --snapshot backup.db",
    flags: &[
        Flag::new("depth", Kind::Uint, "1", "Number of levels below the prefix at which to sum"),
        Flag::new("snapshot", Kind::Text, "", "Snapshot file to read instead of a cluster"),
    ],
    range_args: (0, Some(1)),
    is_extension: true,
    run: Some(run),
    ..Command::EMPTY
};

/// Default timeout for a member's scan, which yields the CPU to requests.
const SCAN_TIMEOUT: Duration = Duration::from_secs(300);
/// Number of scans to try, because one may reach a member that is behind the others.
const SCAN_ATTEMPTS: usize = 3;

fn run(call: &mut Call) -> Result<(), Exit> {
    let Ok(depth @ 1..) = u32::try_from(call.parsed.uint("depth")) else {
        return Err(Exit::arguments(format!("--depth must be from 1 to {}", u32::MAX)));
    };
    let prefix = call.args().first().cloned().unwrap_or_default();
    let request = SizeRequest { prefix: prefix.into(), depth };

    let is_json;
    let report = if call.parsed.is_set("snapshot") {
        globals::apply_environment(call)?;
        cli::advice::set_output_format(call.parsed.text("write-out"));
        is_json = Printer::from_flags(&call.parsed)?.is_json("du")?;

        let path = Path::new(call.parsed.text("snapshot"));
        Report { sizes: etcdutl::snapshot_sizes(path, &request)?, source: Source::Snapshot }
    } else {
        let ctl = Ctl::open_quiet(call)?;
        is_json = ctl.display.is_json("du")?;
        ctl.block_on_quietly(measure(&ctl, &request))?
    };

    if is_json {
        print_line(report.to_json())
    } else {
        print(report.to_text(call.parsed.is_true("hex")))
    }
}

/// Asks a member for the sizes, and reads the keys if it cannot report them.
async fn measure(ctl: &Ctl, request: &SizeRequest) -> Result<Report, Exit> {
    // A wrong endpoint must fail after the usual timeout, and not after that of the scan.
    // The read is linearizable, because a member without quorum still scans its stale index.
    let first_key = crate::extensions::backup::range(&request.prefix).key;
    let current = ctl.timed().get(first_key).count_only().await.map_err(rpc_error)?.revision();
    let is_stale = |sizes: &SizeResponse| sizes.header.unwrap_or_default().revision < current;

    let timeout = if ctl.is_timeout_given() { ctl.timeout() } else { SCAN_TIMEOUT };
    let client = ctl.client.with_timeout(timeout);
    let spinner = Progress::spinner("summing the index");
    let mut scanned = client.send(request.clone()).await;
    for _ in 1..SCAN_ATTEMPTS {
        if scanned.as_ref().is_ok_and(is_stale) {
            scanned = client.send(request.clone()).await;
        }
    }
    drop(spinner);

    let reason = match scanned {
        Ok(sizes) if is_stale(&sizes) => {
            return Err(Exit::error(format!(
                "the member that summed its index has not reached revision {current}; pass one \
                 healthy member to --endpoints"
            )));
        }
        Ok(sizes) => return Ok(Report { sizes, source: Source::Index }),
        Err(e) if e.code() == Some(Code::Unimplemented) => "the endpoint is not an oxetcd member",
        Err(e) if e.code() == Some(Code::PermissionDenied) => "that needs the root role",
        Err(e) => return Err(rpc_error(e)),
    };

    match read_pages(ctl, request).await {
        Ok(sizes) => Ok(Report { sizes, source: Source::Ranges { reason } }),
        Err(e) if e.is(&api::Error::Compacted) => Err(Exit::error(
            "a compaction has passed the revision that was being read; run the command again, or \
             save a snapshot and pass it to --snapshot",
        )),
        Err(e) => Err(rpc_error(e)),
    }
}

/// Reads all keys under the prefix at one revision, and sums their current sizes.
async fn read_pages(ctl: &Ctl, request: &SizeRequest) -> Result<SizeResponse, Error> {
    let mut pages = ctl.client.mirror(request.prefix.clone());
    let mut tally = SizeTally::new(request);
    let mut progress = None;

    while let Some(page) = ctl.with_timeout(pages.next_page()).await? {
        // The count of the first page is that of all keys.
        let new_bar = || Progress::items("reading keys", page.count.unsigned_abs());
        progress.get_or_insert_with(new_bar).advance(page.kvs.len());

        for kv in &page.kvs {
            let current_bytes = Some(kv.encoded_len() as u64);
            tally.add(&kv.key, KeySize { current_bytes, history_bytes: 0 });
        }
    }

    let header = ResponseHeader { revision: pages.revision(), ..ResponseHeader::default() };
    Ok(SizeResponse { header: Some(header), ..tally.finish() })
}
