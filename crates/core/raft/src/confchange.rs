//! Configuration changes: either simple changes of at most one voter, or changes through a joint
//! configuration.
//!
//! etcd proposes only V1 changes, which are always simple. Joint consensus (Raft dissertation,
//! section 4.3; `ConfChangeV2` in etcd-io/raft) is implemented for completeness.
//!
//! An invalid change returns an error and has no effect. The [tracker](crate::tracker) module lists
//! the invariants.

use crate::inflights::Inflights;
use crate::progress::Progress;
use crate::tracker::{MemberConfig, ProgressMap, Tracker};
use api::pb::raftpb as pb;
use api::raft::{ConfChange, ConfChangeKind, ConfState, Malformed};
use api::{LogIndex, MemberId};
use bytes::Bytes;
use prost::Message as _;
use std::fmt;

/// Specifies whether and how a `ConfChangeV2` uses joint consensus.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Transition {
    /// Changes the configuration in one step if at most one member changes, and otherwise behaves
    /// like `JointImplicit`.
    #[default]
    Auto,
    /// Enters a joint configuration and leaves it automatically.
    JointImplicit,
    /// Enters a joint configuration, which the application leaves by proposing an empty change.
    JointExplicit,
}

/// A change to one member, as part of a `ConfChangeV2`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConfChangeSingle {
    /// Whether the member is added, removed or updated.
    pub kind: ConfChangeKind,
    /// The member to change. If 0, the change is ignored.
    pub node_id: MemberId,
}

/// A configuration change that may affect several members. An empty change leaves a joint
/// configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfChangeV2 {
    /// Whether and how the change uses joint consensus.
    pub transition: Transition,
    /// The individual changes, applied in order.
    pub changes: Vec<ConfChangeSingle>,
    /// Opaque application data.
    pub context: Bytes,
}

impl ConfChangeV2 {
    /// Encodes the change as the payload of a log entry. The default value encodes to zero bytes.
    pub fn encode(&self) -> Vec<u8> {
        let change = |c: &ConfChangeSingle| pb::ConfChangeSingle {
            r#type: Some(c.kind as i32),
            node_id: (c.node_id != MemberId::NONE).then_some(c.node_id.0),
        };

        pb::ConfChangeV2 {
            transition: (self.transition != Transition::Auto).then_some(self.transition as i32),
            changes: self.changes.iter().map(change).collect(),
            context: (!self.context.is_empty()).then(|| self.context.clone()),
        }
        .encode_to_vec()
    }

    /// Decodes a change from the payload of a log entry.
    ///
    /// # Errors
    /// Fails if `bytes` is not a valid `ConfChangeV2`.
    pub fn decode(bytes: Bytes) -> Result<ConfChangeV2, Malformed> {
        let change = pb::ConfChangeV2::decode(bytes)?;

        let transition = match change.transition.unwrap_or(0) {
            0 => Transition::Auto,
            1 => Transition::JointImplicit,
            2 => Transition::JointExplicit,
            other => return Err(Malformed(format!("unknown conf change transition {other}"))),
        };

        let single = |c: pb::ConfChangeSingle| {
            Ok(ConfChangeSingle {
                kind: kind(c.r#type.unwrap_or(0))?,
                node_id: MemberId(c.node_id()),
            })
        };
        let changes = change.changes.into_iter().map(single).collect::<Result<_, Malformed>>()?;

        Ok(ConfChangeV2 { transition, changes, context: change.context.unwrap_or_default() })
    }

    /// Returns `Some(auto_leave)` if this change enters a joint configuration, and `None`
    /// otherwise.
    pub fn enters_joint(&self) -> Option<bool> {
        match self.transition {
            Transition::Auto if self.changes.len() <= 1 => None,
            Transition::Auto | Transition::JointImplicit => Some(true),
            Transition::JointExplicit => Some(false),
        }
    }

    /// Returns whether this change leaves a joint configuration.
    pub fn leaves_joint(&self) -> bool {
        self.transition == Transition::Auto && self.changes.is_empty()
    }
}

fn kind(number: i32) -> Result<ConfChangeKind, Malformed> {
    Ok(match number {
        0 => ConfChangeKind::AddNode,
        1 => ConfChangeKind::RemoveNode,
        2 => ConfChangeKind::UpdateNode,
        3 => ConfChangeKind::AddLearnerNode,
        other => return Err(Malformed(format!("unknown conf change type {other}"))),
    })
}

impl From<&ConfChange> for ConfChangeV2 {
    /// Converts a V1 change to a simple V2 change of one member.
    fn from(change: &ConfChange) -> ConfChangeV2 {
        let single = ConfChangeSingle { kind: change.kind, node_id: change.node_id };
        ConfChangeV2 {
            transition: Transition::Auto,
            changes: vec![single],
            context: change.context.clone(),
        }
    }
}

/// Formats the change as it appears in etcd-io/raft's log messages.
impl fmt::Display for ConfChangeV2 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "transition:ConfChangeTransition{:?}", self.transition)?;
        for c in &self.changes {
            write!(f, " changes:{{type:ConfChange{:?} node_id:{}}}", c.kind, c.node_id)?;
        }
        Ok(())
    }
}

