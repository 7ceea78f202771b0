//! The checks behind `/livez` and `/readyz`.

use super::read;
use api::pb::etcdserverpb::AlarmType;
use grpc::MemberApi;
use std::fmt;

/// A named liveness or readiness check.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Check {
    pub name: &'static str,
    kind: Kind,
}

#[derive(Debug, PartialEq, Eq)]
enum Kind {
    /// Fails if a CORRUPT alarm is active.
    Corruption,
    Read {
        serializable: bool,
    },
    NonLearner,
    /// Fails while a stalled audit log blocks requests.
    AuditLog,
}

const SERIALIZABLE_READ: Check =
    Check { name: "serializable_read", kind: Kind::Read { serializable: true } };

/// The checks of `/livez`. A member that fails them should be restarted.
pub(crate) const LIVE: &[Check] = &[SERIALIZABLE_READ];
/// The checks of `/readyz`. A member that fails them should not receive traffic. A NOSPACE alarm is
/// not a failure, because the member still serves reads.
pub(crate) const READY: &[Check] = &[
    Check { name: "data_corruption", kind: Kind::Corruption },
    SERIALIZABLE_READ,
    Check { name: "linearizable_read", kind: Kind::Read { serializable: false } },
    Check { name: "non_learner", kind: Kind::NonLearner },
    Check { name: "audit_log", kind: Kind::AuditLog },
];

/// Returns whether `/livez` would pass, without counting a probe in the metrics.
pub async fn is_live<M: MemberApi>(member: &M) -> bool {
    for check in LIVE {
        if check.evaluate(member).await.is_err() {
            return false;
        }
    }
    true
}

/// The name and result of a completed health check.
pub(crate) struct CheckResult {
    name: &'static str,
    pub result: Result<(), String>,
}

impl fmt::Display for CheckResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.result {
            Ok(()) => writeln!(f, "[+]{} ok", self.name),
            Err(err) => writeln!(f, "[-]{} failed: {err}", self.name),
        }
    }
}

impl Check {
    /// Returns whether `member` has this check. Without a blocking audit log, it has only Go's.
    pub fn applies_to<M: MemberApi>(&self, member: &M) -> bool {
        self.kind != Kind::AuditLog || member.is_blocked_by_audit().is_some()
    }

    async fn evaluate<M: MemberApi>(&self, member: &M) -> Result<(), String> {
        match self.kind {
            Kind::Corruption => {
                let is_corrupt =
                    member.alarms().iter().any(|alarm| alarm.alarm == AlarmType::Corrupt as i32);
                if is_corrupt { Err("alarm activated: CORRUPT".to_owned()) } else { Ok(()) }
            }
            Kind::Read { serializable } => read(member, serializable).await,
            Kind::NonLearner if member.is_learner() => Err("not supported for learner".to_owned()),
            Kind::AuditLog if member.is_blocked_by_audit() == Some(true) => {
                Err("the audit log is stalled; check the disk of --audit-log-path".to_owned())
            }
            Kind::NonLearner | Kind::AuditLog => Ok(()),
        }
    }

    /// Evaluates the check, and records its result in the metrics of `endpoint`.
    pub async fn run<M: MemberApi>(&self, member: &M, endpoint: &'static str) -> CheckResult {
        let result = self.evaluate(member).await;

        metrics::HEALTHCHECK
            .with_label_values(&[endpoint, self.name])
            .set(i64::from(result.is_ok()));
        let status = if result.is_ok() { "success" } else { "error" };
        metrics::HEALTHCHECKS.with(&[endpoint, self.name, status]).inc();

        CheckResult { name: self.name, result }
    }
}
