//! The model of cluster membership, derived from the raft log. Each member has exactly one peer
//! URL.

use api::pb::etcdserverpb as pb;
use api::raft::{ConfChange, ConfChangeKind};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of learners, in both the model and the simulated members.
pub const MAX_LEARNERS: usize = 1;

#[derive(Clone, Debug, PartialEq, Eq)]
struct Member {
    url: String,
    learner: bool,
}

/// The current members and the IDs of removed members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    present: BTreeMap<u64, Member>,
    removed: BTreeSet<u64>,
}

impl Members {
    /// Returns whether a member list from a response matches the model.
    pub fn matches(&self, listed: &[pb::Member]) -> bool {
        let is_same = |(member, (id, modeled)): (&pb::Member, (&u64, &Member))| {
            member.id == *id
                && member.peer_ur_ls == [modeled.url.as_str()]
                && member.is_learner == modeled.learner
        };

        listed.len() == self.present.len() && listed.iter().zip(&self.present).all(is_same)
    }

    /// Returns whether member `id` is a learner, or `None` if there is no such member.
    pub fn is_learner(&self, id: u64) -> Option<bool> {
        self.present.get(&id).map(|member| member.learner)
    }

    pub fn voters(&self) -> Vec<u64> {
        self.present.iter().filter(|(_, member)| !member.learner).map(|(id, _)| *id).collect()
    }

    /// Applies a membership change.
    ///
    /// # Errors
    /// Returns etcd's error for an invalid change, and leaves the membership unchanged.
    pub fn apply(&mut self, change: &ConfChange) -> Result<(), api::Error> {
        use ConfChangeKind as Kind;

        let id = change.node_id.0;
        let context = String::from_utf8_lossy(&change.context);
        let url = after(&context, r#""peerURLs":[""#).to_owned();
        let is_promotion = context.contains(r#""isPromote":true"#);

        let is_url_taken = !url.is_empty()
            && self.present.iter().any(|(other, member)| *other != id && member.url == url);
        let learners = self.present.values().filter(|member| member.learner).count();
        let is_only_voter = self.voters() == [id];

        // If a change is invalid for several reasons, the order of the arms decides the error.
        match (change.kind, self.present.get_mut(&id)) {
            _ if self.removed.contains(&id) => return Err(api::Error::MemberNotFound),
            (_, None) if is_promotion => return Err(api::Error::MemberNotFound),
            (_, Some(member)) if is_promotion => {
                if !member.learner {
                    return Err(api::Error::MemberNotLearner);
                }
                member.learner = false;
            }
            (Kind::AddNode | Kind::AddLearnerNode, Some(_)) => return Err(api::Error::MemberExist),
            (Kind::RemoveNode, Some(_)) if is_only_voter => {
                return Err(api::Error::MemberNotEnoughStarted);
            }
            (Kind::RemoveNode, Some(_)) => {
                self.present.remove(&id);
                self.removed.insert(id);
            }
            (Kind::UpdateNode | Kind::RemoveNode, None) => return Err(api::Error::MemberNotFound),
            _ if is_url_taken => return Err(api::Error::PeerURLExist),
            (Kind::UpdateNode, Some(member)) => member.url = url,
            (Kind::AddLearnerNode, None) if learners >= MAX_LEARNERS => {
                return Err(api::Error::TooManyLearners);
            }
            (kind @ (Kind::AddNode | Kind::AddLearnerNode), None) => {
                self.present.insert(id, Member { url, learner: kind == Kind::AddLearnerNode });
            }
        }

        Ok(())
    }
}

/// Returns the text between `prefix` and the next double quote.
fn after<'t>(text: &'t str, prefix: &str) -> &'t str {
    let rest = text.split_once(prefix).map_or("", |(_, rest)| rest);
    rest.split('"').next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::MemberId;

    fn change(kind: ConfChangeKind, node_id: u64, context: &'static str) -> ConfChange {
        ConfChange { id: 1, kind, node_id: MemberId(node_id), context: context.into() }
    }

    #[test]
    fn membership_changes_follow_etcd_rules() {
        use ConfChangeKind as Kind;

        let a = r#"{"id":1,"peerURLs":["http://a:1"],"name":"a"}"#;
        let b = r#"{"id":2,"peerURLs":["http://b:1"]}"#;
        let mut members = Members::default();

        assert_eq!(members.apply(&change(Kind::AddNode, 1, a)), Ok(()));
        assert_eq!(
            members.apply(&change(Kind::AddLearnerNode, 2, a)),
            Err(api::Error::PeerURLExist)
        );
        assert_eq!(members.apply(&change(Kind::AddLearnerNode, 2, b)), Ok(()));

        assert_eq!(members.apply(&change(Kind::UpdateNode, 2, a)), Err(api::Error::PeerURLExist));
        assert_eq!(
            members.apply(&change(Kind::UpdateNode, 2, r#"{"id":2,"peerURLs":["http://c:1"]}"#)),
            Ok(())
        );
        assert_eq!(members.present[&2], Member { url: "http://c:1".into(), learner: true });

        let promotion = r#"{"id":2,"peerURLs":null,"isPromote":true}"#;
        assert_eq!(members.apply(&change(Kind::AddNode, 2, promotion)), Ok(()));
        assert_eq!(
            members.apply(&change(Kind::AddNode, 2, promotion)),
            Err(api::Error::MemberNotLearner)
        );

        assert_eq!(members.apply(&change(Kind::RemoveNode, 2, "")), Ok(()));
        assert_eq!(members.apply(&change(Kind::AddNode, 2, b)), Err(api::Error::MemberNotFound));
        assert_eq!(members.present.len(), 1);
    }
}
