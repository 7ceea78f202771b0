//! Runs the differential scripts against Go etcd 3.6, from which most users migrate.
//!
//! A comparison with 3.7 cannot reveal a regression that oxetcd has copied from it. Every
//! difference from 3.6 must therefore match a [`Decision`]. docs/reference/compatibility.md gives
//! the reasons.

use oxetcd_e2e::paths::{go_etcd, oxetcd_binary};
use oxetcd_e2e::record::{Entry, ScriptSession, run_script};
use oxetcd_e2e::script;

/// An accepted difference, identified by a part of the request and a part of oxetcd's response.
/// That the response is right is checked by the comparison with 3.7.
#[derive(Debug)]
struct Decision {
    request: &'static str,
    response: &'static str,
}

impl Decision {
    fn covers(&self, ours: &Entry) -> bool {
        ours.request.contains(self.request) && ours.response.contains(self.response)
    }
}

const RANGE_STREAM: Decision = Decision { request: "KV/RangeStream", response: "" };
const DOWNGRADE: Decision = Decision { request: "owngrade", response: "" };
const AUTH_STATUS: Decision = Decision { request: "Auth/AuthStatus", response: "at revision" };
const MALFORMED: Decision = Decision { request: "", response: "invalid wire-format data" };
const NOT_UTF8: Decision = Decision { request: "", response: "contains invalid UTF-8" };

/// Returns a response without the server's version, and without the space that 3.6 puts after the
/// description of an alarm.
fn without_release_details(response: &str) -> String {
    let is_version = |part: &str| part.starts_with("3.6.") || part.starts_with("3.7.");
    let parts = response.split('"').filter(|part| !is_version(part));
    parts.map(str::trim_end).collect()
}

async fn compare(label: &str, script: impl AsyncFn(&mut ScriptSession), decisions: &[Decision]) {
    let Some(go_3_6) = go_etcd("3.6") else { return };
    let flags = ["--bcrypt-cost=4"];
    let theirs = run_script(&go_3_6, label, &flags, &script).await;
    let ours = run_script(&oxetcd_binary(), label, &flags, &script).await;
    assert_eq!(theirs.len(), ours.len());

    let mut differing = Vec::new();
    for (go, own) in theirs.iter().zip(&ours) {
        assert_eq!(go.request, own.request);
        if without_release_details(&go.response) != without_release_details(&own.response) {
            let is_decided = decisions.iter().any(|decision| decision.covers(own));
            assert!(
                is_decided,
                "{}\nGo 3.6: {}\noxetcd: {}",
                go.request, go.response, own.response
            );
            differing.push(own);
        }
    }

    for decision in decisions {
        let is_needed = differing.iter().any(|own| decision.covers(own));
        assert!(is_needed, "there is no such difference: {decision:?}");
    }
}

macro_rules! comparisons {
    ($($name:ident: $script:path => $decisions:expr;)*) => {$(
        #[tokio::test]
        async fn $name() {
            oxetcd_e2e::long_test!();
            compare(stringify!($name), async |session| $script(session).await, &$decisions).await;
        }
    )*};
}

async fn random_requests(session: &mut ScriptSession) {
    for seed in 0..4 {
        script::random::run(session, seed, 250, "3.6").await;
    }
}

comparisons! {
    keys: script::keys::run => [RANGE_STREAM];
    transactions: script::transactions::run => [];
    leases: script::leases::run => [];
    watches: script::watches::run => [];
    maintenance: script::maintenance::run => [DOWNGRADE];
    concurrency: script::concurrency::run => [];
    invalid_requests: script::invalid_requests::run => [MALFORMED, NOT_UTF8];
    transport: script::transport::run => [];
    health: script::health::run => [];
    gateway: script::gateway::run => [DOWNGRADE];
    gateway_authentication: script::gateway::authentication => [];
    permissions: script::auth::permission_matrix => [RANGE_STREAM, AUTH_STATUS, DOWNGRADE];
    permitted_ranges: script::auth::ranges => [RANGE_STREAM];
    generated_requests: random_requests => [];
}
