//! The rules for continuous backup.

use super::finding::Severity::{Critical, Note, Warning};
use super::finding::{Finding, cluster_finding};
use crate::model::backup::{FAILING_S, age_s, best_informed};
use crate::model::{BackupState, Diagnostics, Member};
use crate::output::text::shell_quoted;
use api::pb::oxetcdpb::BackupView;

/// Seconds beyond the [`healthy_age_s`] that are reported as a warning.
const WARNING_S: f64 = 60.0;
/// Seconds beyond the [`healthy_age_s`] that are reported as critical.
const CRITICAL_S: f64 = 3600.0;
/// Upload intervals by which a follower's view can trail: 30 between listings, and one to upload.
const FOLLOWER_INTERVALS: f64 = 31.0;
/// Time that may pass between the responses of two members, in milliseconds.
const GATHERING_MS: u64 = 5000;

/// Returns the age in seconds that `member` can report while all uploads are on time.
fn healthy_age_s(member: &Member) -> f64 {
    let interval_s = member.metric("oxetcd_backup_interval_seconds").unwrap_or(0.0);
    let is_leader = member.metric("etcd_server_is_leader") == Some(1.0);
    if is_leader { interval_s } else { FOLLOWER_INTERVALS * interval_s }
}

/// Reports a continuous backup that fails or lags, or that some members do not take part in.
pub(super) fn check(diagnostics: &Diagnostics, findings: &mut Vec<Finding>) {
    let Some(source) = best_informed(&diagnostics.members) else { return };
    findings.extend(check_progress(diagnostics, source));

    let members = diagnostics.members.iter();
    for member in members.filter(|member| member.scrape.is_ok() && age_s(member).is_none()) {
        let problem = "it has no --backup-url, so the backup is incomplete while it leads";
        let remedy = format!(
            "give all members the same backup flags; with Go members, run: etcdctl --endpoints={} \
             snapshot save FILE",
            shell_quoted(&member.endpoint)
        );
        findings.push(member.finding(Warning, "backup", problem, remedy));
    }

    for member in diagnostics.members.iter().filter(|member| member.id != source.id) {
        findings.extend(compare_with(member, source));
    }
}

/// Reports a `member` that has other settings than `source`, or sees another store.
fn compare_with(member: &Member, source: &Member) -> Option<Finding> {
    let own = member.inspection.as_ref()?;
    let other = source.inspection.as_ref()?;
    let (own_view, other_view) = own.backup.as_ref().zip(other.backup.as_ref())?;
    let name = source.display_name();

    let settings = |url: &str, view: &BackupView| {
        let url = format!("--backup-url: {}", url.trim_end_matches('/'));
        [&[url], &view.settings[..]].concat()
    };
    let own_settings = settings(&own.backup_url, own_view);
    let other_settings = settings(&other.backup_url, other_view);
    if let Some((own, other)) = own_settings.iter().zip(&other_settings).find(|(a, b)| a != b) {
        let problem = format!("its backup settings differ: it has {own}, but {name} has {other}");
        let remedy =
            "give all members the same backup flags, because any of them can become the leader";
        return Some(member.finding(Warning, "backup", problem, remedy));
    }

    // Only the leader is sure to know the newest snapshot.
    let has_listed_since = own_view.listed_ms > 0
        && own_view.listed_ms.saturating_add(GATHERING_MS) < other_view.snapshot_known_ms;
    let is_leader = source.metric("etcd_server_is_leader") == Some(1.0);
    let has_own_store = !other_view.snapshot.is_empty() && own_view.snapshot != other_view.snapshot;
    let is_newer =
        own_view.snapshot_known_ms < other_view.listed_ms && !own_view.snapshot.is_empty();

    (is_leader && has_listed_since && has_own_store && !is_newer).then(|| {
        let problem = format!(
            "it does not see the snapshot that {name} has uploaded, so each has its own store, and \
             a restore would lack writes"
        );
        let remedy = "make --backup-url lead to the same directory or bucket on all members";
        member.finding(Critical, "backup", problem, remedy)
    })
}

