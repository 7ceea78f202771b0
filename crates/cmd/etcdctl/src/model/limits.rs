//! Merges the members' reports on the use of limits.

use super::Member;
use crate::output::text::printable;
use api::pb::oxetcdpb::{LimitUsage, LimitsResponse};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The titles of the columns that [`cells`] returns, separated by `|`.
pub const HEADER: &str = "LIMIT|SUBJECT|RESOURCE|USED|MAX|MODE|EXCEEDED";

/// Returns the members that have reported their limits, with those reports.
pub fn reports(members: &[Member]) -> impl Iterator<Item = (&Member, &LimitsResponse)> {
    members.iter().filter_map(|member| Some((member, member.limits.as_ref()?.as_ref().ok()?)))
}

/// Merges the members' reports. The subjects that are over a limit come first, then the fullest.
pub fn merge(members: &[Member]) -> Vec<LimitUsage> {
    let mut rows = BTreeMap::new();
    for row in reports(members).flat_map(|(_, report)| &report.usages) {
        let key = (&row.limit, &row.resource, &row.subject, row.max, row.is_enforced);
        let merged = rows.entry(key).or_insert(LimitUsage { recent_excess: 0, ..row.clone() });

        // Each member compares its own count with the limit, so a sum would mislead.
        merged.used = merged.used.max(row.used);
        merged.recent_excess += row.recent_excess;
    }

    // A member without clients reports a limit's pattern, which adds nothing to real subjects.
    let mut subjects = BTreeMap::new();
    for (limit, resource, ..) in rows.keys() {
        *subjects.entry((*limit, *resource)).or_insert(0) += 1;
    }
    rows.retain(|&(limit, resource, ..), row| {
        row.subject != "*" || row.used > 0 || subjects[&(limit, resource)] == 1
    });

    let mut rows = Vec::from_iter(rows.into_values());
    rows.sort_by(|a, b| share(b).total_cmp(&share(a)));
    rows.sort_by_key(|row| row.recent_excess == 0);
    rows
}

/// Returns the used part of the allowance, where 1 is all of it.
pub fn share(row: &LimitUsage) -> f64 {
    row.used as f64 / row.max.max(1) as f64
}

/// Formats an amount of the resource of `row`.
pub fn amount(row: &LimitUsage, value: u64) -> String {
    if row.resource.contains("bytes") { gocompat::format_bytes(value) } else { value.to_string() }
}

fn mode(row: &LimitUsage) -> &'static str {
    if row.is_enforced { "enforce" } else { "observe" }
}

/// Returns a row of the table under [`HEADER`].
pub fn cells(row: &LimitUsage) -> Vec<String> {
    vec![
        row.limit.clone(),
        if row.subject.is_empty() { "(all keys)".into() } else { printable(&row.subject) },
        row.resource.clone(),
        amount(row, row.used).replace(' ', ""),
        amount(row, row.max).replace(' ', ""),
        mode(row).to_owned(),
        row.recent_excess.to_string(),
    ]
}

/// Returns a row as `-w json` and the console receive it.
pub fn to_json(row: &LimitUsage) -> Value {
    json!({
        "limit": row.limit,
        "subject": String::from_utf8_lossy(&row.subject),
        "resource": row.resource,
        "used": row.used,
        "max": row.max,
        "mode": mode(row),
        "exceeded": row.recent_excess,
    })
}