/// The reason why a configuration change is invalid. The messages match those of etcd-io/raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeError {
    /// A simple change was applied to a joint configuration.
    SimpleInJoint,
    /// A simple change affects more than one voter.
    MultipleVoters,
    /// The change enters a joint configuration, but the configuration is already joint.
    AlreadyJoint,
    /// The change enters a joint configuration, but the configuration has no voters.
    JointWithoutVoters,
    /// The change leaves a joint configuration, but the configuration is not joint.
    NotJoint,
    /// No voter would remain after the change.
    RemovedAllVoters,
}

impl fmt::Display for ChangeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ChangeError::SimpleInJoint => "can't apply simple config change in joint config",
            ChangeError::MultipleVoters => {
                "more than one voter changed without entering joint config"
            }
            ChangeError::AlreadyJoint => "config is already joint",
            ChangeError::JointWithoutVoters => "can't make a zero-voter config joint",
            ChangeError::NotJoint => "can't leave a non-joint config",
            ChangeError::RemovedAllVoters => "removed all voters",
        })
    }
}

impl std::error::Error for ChangeError {}

/// Computes a new configuration from the current one. Added members start in the probe state at
/// `last_index`.
pub struct Changer {
    config: MemberConfig,
    progress: ProgressMap,
    inflights: Inflights,
    last_index: LogIndex,
}

/// The new configuration and its members' progress, or the reason why the change is invalid.
pub type ChangeResult = Result<(MemberConfig, ProgressMap), ChangeError>;

impl Changer {
    /// Creates a changer for the tracker's current configuration. `last_index` is the last index of
    /// the log.
    pub fn new(tracker: &Tracker, last_index: LogIndex) -> Changer {
        Changer {
            config: tracker.config.clone(),
            progress: tracker.progress.clone(),
            inflights: tracker.inflights(),
            last_index,
        }
    }

    /// Applies `change` as a simple change, or by entering or leaving a joint configuration, as it
    /// specifies.
    ///
    /// # Errors
    /// Fails if the change is invalid for the current configuration.
    pub fn change(self, change: &ConfChangeV2) -> ChangeResult {
        if change.leaves_joint() {
            return self.leave_joint();
        }

        match change.enters_joint() {
            Some(auto_leave) => self.enter_joint(auto_leave, &change.changes),
            None => self.simple(&change.changes),
        }
    }

    /// Applies changes that affect at most one voter, without joint consensus.
    ///
    /// # Errors
    /// Fails if the configuration is joint, more than one voter would change, or no voter would
    /// remain.
    pub fn simple(mut self, changes: &[ConfChangeSingle]) -> ChangeResult {
        if self.config.is_joint() {
            return Err(ChangeError::SimpleInJoint);
        }

        let before = self.config.voters.incoming.clone();
        self.apply(changes)?;

        let after = &self.config.voters.incoming;
        let removed = before.iter().filter(|id| !after.contains(*id)).count();
        let added = after.iter().filter(|id| !before.contains(*id)).count();
        if removed + added > 1 {
            return Err(ChangeError::MultipleVoters);
        }

        self.finish()
    }

    /// Enters a joint configuration: the current voters become the outgoing set, and `changes`
    /// apply to the incoming set.
    ///
    /// # Errors
    /// Fails if the configuration is already joint, has no voters, or would have none.
    pub fn enter_joint(mut self, auto_leave: bool, changes: &[ConfChangeSingle]) -> ChangeResult {
        if self.config.is_joint() {
            return Err(ChangeError::AlreadyJoint);
        }
        if self.config.voters.incoming.is_empty() {
            return Err(ChangeError::JointWithoutVoters);
        }

        self.config.voters.outgoing = self.config.voters.incoming.clone();
        self.apply(changes)?;
        self.config.auto_leave = auto_leave;

        self.finish()
    }

    /// Leaves the joint configuration: drops the outgoing voters and turns `learners_next` into
    /// learners.
    ///
    /// # Errors
    /// Fails if the configuration is not joint.
    pub fn leave_joint(mut self) -> ChangeResult {
        if !self.config.is_joint() {
            return Err(ChangeError::NotJoint);
        }

        for id in std::mem::take(&mut self.config.learners_next) {
            self.config.learners.insert(id);
            if let Some(progress) = self.progress.get_mut(&id) {
                progress.is_learner = true;
            }
        }

        self.config.voters.outgoing = Default::default();
        self.config.auto_leave = false;

        let config = &self.config;
        self.progress
            .retain(|id, _| config.voters.incoming.contains(*id) || config.learners.contains(id));

        self.finish()
    }

