//! Sends the same requests to Go etcd 3.7 and oxetcd, each with a fresh data directory, and
//! requires identical responses.
//!
//! Requires `OXETCD_REFERENCE` (see docs/internals/testing.md), which `.ci/run` sets. Set
//! `OXETCD_SEEDS=500` to run more random request sequences.

use oxetcd_e2e::differential_tests;
use oxetcd_e2e::paths::{Reference, env_count, oxetcd_binary};
use oxetcd_e2e::record::{ScriptSession, differences, run_script};
use oxetcd_e2e::script;

differential_tests! {
    flags: &[];
    keys => script::keys::run,
    transactions => script::transactions::run,
    leases => script::leases::run,
    watches => script::watches::run,
    maintenance => script::maintenance::run,
    concurrency => script::concurrency::run,
    refusals => script::invalid_requests::run,
    transport => script::transport::run,
}

#[tokio::test]
async fn generated_requests() {
    oxetcd_e2e::long_test!();
    let Some(reference) = Reference::find() else { return };
    let mut responses = 0;
    for seed in 0..env_count("OXETCD_SEEDS", 4) {
        let talk =
            async |side: &mut ScriptSession| script::random::run(side, seed, 250, "3.7").await;
        let go_result = run_script(&reference.program("3.7", "etcd"), "random-go", &[], talk).await;
        let ours = run_script(&oxetcd_binary(), "random-ours", &[], talk).await;
        let text = differences(&go_result, &ours);
        assert!(text.is_empty(), "seed {seed}: {text}");
        responses += ours.len();
    }
    println!("generated requests: {responses} identical responses");
}
