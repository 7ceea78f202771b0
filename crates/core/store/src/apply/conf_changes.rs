//! Applies committed changes of the cluster membership.

use super::results::ConfChangeResult;
use crate::backend::{ChangeContext, Member};
use crate::error::Error;
use crate::store::Store;
use api::MemberId;
use api::raft::{ConfChange, ConfChangeKind, Entry};

impl Store {
    /// Validates a conf change and applies it to the cluster membership.
    ///
    /// # Errors
    /// Returns `Fatal` if the change or its context cannot be decoded.
    pub fn apply_conf_change(&mut self, entry: &Entry) -> Result<ConfChangeResult, Error> {
        assert!(self.partial.is_none(), "the previous entry is still partially applied");

        let fatal = |e: &dyn std::fmt::Display| {
            Error::Fatal(format!("log entry {} contains an invalid conf change: {e}", entry.index))
        };
        let mut change = ConfChange::decode(entry.data.clone()).map_err(|e| fatal(&e))?;
        let request_id = change.id;

        if entry.index <= self.state.index {
            return Ok(ConfChangeResult { request_id, change: None, reply: Ok(()) });
        }

        let context = match change.kind {
            ConfChangeKind::RemoveNode => ChangeContext::default(),
            _ => serde_json::from_slice::<ChangeContext>(&change.context).map_err(|e| fatal(&e))?,
        };

        let reply = self.check_conf_change(&change, &context);
        match &reply {
            Ok(()) => {
                self.log_member_change(&change, &context);
                self.change_members(&change, context);
            }
            Err(error) => {
                tracing::error!("shouldApplyV3" = true, %error, "Validation on configuration change failed");
                change.node_id = MemberId::NONE;
            }
        }

        self.advance(entry, false);
        Ok(ConfChangeResult { request_id, change: Some(change), reply })
    }

    fn check_conf_change(
        &self,
        change: &ConfChange,
        context: &ChangeContext,
    ) -> Result<(), api::Error> {
        let id = change.node_id;
        let known = self.state.members.get(&id);
        if self.state.removed.contains(&id) {
            return Err(api::Error::MemberNotFound);
        }

        let urls = context.member.peer_urls.as_deref().unwrap_or_default();
        let mut others = self.state.members.values().filter(|m| m.id != id);
        let is_url_taken = others.any(|member| {
            let member_urls = member.peer_urls.as_deref().unwrap_or_default();
            member_urls.iter().any(|url| urls.contains(url))
        });

        match change.kind {
            ConfChangeKind::AddNode | ConfChangeKind::AddLearnerNode if context.is_promote => {
                match known {
                    None => Err(api::Error::MemberNotFound),
                    Some(m) if !m.is_learner => Err(api::Error::MemberNotLearner),
                    Some(_) => Ok(()),
                }
            }
            ConfChangeKind::AddNode | ConfChangeKind::AddLearnerNode if known.is_some() => {
                Err(api::Error::MemberExist)
            }
            ConfChangeKind::UpdateNode | ConfChangeKind::RemoveNode if known.is_none() => {
                Err(api::Error::MemberNotFound)
            }
            // Reject removing the last voter, because raft needs at least one. Go etcd panics on
            // such an entry.
            ConfChangeKind::RemoveNode if self.state.conf_state.voters == [id] => {
                Err(api::Error::MemberNotEnoughStarted)
            }
            _ if is_url_taken => Err(api::Error::PeerURLExist),
            ConfChangeKind::AddLearnerNode if self.learners() >= self.options.max_learners => {
                Err(api::Error::TooManyLearners)
            }
            _ => Ok(()),
        }
    }

    fn learners(&self) -> usize {
        self.state.members.values().filter(|m| m.is_learner).count()
    }

    fn change_members(&mut self, change: &ConfChange, context: ChangeContext) {
        let id = change.node_id;
        let known = || self.state.members.get(&id).cloned().expect("the change was checked");

        let member = match change.kind {
            ConfChangeKind::RemoveNode => return self.remove_member(id),
            ConfChangeKind::UpdateNode => Member { peer_urls: context.member.peer_urls, ..known() },
            ConfChangeKind::AddNode if context.is_promote => {
                Member { is_learner: false, ..known() }
            }
            ConfChangeKind::AddNode => Member { id, is_learner: false, ..context.member },
            ConfChangeKind::AddLearnerNode => Member { id, is_learner: true, ..context.member },
        };

        self.put_member(member);
        self.derive_conf_state();
    }

    /// Logs a valid membership change with Go etcd's messages. Call it before the change is
    /// applied.
    fn log_member_change(&self, change: &ConfChange, context: &ChangeContext) {
        let cluster_id = format!("{:x}", self.state.identity.cluster_id.0);
        let local_member_id = format!("{:x}", self.state.identity.member_id.0);
        let id = format!("{:x}", change.node_id.0);
        let urls = |member: &Member| member.peer_urls.clone().unwrap_or_default();
        let before = self.state.members.get(&change.node_id).cloned().unwrap_or_default();

        match change.kind {
            ConfChangeKind::AddNode if context.is_promote => {
                tracing::info!(
                    cluster_id,
                    local_member_id,
                    promoted_member_id = id,
                    "promote member"
                );
            }
            ConfChangeKind::AddNode | ConfChangeKind::AddLearnerNode => tracing::info!(
                cluster_id,
                local_member_id,
                added_peer_id = id,
                added_peer_peer_urls = ?urls(&context.member),
                added_peer_is_learner = change.kind == ConfChangeKind::AddLearnerNode,
                "added member"
            ),
            ConfChangeKind::UpdateNode => tracing::info!(
                cluster_id,
                local_member_id,
                updated_remote_peer_id = id,
                updated_remote_peer_urls = ?urls(&context.member),
                updated_remote_peer_is_learner = before.is_learner,
                "updated member"
            ),
            ConfChangeKind::RemoveNode => tracing::info!(
                cluster_id,
                local_member_id,
                removed_remote_peer_id = id,
                removed_remote_peer_urls = ?urls(&before),
                removed_remote_peer_is_learner = before.is_learner,
                "removed member"
            ),
        }
    }
}