    fn apply(&mut self, changes: &[ConfChangeSingle]) -> Result<(), ChangeError> {
        for change in changes.iter().filter(|c| c.node_id != MemberId::NONE) {
            match change.kind {
                ConfChangeKind::AddNode => self.make_voter(change.node_id),
                ConfChangeKind::AddLearnerNode => self.make_learner(change.node_id),
                ConfChangeKind::RemoveNode => self.remove(change.node_id),
                // An update only carries application data and does not affect consensus.
                ConfChangeKind::UpdateNode => {}
            }
        }

        if self.config.voters.incoming.is_empty() {
            return Err(ChangeError::RemovedAllVoters);
        }
        Ok(())
    }

    /// Adds `id` as a voter. A promoted learner keeps its progress.
    fn make_voter(&mut self, id: MemberId) {
        match self.progress.get_mut(&id) {
            Some(progress) => progress.is_learner = false,
            None => self.init_progress(id, false),
        }

        self.config.learners.remove(&id);
        self.config.learners_next.remove(&id);
        self.config.voters.incoming.insert(id);
    }

    /// Adds `id` as a learner or demotes it. An outgoing voter is demoted only when the joint
    /// configuration is left.
    fn make_learner(&mut self, id: MemberId) {
        let Some(mut progress) = self.progress.get(&id).cloned() else {
            self.init_progress(id, true);
            self.config.learners.insert(id);
            return;
        };
        if progress.is_learner {
            return;
        }

        self.remove(id);
        if self.config.voters.outgoing.contains(id) {
            self.config.learners_next.insert(id);
        } else {
            progress.is_learner = true;
            self.config.learners.insert(id);
        }
        self.progress.insert(id, progress);
    }

    fn remove(&mut self, id: MemberId) {
        self.config.voters.incoming.remove(id);
        self.config.learners.remove(&id);
        self.config.learners_next.remove(&id);

        if !self.config.voters.outgoing.contains(id) {
            self.progress.remove(&id);
        }
    }

    /// Creates the progress of a new member. It starts as recently active, so that the next quorum
    /// check does not make the leader step down.
    fn init_progress(&mut self, id: MemberId, is_learner: bool) {
        let next = self.last_index.max(LogIndex(1));
        let mut progress = Progress::new(next, self.inflights.clone(), is_learner);
        progress.recent_active = true;
        self.progress.insert(id, progress);
    }

    fn finish(self) -> ChangeResult {
        let voters = &self.config.voters;
        for (id, progress) in &self.progress {
            let in_learners = self.config.learners.contains(id);
            assert!(in_learners || voters.contains(*id), "{id} has progress but is not a member");
            assert_eq!(in_learners, progress.is_learner, "member {id} is both voter and learner");
        }

        let members = voters.ids().into_iter().chain(self.config.learners.iter().copied());
        for id in members {
            assert!(self.progress.contains_key(&id), "no progress for member {id}");
        }

        for id in &self.config.learners_next {
            assert!(
                voters.outgoing.contains(*id),
                "{id} is in learners_next but is not an outgoing voter"
            );
        }

        Ok((self.config, self.progress))
    }
}

/// Rebuilds the configuration described by a raft snapshot's `ConfState`, with all members probing
/// at `last_index`. `tracker` must be empty.
///
/// # Errors
/// Fails if `state` is not a valid configuration.
pub(crate) fn restore(
    mut tracker: Tracker,
    last_index: LogIndex,
    state: &ConfState,
) -> ChangeResult {
    assert!(tracker.progress.is_empty(), "a configuration is restored into an empty tracker");

    let changes = |kind, ids: &[MemberId]| {
        ids.iter().map(|id| ConfChangeSingle { kind, node_id: *id }).collect::<Vec<_>>()
    };

    // These changes turn the outgoing configuration, which may be empty, into the incoming one.
    let mut incoming = changes(ConfChangeKind::RemoveNode, &state.voters_outgoing);
    incoming.extend(changes(ConfChangeKind::AddNode, &state.voters));
    incoming.extend(changes(ConfChangeKind::AddLearnerNode, &state.learners));
    incoming.extend(changes(ConfChangeKind::AddLearnerNode, &state.learners_next));

    // A joint configuration is entered from its outgoing voters, so those are added first.
    let is_joint = !state.voters_outgoing.is_empty();
    let simple_changes = match is_joint {
        true => &changes(ConfChangeKind::AddNode, &state.voters_outgoing),
        false => &incoming,
    };
    for change in simple_changes {
        (tracker.config, tracker.progress) =
            Changer::new(&tracker, last_index).simple(std::slice::from_ref(change))?;
    }

    if is_joint {
        (tracker.config, tracker.progress) =
            Changer::new(&tracker, last_index).enter_joint(state.auto_leave, &incoming)?;
    }

    Ok((tracker.config, tracker.progress))
}
