//! The `/health`, `/livez` and `/readyz` endpoints, used by operators and Kubernetes probes.

mod checks;

pub use checks::is_live;

use crate::util::{TEXT, build_response, error, query_pairs, text_response};
use api::pb::etcdserverpb::AlarmType;
use checks::{Check, CheckResult};
use grpc::MemberApi;
use grpc::handler::Body;
use http::{Response, StatusCode};
use member::Response as MemberResponse;
use std::time::Duration;

/// How long `/health` waits for its read (etcd `ServerConfig.ReqTimeout` with the default election
/// timeout).
const READ_TIMEOUT: Duration = Duration::from_secs(7);

/// A parsed request to one of the health endpoints.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Probe {
    Health { exclude: Vec<String>, serializable: bool },
    Checks { checks: Vec<&'static Check>, endpoint: &'static str, verbose: bool },
}

impl Probe {
    /// Parses a health request. Returns `None` if `path` is not a health endpoint.
    pub fn parse(path: &str, query: &str) -> Option<Probe> {
        let params = query_pairs(query);

        if path == "/health" {
            let exclude = params
                .iter()
                .filter(|(key, _)| key == "exclude")
                .map(|(_, value)| value.clone())
                .collect();
            let first = params.iter().find(|(key, _)| key == "serializable");
            let serializable = first.is_some_and(|(_, value)| value == "true");
            return Some(Probe::Health { exclude, serializable });
        }

        let (endpoint, rest) = match (path.strip_prefix("/livez"), path.strip_prefix("/readyz")) {
            (Some(rest), _) => ("livez", rest),
            (_, Some(rest)) => ("readyz", rest),
            _ => return None,
        };
        let known = if endpoint == "livez" { checks::LIVE } else { checks::READY };

        // `/readyz` runs every check that is not excluded, and `/readyz/<name>` runs that one.
        let is_excluded =
            |name: &str| params.iter().any(|(key, value)| key == "exclude" && value == name);
        let checks: Vec<_> = match rest.strip_prefix('/') {
            None if rest.is_empty() => {
                known.iter().filter(|check| !is_excluded(check.name)).collect()
            }
            None => return None,
            Some(name) => vec![known.iter().find(|check| check.name == name)?],
        };

        let verbose = params.iter().any(|(key, _)| key == "verbose");
        Some(Probe::Checks { checks, endpoint, verbose })
    }

    pub async fn run<M: MemberApi>(self, member: &M) -> Response<Body> {
        match self {
            Probe::Health { exclude, serializable } => health(member, &exclude, serializable).await,
            Probe::Checks { checks, endpoint, verbose } => {
                let mut results = Vec::with_capacity(checks.len());
                for check in checks {
                    if check.applies_to(member) {
                        results.push(check.run(member, endpoint).await);
                    }
                }
                checks_response(&results, endpoint, verbose)
            }
        }
    }
}

fn checks_response(results: &[CheckResult], endpoint: &str, verbose: bool) -> Response<Body> {
    let lines: String = results.iter().map(ToString::to_string).collect();

    if results.iter().any(|checked| checked.result.is_err()) {
        tracing::error!(
            path = format!("/{endpoint}"),
            reason = lines,
            status_code = 503,
            "Health check error"
        );
        return error(StatusCode::SERVICE_UNAVAILABLE, lines);
    }

    if verbose {
        text_response(StatusCode::OK, lines + "ok\n")
    } else {
        text_response(StatusCode::OK, "ok\n")
    }
}

async fn health<M: MemberApi>(
    member: &M,
    exclude: &[String],
    serializable: bool,
) -> Response<Body> {
    match unhealthy_reason(member, exclude, serializable).await {
        None => {
            metrics::HEALTH_SUCCESS.inc();
            build_response(StatusCode::OK, TEXT, r#"{"health":"true","reason":""}"#)
        }
        Some(reason) => {
            metrics::HEALTH_FAILURES.inc();

            let reason = serde_json::Value::from(reason);
            let output = format!(r#"{{"health":"false","reason":{reason}}}"#);
            tracing::warn!(output, status_code = 503, "/health error");
            error(StatusCode::SERVICE_UNAVAILABLE, output)
        }
    }
}

/// Returns the reason why the member is unhealthy, or `None` if it is healthy.
async fn unhealthy_reason<M: MemberApi>(
    member: &M,
    exclude: &[String],
    serializable: bool,
) -> Option<String> {
    for alarm in member.alarms() {
        let name = AlarmType::try_from(alarm.alarm).map_or("UNKNOWN", |kind| kind.as_str_name());
        if exclude.iter().any(|excluded| excluded == name) {
            continue;
        }

        tracing::warn!(alarm = name, "serving /health false due to an alarm");
        return Some(match name {
            "NOSPACE" | "CORRUPT" => format!("ALARM {name}"),
            _ => "ALARM UNKNOWN".to_owned(),
        });
    }

    if !serializable && !*member.leader_known().borrow() {
        tracing::warn!("serving /health false; no leader");
        return Some("RAFT NO LEADER".to_owned());
    }

    let read = tokio::time::timeout(READ_TIMEOUT, read(member, serializable)).await;
    let result = read.unwrap_or_else(|_| Err("context deadline exceeded".to_owned()));
    let error = result.err()?;

    tracing::warn!(error, "serving /health false; Range fails");
    Some(format!("RANGE ERROR:{error}"))
}

/// Performs an internal read to check that the member can serve requests.
async fn read<M: MemberApi>(member: &M, serializable: bool) -> Result<(), String> {
    match member.probe(serializable).await {
        Ok(MemberResponse::Range(_) | MemberResponse::LargeRange(_)) => Ok(()),
        Ok(other) => Err(format!("unexpected response to the health check read: {other:?}")),
        Err(e) => Err(e.message().to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(path: &str, query: &str) -> Option<(Vec<&'static str>, bool)> {
        match Probe::parse(path, query)? {
            Probe::Checks { checks, verbose, .. } => {
                Some((checks.iter().map(|c| c.name).collect(), verbose))
            }
            Probe::Health { .. } => None,
        }
    }

    #[test]
    fn path_and_query_select_checks() {
        assert_eq!(names("/livez", ""), Some((vec!["serializable_read"], false)));
        assert_eq!(names("/readyz/non_learner", "verbose"), Some((vec!["non_learner"], true)));

        let (ready, verbose) =
            names("/readyz", "exclude=non_learner&exclude=linearizable_read&verbose=0").unwrap();
        assert_eq!(
            (ready, verbose),
            (vec!["data_corruption", "serializable_read", "audit_log"], true)
        );
        assert_eq!(
            names("/readyz/serializable_read", "exclude=serializable_read").unwrap().0.len(),
            1
        );

        for unknown in ["/livez/", "/livezz", "/livez/non_learner", "/readyz/x", "/healthz", "/"] {
            assert_eq!(Probe::parse(unknown, ""), None, "{unknown}");
        }

        let health = Probe::parse(
            "/health",
            "exclude=NO%53PACE&exclude=X&serializable=true&serializable=false&bad=%",
        );
        let exclude = vec!["NOSPACE".to_owned(), "X".to_owned()];
        assert_eq!(health, Some(Probe::Health { exclude, serializable: true }));
    }
}
