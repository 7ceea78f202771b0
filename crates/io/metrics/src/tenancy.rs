//! The metrics of `--limits-file` and of the audit log, which exist only if those are enabled.

use crate::Families;
use crate::instrument::{counter_metric, gauge_metric};
use prometheus::proto::MetricType;

/// The state of `--limits-file`.
#[derive(Clone, Debug, Default)]
pub struct LimitsStats {
    /// Whether the file is invalid, so that earlier limits are in force.
    pub is_file_stale: bool,
    pub limits: Vec<LimitStats>,
}

/// One resource of one limit. Subjects get no series, because clients decide how many there are.
#[derive(Clone, Debug, Default)]
pub struct LimitStats {
    pub name: String,
    pub resource: &'static str,
    pub is_enforced: bool,
    pub max: u64,
    /// The use by the subject that uses the most, in the unit of `max`.
    pub highest_use: u64,
    /// Number of requests that were over the limit.
    pub exceeded: u64,
}

/// The state of the audit log.
#[derive(Clone, Copy, Debug, Default)]
pub struct AuditStats {
    pub lines: u64,
    pub dropped_lines: u64,
    pub failures: u64,
    pub is_stalled: bool,
    /// Whether a stall blocks requests.
    pub is_blocking: bool,
}

pub(crate) fn limits(families: &mut Families, stats: &LimitsStats) {
    let mut maximums = Vec::new();
    let mut uses = Vec::new();
    let mut enforced = Vec::new();
    let mut exceeded = Vec::new();

    for limit in &stats.limits {
        let labels = [("limit", limit.name.as_str()), ("resource", limit.resource)];
        maximums.push(gauge_metric(&labels, limit.max as f64));
        uses.push(gauge_metric(&labels, limit.highest_use as f64));
        enforced.push(gauge_metric(&labels, limit.is_enforced.into()));
        exceeded.push(counter_metric(&labels, limit.exceeded as f64));
    }

    let help = "The allowance of each subject of a limit.";
    families.add("oxetcd_limit_max", help, MetricType::GAUGE, maximums);

    let help = "The highest use by any subject of a limit.";
    families.add("oxetcd_limit_used", help, MetricType::GAUGE, uses);

    let help = "1 if a limit is enforced, 0 if it is only observed.";
    families.add("oxetcd_limit_enforced", help, MetricType::GAUGE, enforced);

    let help = "The total number of requests over a limit, whether or not they were refused.";
    families.add("oxetcd_limit_exceeded_total", help, MetricType::COUNTER, exceeded);

    let help = "1 if the limits file is invalid and the previous limits remain in force.";
    families.gauge("oxetcd_limits_file_stale", help, stats.is_file_stale.into());
}

pub(crate) fn audit(families: &mut Families, stats: &AuditStats) {
    let help = "The total number of lines that were queued for the audit log.";
    families.counter("oxetcd_audit_lines_total", help, stats.lines as f64);

    let help = "The total number of lines that were dropped because the audit log was stalled.";
    families.counter("oxetcd_audit_dropped_lines_total", help, stats.dropped_lines as f64);

    let help = "The total number of failed attempts to write or sync the audit log.";
    families.counter("oxetcd_audit_failures_total", help, stats.failures as f64);

    let help = "1 if the audit log is failing, stuck or far behind.";
    families.gauge("oxetcd_audit_stalled", help, stats.is_stalled.into());

    let help = "1 if a stalled audit log blocks requests, 0 if it drops lines.";
    families.gauge("oxetcd_audit_blocking", help, stats.is_blocking.into());
}
