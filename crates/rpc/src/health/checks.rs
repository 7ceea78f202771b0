//! The checks behind `/livez` and `/readyz`.

use super::read;
use crate::backend::Member;
use crate::metrics;
use api::pb::etcdserverpb::AlarmType;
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
}

const LOCAL: Check = Check { name: "serializable_read", kind: Kind::Read { serializable: true } };

/// The checks of `/livez`. A member that fails them should be restarted.
pub(crate) const LIVE: &[Check] = &[LOCAL];
/// The checks of `/readyz`. A member that fails them should not receive traffic. A NOSPACE alarm is not a failure, because the member still serves reads.
pub(crate) const READY: &[Check] = &[
    Check { name: "data_corruption", kind: Kind::Corruption },
    LOCAL,
    Check { name: "linearizable_read", kind: Kind::Read { serializable: false } },
    Check { name: "non_learner", kind: Kind::NonLearner },
];

/// The name and result of a completed health check.
pub(crate) struct Checked {
    name: &'static str,
    pub outcome: Result<(), String>,
}

impl fmt::Display for Checked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.outcome {
            Ok(()) => writeln!(f, "[+]{} ok", self.name),
            Err(why) => writeln!(f, "[-]{} failed: {why}", self.name),
        }
    }
}

impl Check {
    pub async fn run<M: Member>(&self, member: &M, of: &'static str) -> Checked {
        let outcome = match self.kind {
            Kind::Corruption => {
                let corrupt = member.alarms().iter().any(|alarm| alarm.alarm == AlarmType::Corrupt as i32);
                if corrupt { Err("alarm activated: CORRUPT".to_owned()) } else { Ok(()) }
            }
            Kind::Read { serializable } => read(member, serializable).await,
            Kind::NonLearner if member.is_learner() => Err("not supported for learner".to_owned()),
            Kind::NonLearner => Ok(()),
        };
        metrics::HEALTHCHECK.with(&[of, self.name], |gauge| gauge.set(i64::from(outcome.is_ok())));
        let status = if outcome.is_ok() { "success" } else { "error" };
        metrics::HEALTHCHECKS.with(&[of, self.name, status], metrics::Counter::inc);
        Checked { name: self.name, outcome }
    }
}
