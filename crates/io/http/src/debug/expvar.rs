//! Serves `/debug/vars` in the format of Go's expvar: one variable per line, sorted by name.

use super::RaftStats;
use super::process::Process;
use crate::plain::build_response;
use crate::response_body::Body;
use http::{HeaderValue, Response, StatusCode};
use rustix::process::{Resource, getrlimit};
use serde_json::{Value, json};

const JSON: HeaderValue = HeaderValue::from_static("application/json; charset=utf-8");

/// Builds the response to `GET /debug/vars`.
pub(crate) fn debug_vars(raft: &RaftStats) -> Response<Body> {
    let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let resident = Process::read().resident;
    let variables = [
        ("cmdline", Value::from(crate::command_line()).to_string()),
        ("file_descriptor_limit", descriptors.to_string()),
        ("memstats", memory(resident).to_string()),
        ("raft.status", status(raft)),
    ];
    let lines: Vec<_> =
        variables.iter().map(|(name, value)| format!("\"{name}\": {value}")).collect();
    build_response(StatusCode::OK, JSON, format!("{{\n{}\n}}\n", lines.join(",\n")))
}

/// Returns Go's `runtime.MemStats` as JSON. Fields without an equivalent in oxetcd are zero.
fn memory(resident: f64) -> Value {
    const NUMBERS: [&str; 20] = [
        "TotalAlloc",
        "Lookups",
        "Mallocs",
        "Frees",
        "HeapReleased",
        "HeapObjects",
        "StackInuse",
        "StackSys",
        "MSpanInuse",
        "MSpanSys",
        "MCacheInuse",
        "MCacheSys",
        "BuckHashSys",
        "GCSys",
        "NextGC",
        "LastGC",
        "PauseTotalNs",
        "NumGC",
        "NumForcedGC",
        "GCCPUFraction",
    ];
    let mut stats =
        json!({"PauseNs": [], "PauseEnd": [], "BySize": [], "EnableGC": false, "DebugGC": false});
    NUMBERS.iter().for_each(|name| stats[*name] = 0.into());
    stats["Sys"] = (resident as u64).into();
    super::go::memory().into_iter().for_each(|(_, name, value)| stats[name] = value.into());
    stats
}

/// Formats the raft status like the JSON encoding of etcd's `raft.Status`.
fn status(raft: &RaftStats) -> String {
    let progress = raft.progress.iter().map(|peer| {
        format!(
            r#""{:x}":{{"match":{},"next":{},"state":"{}"}}"#,
            peer.id, peer.match_index, peer.next, peer.state
        )
    });
    let progress: Vec<_> = progress.collect();
    format!(
        r#"{{"id":"{:x}","term":{},"vote":"{:x}","commit":{},"lead":"{:x}","raftState":"{}","applied":{},"progress":{{{}}},"leadtransferee":"{:x}"}}"#,
        raft.id,
        raft.term,
        raft.vote,
        raft.commit,
        raft.lead,
        raft.state,
        raft.applied,
        progress.join(","),
        raft.transferee
    )
}

#[cfg(test)]
mod tests {
    use super::super::Progress;
    use super::*;

    #[test]
    fn raft_status_json_matches_go() {
        let peer = Progress { id: 0x2e, match_index: 7, next: 8, state: "StateReplicate" };
        let raft = RaftStats {
            id: 0x2e,
            term: 2,
            vote: 0x2e,
            commit: 7,
            applied: 7,
            lead: 0x2e,
            state: "StateLeader",
            transferee: 0,
            progress: vec![peer],
        };
        let expected = r#"{"id":"2e","term":2,"vote":"2e","commit":7,"lead":"2e","raftState":"StateLeader","applied":7,"progress":{"2e":{"match":7,"next":8,"state":"StateReplicate"}},"leadtransferee":"0"}"#;
        assert_eq!(status(&raft), expected);
    }
}
