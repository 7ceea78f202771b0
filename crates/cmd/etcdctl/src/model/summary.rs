//! Facts about the whole cluster. The doctor, `top` and the console all take them from here, so
//! that they agree.

use super::texts::parse_alarm;
use super::{Member, Quota, State};
use crate::session::globals::Ctl;
use std::collections::{BTreeMap, BTreeSet};

/// All data that was collected from the cluster.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Diagnostics {
    pub members: Vec<Member>,
    /// Whether any endpoint returned the member list.
    pub is_listed: bool,
    /// The size of all keys and their history. Only oxetcd measures it, and only if space is short.
    pub stored: Option<api::pb::oxetcdpb::PrefixSize>,
    /// For each voting member whose `HashKV` request returned no hash, the reason.
    pub unhashed: Vec<String>,
    /// The user's connection flags for the commands in remedies, each preceded by a space.
    pub connection_flags: String,
    /// Whether the command has a user name and a password.
    pub has_login: bool,
}

impl Diagnostics {
    /// Returns the diagnostics of `members`, without hashes.
    pub(super) fn new(ctl: &Ctl, members: Vec<Member>) -> Diagnostics {
        Diagnostics {
            is_listed: members.iter().any(|member| member.is_listed),
            members,
            connection_flags: ctl.context.connection_flags.clone(),
            has_login: ctl.context.config.user.is_some(),
            ..Diagnostics::default()
        }
    }

    /// Returns the name of member `id`, or the ID if there is no such member.
    pub fn name_of(&self, id: u64) -> String {
        let member = self.members.iter().find(|member| member.id == id);
        member.map_or_else(|| format!("{id:x}"), Member::display_name)
    }

    /// Returns the ID and the term of the leader, if any member knows of one.
    pub fn leader(&self) -> Option<(u64, u64)> {
        // A learner still names its last leader when that one is gone. Only a replica forgets it.
        let informed = states(self).filter(|(member, _)| !member.is_learner || member.is_replica());

        // A deposed leader may not know it yet. A read outweighs a higher term, because an isolated
        // member without pre-vote raises its term and deposes no leader.
        let newest_term = states(self).map(|(_, state)| state.term).max()?;
        let current = informed
            .filter(|(member, state)| state.term == newest_term || member.has_served_read());

        let claims = current.map(|(_, state)| (state.leader, state.term));
        claims.filter(|(leader, _)| *leader != 0).max_by_key(|(_, term)| *term)
    }

    /// Returns the listed members, or all endpoints if there is no list.
    pub fn current(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.is_listed || !self.is_listed)
    }

    /// Returns whether any member has returned its status.
    pub fn has_status(&self) -> bool {
        states(self).next().is_some()
    }

    pub fn voter_count(&self) -> usize {
        voters(self).count()
    }

    /// Returns the number of voters that take part in consensus.
    pub fn healthy_voter_count(&self) -> usize {
        let is_healthy = |member: &&Member| match &member.state {
            Ok(state) => state.leader != 0,
            Err(_) => member.is_running() && self.leader().is_some(),
        };
        voters(self).filter(is_healthy).filter(|member| !member.is_failing()).count()
    }

    /// Returns the type and the member ID of each active alarm.
    pub fn active_alarms(&self) -> BTreeSet<(String, u64)> {
        // Status lists all alarms as errors. A member that is behind may list one that is cleared.
        let current = self.current().filter_map(|member| member.state.as_ref().ok());
        let newest = current.max_by_key(|state| state.applied);
        let errors = newest.into_iter().flat_map(|state| &state.errors);
        errors.filter_map(|error| parse_alarm(error)).collect()
    }

    /// Returns the types of the active alarms.
    pub fn alarm_types(&self) -> BTreeSet<String> {
        self.active_alarms().into_iter().map(|(alarm, _)| alarm).collect()
    }

    /// Returns the members and their hashes by compact revision. A hash covers only the revisions
    /// after the last compaction, so only those within one group can be compared.
    ///
    /// Returns `None` if the members belong to several clusters, because nothing is compared then.
    pub fn comparable_groups(&self) -> Option<BTreeMap<i64, Vec<(&Member, u32)>>> {
        if clusters(self).len() > 1 {
            return None;
        }

        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for member in &self.members {
            let Some(hash) = member.hash else { continue };
            groups.entry(hash.compacted).or_default().push((member, hash.hash));
        }
        Some(groups)
    }

    /// Returns the member that has used the largest part of its quota.
    pub fn fullest(&self) -> Option<(&Member, Quota)> {
        let quotas = self.members.iter().filter_map(|member| Some((member, member.quota()?)));
        quotas.max_by_key(|(_, quota)| (quota.percent(), quota.used))
    }
}

pub fn states(diagnostics: &Diagnostics) -> impl Iterator<Item = (&Member, &State)> {
    diagnostics.members.iter().filter_map(|member| Some((member, member.state.as_ref().ok()?)))
}

pub fn voters(diagnostics: &Diagnostics) -> impl Iterator<Item = &Member> {
    diagnostics.members.iter().filter(|member| member.is_listed && !member.is_learner)
}

pub fn clusters(diagnostics: &Diagnostics) -> BTreeSet<u64> {
    states(diagnostics).map(|(_, state)| state.cluster).collect()
}
