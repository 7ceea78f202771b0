//! The state of continuous backup, and the doctor's rules for it.

use super::Severity::{Critical, Note, Warning};
use super::diagnose::{cluster_finding, is_oxetcd};
use super::{Diagnostics, Finding, Member};
use crate::output::text::shell_quoted;
use api::pb::oxetcdpb::BackupView;

/// Backup age in seconds from which an error counts as a failure, and not as a passing one.
const FAILING_S: f64 = 5.0;
/// Seconds beyond the [`healthy_age_s`] that are reported as a warning.
const WARNING_S: f64 = 60.0;
/// Seconds beyond the [`healthy_age_s`] that are reported as critical.
const CRITICAL_S: f64 = 3600.0;
/// Upload intervals by which a follower's view can trail: 30 between listings, and one to upload.
const FOLLOWER_INTERVALS: f64 = 31.0;
/// Time that may pass between the responses of two members, in milliseconds.
const GATHERING_MS: u64 = 5000;

/// What a restore would find.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum BackupState {
    /// No member has `--backup-url`.
    Off,
    /// Another cluster uses the same URL.
    Conflict,
    /// There is no restore point.
    Missing,
    /// The changes up to `revision` can be restored. That was all of them `age_s` seconds ago.
    Restorable { revision: f64, age_s: f64 },
}

fn age_s(member: &Member) -> Option<f64> {
    member.metric("oxetcd_backup_age_seconds")
}

/// Returns the age in seconds that `member` can report while all uploads are on time.
fn healthy_age_s(member: &Member) -> f64 {
    let interval_s = member.metric("oxetcd_backup_interval_seconds").unwrap_or(0.0);
    let is_leader = member.metric("etcd_server_is_leader") == Some(1.0);
    if is_leader { interval_s } else { FOLLOWER_INTERVALS * interval_s }
}

fn revision(member: &Member) -> Option<f64> {
    member.metric("oxetcd_backup_restorable_revision")
}

/// Returns the member that knows most about the backup. That is the leader, which uploads it and
/// alone learns of damaged objects, unless it has yet to list the store.
fn best_informed(members: &[Member]) -> Option<&Member> {
    let rank = |member: &&Member| {
        let age_s = age_s(member).unwrap_or(0.0);
        let revision = revision(member).unwrap_or(0.0);
        let is_leader = member.metric("etcd_server_is_leader") == Some(1.0);

        let is_uploading = is_leader && (revision > 0.0 || age_s > FAILING_S);
        (is_uploading, revision as u64, is_leader, age_s as u64)
    };
    members.iter().filter(|member| revision(member).is_some()).max_by_key(rank)
}

impl Diagnostics {
    /// Returns the state of the backup, or `None` if no oxetcd member has returned metrics.
    pub fn backup(&self) -> Option<BackupState> {
        let members = &self.members;
        let Some(source) = best_informed(members) else {
            let is_known = members.iter().any(|m| is_oxetcd(m) && m.metrics().is_some());
            return is_known.then_some(BackupState::Off);
        };

        if members.iter().any(|member| member.metric("oxetcd_backup_conflict") == Some(1.0)) {
            return Some(BackupState::Conflict);
        }

        Some(match revision(source)? {
            0.0 => BackupState::Missing,
            revision => BackupState::Restorable { revision, age_s: age_s(source)? },
        })
    }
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
