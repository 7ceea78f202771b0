//! The state of continuous backup.

use super::{Diagnostics, Member, is_oxetcd};

/// Backup age in seconds from which an error counts as a failure, and not as a passing one.
pub const FAILING_S: f64 = 5.0;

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

pub fn age_s(member: &Member) -> Option<f64> {
    member.metric("oxetcd_backup_age_seconds")
}

fn revision(member: &Member) -> Option<f64> {
    member.metric("oxetcd_backup_restorable_revision")
}

/// Returns the member that knows most about the backup. That is the leader, which uploads it and
/// alone learns of damaged objects, unless it has yet to list the store.
pub fn best_informed(members: &[Member]) -> Option<&Member> {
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
