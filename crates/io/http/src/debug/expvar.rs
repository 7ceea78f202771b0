//! Serves `/debug/vars` in the format of Go's expvar: one variable per line, sorted by name.

use crate::util::build_response;
use grpc::handler::Body;
use http::{HeaderValue, Response, StatusCode};
use metrics::RaftStats;
use rustix::process::{Resource, getrlimit};
use serde_json::{Value, json};

const JSON: HeaderValue = HeaderValue::from_static("application/json; charset=utf-8");

/// Builds the response to `GET /debug/vars`.
pub(crate) fn serve(raft: &RaftStats) -> Response<Body> {
    let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let variables = [
        ("cmdline", Value::from(cli::command_line()).to_string()),
        ("file_descriptor_limit", descriptors.to_string()),
        ("memstats", memory().to_string()),
        ("raft.status", status(raft)),
    ];

    let lines: Vec<_> =
        variables.iter().map(|(name, value)| format!("\"{name}\": {value}")).collect();
    build_response(StatusCode::OK, JSON, format!("{{\n{}\n}}\n", lines.join(",\n")))
}

/// Returns Go's `runtime.MemStats` as JSON. Fields without an equivalent in oxetcd are zero.
fn memory() -> Value {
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
    for name in NUMBERS {
        stats[name] = 0.into();
    }
    for (name, bytes) in metrics::memstats() {
        stats[name] = bytes.into();
    }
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
    use super::*;
    use metrics::Progress;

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
