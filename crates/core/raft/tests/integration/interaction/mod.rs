//! Runs etcd-io/raft's data-driven tests (see `tests/ORIGIN.md`) and compares every line of output.

mod confchange;
mod describe;
mod env;
mod quorum;
mod script;

use script::ScriptDir;

/// Messages, `Ready` contents, log output and states must match etcd-io/raft's test data exactly.
#[test]
fn interactions_match_upstream_test_data() {
    ScriptDir { path: "tests/testdata", expected_failures: &[] }.run(env::Env::default);
}

#[test]
fn quorums_match_upstream_test_data() {
    ScriptDir { path: "tests/quorum/testdata", expected_failures: &[] }.run(|| quorum::QuorumEnv);
}

#[test]
fn conf_changes_match_upstream_test_data() {
    ScriptDir { path: "tests/confchange/testdata", expected_failures: &[] }
        .run(confchange::ConfChangeEnv::default);
}
