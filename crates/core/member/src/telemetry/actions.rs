//! The actions that a member takes without an operator, and how often it took each.

use crate::Member;

/// An action that a member takes without an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Returned free space in the backend file to the file system.
    Reclaim,
    /// Deactivated an alarm whose cause is gone.
    ClearAlarm,
    /// Compacted early because the database neared its quota.
    Compact,
    /// Replaced its backend with a peer's.
    Resync,
    /// Rebuilt its WAL, or took a damaged segment out of use.
    RepairWal,
    /// Stopped waiting for entries that no member has.
    AcceptLoss,
    /// Promoted a learner.
    Promote,
    /// Joined the cluster under a new ID after it lost its data.
    Rejoin,
    /// Removed a dead member.
    RemoveDead,
    /// Removed a member that has lost its data, so that its machine can rejoin.
    RemoveWiped,
    /// Started a leadership transfer to a member of higher priority.
    TransferLeadership,
    /// Gave up the leadership, because a quorum made no progress.
    StepDown,
}

impl Action {
    /// All actions, with their values of the `action` metric label.
    const LABELS: &[(Action, &str)] = &[
        (Action::Reclaim, "reclaim"),
        (Action::ClearAlarm, "clear_alarm"),
        (Action::Compact, "compact"),
        (Action::Resync, "resync"),
        (Action::RepairWal, "repair_wal"),
        (Action::AcceptLoss, "accept_loss"),
        (Action::Promote, "promote"),
        (Action::Rejoin, "rejoin"),
        (Action::RemoveDead, "remove_dead"),
        (Action::RemoveWiped, "remove_wiped"),
        (Action::TransferLeadership, "transfer_leadership"),
        (Action::StepDown, "step_down"),
    ];

    /// Returns all actions.
    pub(crate) fn all() -> impl Iterator<Item = Action> {
        Action::LABELS.iter().map(|(action, _)| *action)
    }

    /// Returns a sentence about the action that lacks only the member's name at its start.
    pub(crate) fn description(self) -> &'static str {
        match self {
            Action::Reclaim => "shrank its database file",
            Action::ClearAlarm => "cleared an alarm whose cause was gone",
            Action::Compact => "compacted the history, because the database neared its quota",
            Action::Resync => "replaced its database with a peer's",
            Action::RepairWal => "repaired its WAL",
            Action::AcceptLoss => "went on without entries that it may once have had",
            Action::Promote => "promoted a learner that had caught up",
            Action::Rejoin => "rejoined after it had lost its data",
            Action::RemoveDead => "removed a dead member",
            Action::RemoveWiped => "removed a member that had lost its data",
            Action::TransferLeadership => "transferred leadership to a member of higher priority",
            Action::StepDown => "stepped down as the leader, because a quorum was stalled",
        }
    }
}

/// Number of times that a member took each [`Action`] since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ActionCounts([u64; Action::LABELS.len()]);

impl ActionCounts {
    /// Returns how often `action` was taken.
    pub fn get(&self, action: Action) -> u64 {
        self.0[action as usize]
    }

    pub(crate) fn record(&mut self, action: Action) {
        self.0[action as usize] += 1;
    }

    /// Returns the metric label and the count of every action.
    pub fn by_label(&self) -> impl Iterator<Item = (&'static str, u64)> {
        Action::LABELS.iter().map(|(action, label)| (*label, self.get(*action)))
    }
}

impl<T> Member<T> {
    /// Counts an automatic action for the metrics. The caller logs the reason.
    pub fn record_action(&mut self, action: Action) {
        self.counters.actions.record(action);
    }
}
