//! The doctor's rule for a cluster that has both Go etcd and oxetcd members.

use super::Severity::Note;
use super::diagnose::{cluster_finding, is_oxetcd, names, states};
use super::{Diagnostics, Finding, Member};
use api::pb::oxetcdpb::PeerProcess;

/// The releases of Go etcd that cannot start once the cluster version is 3.7.
const OLDER_RELEASES: [&str; 2] = ["3.5.", "3.6."];

/// Reports a mixed cluster. The versions of its members may be equal.
pub(super) fn check(diagnostics: &Diagnostics) -> Option<Finding> {
    let members = || diagnostics.members.iter();
    let is_go = |member: &&Member| {
        let mut links = members().filter_map(|peer| peer.link_to(member.id));
        member.is_go() || links.any(|link| link.process() == PeerProcess::GoEtcd)
    };

    let go = names(members().filter(is_go));
    let ours = names(members().filter(|member| is_oxetcd(member)));
    if go.is_empty() || ours.is_empty() {
        return None;
    }

    let is_older = |version: &str| OLDER_RELEASES.iter().any(|older| version.starts_with(older));
    let older = states(diagnostics).filter(|(_, state)| is_older(&state.version));
    let has_unknown = members().any(|member| member.state.is_err() && !is_oxetcd(member));
    let remedy = match Vec::from_iter(older)[..] {
        _ if has_unknown => "reach all members first, because replacing the last one that runs Go \
                             etcd 3.5 or 3.6 ends the rollback by a restart"
            .into(),
        [(last, state)] => format!(
            "replace {} only once you trust oxetcd, because a rollback to Go etcd {} then needs \
             a downgrade instead of a restart",
            names([last]),
            state.version
        ),
        _ => "to finish the migration, replace one binary at a time, with the leader last".into(),
    };

    let problem = format!("Go etcd runs on {go}, and oxetcd on {ours}");
    Some(cluster_finding(Note, "migration", problem, remedy))
}
