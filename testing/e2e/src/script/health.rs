//! Scripts for the plain HTTP endpoints: health probes, `/version`, and the host and CORS checks.

use crate::record::ScriptSession;
use crate::web;

fn send(session: &mut ScriptSession, method: &str, path: &str, headers: &[(&str, &str)]) {
    let mut reply = web::send(&session.address, method, path, headers, "");
    // Sort the lines, because Go etcd runs the `/livez` and `/readyz` checks in an unspecified
    // order.
    if path.contains("z") {
        let mut lines: Vec<_> = reply.body.lines().collect();
        lines.sort_unstable();
        reply.body = lines.join("\n");
    }
    // Normalize spaces, because Go deliberately randomizes the whitespace in the gateway's JSON.
    if path.starts_with("/v3") {
        reply.body = reply.body.replace(", ", ",").replace(": ", ":");
    }
    session.record_text(format!("{method} {path} {headers:?}"), reply.summary(), &[]);
}

const PATHS: [&str; 24] = [
    "/health",
    "/health?serializable=true",
    "/health?serializable=TRUE",
    "/health?exclude=NOSPACE",
    "/health?exclude=CORRUPT",
    "/health?exclude=NOSPACE&exclude=CORRUPT",
    "/health?exclude=nospace",
    "/health/",
    "/livez",
    "/livez?verbose",
    "/livez/serializable_read",
    "/livez/serializable_read?verbose",
    "/livez?exclude=serializable_read&verbose=true",
    "/livez/nothing",
    "/readyz",
    "/readyz?verbose",
    "/readyz?verbose&exclude=data_corruption",
    "/readyz?exclude=data_corruption&exclude=nothing",
    "/readyz/data_corruption",
    "/readyz/serializable_read?verbose",
    "/readyz/linearizable_read",
    "/readyz/non_learner?exclude=non_learner",
    "/readyz/nothing",
    "/version",
];

/// Requests all health and version endpoints, first without alarms and then with each alarm active.
pub async fn run(session: &mut ScriptSession) {
    for path in PATHS {
        send(session, "GET", path, &[]);
    }
    for method in ["POST", "HEAD", "PUT", "OPTIONS", "DELETE"] {
        for path in
            ["/health", "/livez", "/readyz/non_learner", "/version", "/debug/vars", "/nothing"]
        {
            send(session, method, path, &[]);
        }
    }
    for alarm in ["NOSPACE", "CORRUPT"] {
        let alarm_request =
            |action: &str| format!(r#"{{"action":"{action}","alarm":"{alarm}","memberID":"5"}}"#);
        web::post(&session.address, "/v3/maintenance/alarm", &alarm_request("ACTIVATE"));
        for path in PATHS {
            send(session, "GET", path, &[]);
        }
        web::post(&session.address, "/v3/maintenance/alarm", &alarm_request("DEACTIVATE"));
        send(session, "GET", "/health", &[]);
    }
}

/// Sends requests with allowed and disallowed `Host` and `Origin` headers.
pub async fn access(session: &mut ScriptSession) {
    for host in [
        "good.example",
        "good.example:2379",
        "evil.example",
        "evil.example:80",
        "[::1]:2379",
        "GOOD.example",
    ] {
        for path in ["/health", "/version", "/v3/kv/range", "/nothing"] {
            send(session, "GET", path, &[("Host", host)]);
        }
    }
    // Unlike Go etcd, oxetcd refuses other unlisted origins than these.
    for origin in ["http://good.example:8000", "http://good.example", "http://localhost:8000", ""] {
        let headers = [("Host", "good.example"), ("Origin", origin)];
        for method in ["GET", "OPTIONS", "POST"] {
            send(session, method, "/version", &headers);
            send(session, method, "/v3/kv/range", &headers);
        }
    }
}

/// Requests gateway, health and version paths from a server whose JSON gateway is disabled.
pub async fn run_without_gateway(session: &mut ScriptSession) {
    for path in ["/v3/kv/range", "/v3/watch", "/v3beta/kv/range", "/health", "/version"] {
        for method in ["GET", "POST", "OPTIONS"] {
            send(session, method, path, &[]);
        }
    }
}