/// Returns the problem of the backup as a whole, with the cause that `source` reports.
fn check_progress(diagnostics: &Diagnostics, source: &Member) -> Option<Finding> {
    let error = source.inspection.as_ref().map(|inspection| inspection.backup_error.as_str());
    let error = error.filter(|error| !error.is_empty());
    let tolerated_s = if error.is_some() { FAILING_S } else { healthy_age_s(source) + WARNING_S };

    let url = source.inspection.as_ref().map(|inspection| inspection.backup_url.as_str());
    let url = shell_quoted(url.filter(|url| !url.is_empty()).unwrap_or("BACKUP-URL"));

    let state = diagnostics.backup()?;
    let effect = match state {
        BackupState::Conflict => {
            let problem =
                "another cluster uses the same backup URL, so a restore would not find this one";
            let remedy = &format!(
                "compare the timelines with etcdctl backup list {url}; then run etcdctl backup \
                 promote {url} TIMELINE, or give this cluster its own --backup-url"
            );
            return Some(cluster_finding(Critical, "backup", problem, remedy));
        }
        BackupState::Missing => "no restore point is known".to_owned(),
        BackupState::Restorable { revision, age_s } if age_s > tolerated_s => {
            format!("the backup is {age_s:.0} s behind: it ends at revision {revision}")
        }
        BackupState::Restorable { .. } | BackupState::Off => return None,
    };
    let overdue_s = age_s(source)? - healthy_age_s(source);
    let severity = if overdue_s > CRITICAL_S { Critical } else { Warning };

    let lacks_leader = source.metric("etcd_server_has_leader") == Some(0.0);
    if lacks_leader && diagnostics.leader().is_none() {
        let remedy = &format!(
            "restore the quorum first, because only a leader uploads and checks the backup; to see \
             what can be restored, run: etcdctl backup list {url}"
        );
        return Some(cluster_finding(Note, "backup", effect, remedy));
    }

    let Some(error) = error else {
        let remedy = "a large snapshot may still be uploading; otherwise, check that the store at \
                      --backup-url responds to the leader";
        return Some(cluster_finding(severity, "backup", effect, remedy));
    };

    // The store's errors have the form `cause; remedy`.
    let (cause, remedy) = error.rsplit_once("; ").unwrap_or((error, "check --backup-url"));
    let problem = format!("{effect}. The backup is failing on {}: {cause}", source.display_name());
    let remedy = format!("{remedy}; the backup then resumes by itself");
    Some(cluster_finding(severity, "backup", problem, remedy))
}

#[cfg(test)]
mod tests {
    use crate::findings::tests::*;

    #[test]
    fn backup_age_comes_from_the_best_informed_members() {
        let findings = |views: [(u64, u64); 3]| {
            let mut diagnostics = cluster(3);
            for (member, (revision, age)) in diagnostics.members.iter_mut().zip(views) {
                member.scrape.as_mut().unwrap().metrics = Metrics::parse(&format!(
                    "oxetcd_backup_restorable_revision {revision}\noxetcd_backup_age_seconds {age}\n"
                ));
            }
            finding_keys(&diagnostics)
        };

        assert_eq!(findings([(9, 1), (5, 29), (0, 5000)]), []);
        assert_eq!(findings([(9, 61), (9, 0), (0, 2)]), one(Warning, "backup", ""));
        assert_eq!(findings([(9, 4000); 3]), one(Critical, "backup", ""));
    }

    #[test]
    fn tolerated_backup_age_follows_the_interval() {
        for (is_leader, interval, age, warns) in
            [(1, 120, 125, false), (1, 10, 75, true), (0, 10, 310, false), (0, 10, 400, true)]
        {
            let page = format!(
                "oxetcd_backup_restorable_revision 9\noxetcd_backup_age_seconds {age}\n\
                 oxetcd_backup_interval_seconds {interval}\netcd_server_is_leader {is_leader}\n"
            );
            let mut diagnostics = cluster(1);
            diagnostics.members[0].scrape.as_mut().unwrap().metrics = Metrics::parse(&page);

            let findings = diagnose(&diagnostics);
            assert_eq!(findings.iter().any(|finding| finding.check == "backup"), warns, "{page}");
        }
    }
}
