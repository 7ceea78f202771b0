//! Decides whether an earlier login is still valid, including across a database snapshot from the
//! leader, which skips the log entries that would have revoked it.

use super::Auth;
use api::pb::authpb::Permission;
use std::sync::Arc;

impl Auth {
    /// Returns whether `user` was deleted or given a new password after logging in at auth revision
    /// `login_revision`.
    ///
    /// The revisions of password changes are not persisted. After a restart, any login older than
    /// the auth revision loaded at startup therefore counts as revoked.
    pub fn is_login_revoked(&self, user: &str, login_revision: u64) -> bool {
        login_revision < self.password_revisions.get(user).copied().unwrap_or(self.revision)
    }

    /// Returns whether the raft entries between `earlier` and this state may have revoked tokens
    /// without visibly changing a user or role, as disabling and re-enabling authentication does.
    ///
    /// Every entry that revokes tokens advances the auth revision by one. A hidden revocation is
    /// therefore ruled out only if the visible differences account for the whole increase in
    /// revision.
    pub fn may_hide_revocation(&self, earlier: &Auth) -> bool {
        self.revision.wrapping_sub(earlier.revision) != self.visible_changes(earlier) as u64
    }

    /// Returns a lower bound on the number of raft entries needed to turn the users and roles of
    /// `earlier` into those of `self`.
    fn visible_changes(&self, earlier: &Auth) -> usize {
        let deleted_users = earlier.users.keys().filter(|name| !self.users.contains_key(*name));
        let deleted_roles = earlier.roles.keys().filter(|name| !self.roles.contains_key(*name));
        let mut changes = deleted_users.count() + deleted_roles.count();

        // All roles and permissions that were taken away count as one change in total, because a
        // single raft entry can take away many.
        let mut any_grant_lost = false;
        for (name, user) in self.users.iter() {
            let old = earlier.users.get(name);
            let old_roles = old.map_or(&[][..], |old| &old.roles);

            changes += usize::from(old.is_none_or(|old| old.password != user.password));
            changes += user.roles.iter().filter(|role| !old_roles.contains(role)).count();
            any_grant_lost |= old_roles
                .iter()
                .any(|role| self.roles.contains_key(role) && !user.roles.contains(role));
        }

        let same_keys =
            |a: &Permission, b: &Permission| a.key == b.key && a.range_end == b.range_end;
        for (name, role) in self.roles.iter() {
            let old = earlier.roles.get(name);
            if old == Some(role) {
                continue;
            }
            let old_grants = old.map_or(&[][..], |old| &old.key_permission);
            let grants = &role.key_permission;

            changes += usize::from(old.is_none());
            changes += grants.iter().filter(|grant| !old_grants.contains(grant)).count();
            any_grant_lost |=
                old_grants.iter().any(|old| !grants.iter().any(|grant| same_keys(old, grant)));
        }

        changes + usize::from(any_grant_lost)
    }

    /// Revokes the existing logins of `user`, whose password was set at the current revision.
    pub(crate) fn password_set(&mut self, user: &str) {
        Arc::make_mut(&mut self.password_revisions).insert(user.to_owned(), self.revision);
    }
}
