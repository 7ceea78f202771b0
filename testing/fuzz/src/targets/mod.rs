//! The fuzz targets, grouped by kind of input. They use a simulated disk, simulated time and
//! in-memory connections.

mod apply;
mod backups;
mod bench_responses;
mod chains;
mod files;
mod fixtures;
mod member;
mod peers;
mod ports;
mod settings;
mod text;
mod tools;

use crate::Target;

/// All fuzz targets.
pub static TARGETS: &[Target] = &[
    text::NUMBERS,
    text::DURATIONS,
    text::QUOTED,
    text::CSV,
    text::VERSIONS,
    settings::COMMAND_LINE,
    settings::CONFIG_FILE,
    settings::LIMITS_FILE,
    settings::VALUES,
    settings::URLS,
    settings::JWT,
    settings::DNS_RESPONSES,
    settings::RESOLV_CONF,
    settings::PROXIES,
    settings::DISCOVERY,
    settings::CERTIFICATES,
    chains::CHAINS,
    tools::TXN_LINES,
    tools::CTL_ARGS,
    tools::SNAPSHOT_FILE,
    tools::STORED_RECORD,
    tools::DATABASE_PAGES,
    tools::DUMPED_RECORDS,
    tools::MEMBER_DIRECTORY,
    tools::TOOL_FLAGS,
    tools::METRICS,
    tools::CONSOLE,
    bench_responses::FRAMES,
    bench_responses::FIELDS,
    peers::RAFT_TYPES,
    peers::MESSAGE_STREAM,
    peers::APPEND_STREAM,
    peers::SNAPSHOT_HEAD,
    peers::ENDPOINT_BODIES,
    peers::REQUESTS,
    peers::RESPONSES,
    files::WAL_SEGMENT,
    files::WAL_NAMES,
    files::SNAP,
    files::BACKEND,
    files::CHECKPOINT,
    backups::NAMES,
    backups::SETTINGS,
    backups::OBJECTS,
    backups::CHANGES,
    apply::ENTRIES,
    apply::CONF_CHANGES,
    apply::V2_ENTRIES,
    apply::RECORDS,
    ports::GRPC_MESSAGES,
    ports::GRPC_FIELDS,
    ports::GATEWAY_JSON,
    ports::PROC_FILES,
    ports::PPROF_SYMBOLS,
    ports::GRPC_CONNECTION,
    member::REQUESTS,
    member::WATCHES,
    member::STEPS,
    member::BOOT,
];

/// Default field values for target definitions, used with struct update syntax.
const EMPTY: Target =
    Target { name: "", dictionary: &[], corpus: Vec::new, fixup: None, run: |_| true };

/// Converts strings into corpus inputs.
fn texts(texts: &[&str]) -> Vec<Vec<u8>> {
    texts.iter().map(|text| text.as_bytes().to_vec()).collect()
}

/// Like `Result::ok`, but asserts that an error has a non-empty message.
fn checked_ok<T, E: std::fmt::Display>(outcome: Result<T, E>) -> Option<T> {
    match outcome {
        Ok(value) => Some(value),
        Err(e) => {
            assert!(!e.to_string().trim().is_empty(), "error has an empty message");
            None
        }
    }
}
