//! Decides how a member with a WAL starts. `docs/internals/recovery.md` gives the reasons.

use crate::Fatal;
use api::LogPosition;

/// What `inspect` has found, and the flags that matter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Facts {
    pub backend: Backend,
    pub log: Log,
    pub doubt: Doubt,
    /// Whether no other member can have this member's entries.
    pub is_sole_voter: bool,
    /// Whether `--force-new-cluster` is set, and has not merely been left in place.
    pub is_forced: bool,
    pub has_autopilot: bool,
}

/// How the backend relates to the WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backend {
    /// The WAL has all entries after it.
    Matches,
    /// It is missing, and the WAL has all entries from the first one on.
    Missing,
    /// A database snapshot from the leader was about to replace it.
    Installing,
    /// It is missing or old, and the WAL no longer has the entries that it lacks.
    Behind,
    /// It has applied entries beyond the end of the WAL, and lists this member.
    Ahead,
    /// It has applied an entry of a later term than the WAL has at that index.
    Overtaking,
    /// It is ahead, but does not list this member or record its term.
    Unusable,
    /// It was restored, or belongs to another history than the WAL in some other way.
    Foreign,
}

/// Whether the WAL has all records that were synced. A torn write was never synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Log {
    Intact,
    LostEnd,
    /// Later records are readable, and a start would erase them.
    LostMiddle,
}

/// The quarantine that still describes these files. Any other only sets a vote floor, or has been
/// settled by the inspection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Doubt {
    None,
    Diverged,
    /// The member may have acknowledged entries up to this position.
    Resyncing(LogPosition),
    Undone,
}

/// What a start does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    Run,
    RebuildBackend,
    FinishInstall,
    RebuildWal,
    /// Change nothing, and fail. A [repair](crate::repair) may apply the remedy, if there is one.
    Refuse(Refusal, Option<Remedy>),
}

/// The fact that prevents a start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    ForeignBackend,
    Indexes,
    LostRecords,
    Quarantine,
}

/// What a [repair](crate::repair) must do for a member that cannot start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// Rebuild the WAL on the member's own backend.
    ReplaceWal,
    /// Copy a peer's backend, and rebuild the WAL on that.
    CopyBackend,
    /// Like `CopyBackend` if a quorum runs. Otherwise start with this vote floor.
    Resync(LogPosition),
}

/// A start that has failed.
#[derive(Debug)]
pub struct BootError {
    pub error: Fatal,
    /// `None` if no repair can help.
    pub remedy: Option<Remedy>,
}

impl Facts {
    /// Returns the decision of the first row that applies.
    #[rustfmt::skip]
    pub fn decide(self) -> Decision {
        use {Backend::*, Decision::*, Log::*, Refusal::*, Remedy::*};
        use Doubt::{Diverged, Resyncing, Undone};
        let Facts { backend, log, doubt, is_sole_voter, is_forced, has_autopilot } = self;

        match (backend,   log,         doubt,         is_sole_voter, is_forced, has_autopilot) {
            (Foreign,    _,           _,             _,     _,     _   ) => Refuse(ForeignBackend, None),
            (Behind,     _,           _,             _,     _,     _   ) => Refuse(Indexes, Some(CopyBackend)),
            (Unusable,   _,           _,             _,     _,     _   ) => Refuse(Indexes, Some(ReplaceWal)),
            (Ahead,      _,           _,             _,     true,  _   ) => Refuse(Indexes, Some(ReplaceWal)),
            (_,          LostMiddle,  _,             true,  _,     _   ) => Refuse(LostRecords, None),
            (_,          _,           Diverged,      _,     _,     _   ) => Refuse(Quarantine, Some(CopyBackend)),
            (_,          _,           Resyncing(at), _,     _,     true) => Refuse(Quarantine, Some(Resync(at))),
            (_,          _,           Undone,        _,     false, _   ) => Refuse(Quarantine, None),
            (_, LostEnd | LostMiddle, _,             false, _,     _   ) => RebuildWal,
            (Ahead | Overtaking, _,   _,             _,     false, _   ) => RebuildWal,
            (Installing, _,           _,             _,     _,     _   ) => FinishInstall,
            (Missing,    _,           _,             _,     _,     _   ) => RebuildBackend,
            (Matches | Overtaking, _, _,             _,     _,     _   ) => Run,
        }
    }
}

/// Files that cannot be read yield no [`Facts`], so the bad file alone decides the remedy.
impl From<Fatal> for BootError {
    fn from(error: Fatal) -> BootError {
        let remedy = match &error {
            Fatal::Damaged(_) | Fatal::Unreadable(_) => Some(Remedy::CopyBackend),
            Fatal::WalDamaged(_) => Some(Remedy::ReplaceWal),
            Fatal::Wal(e) if e.is_damage() || e.is_unreadable() => Some(Remedy::ReplaceWal),
            _ => None,
        };
        BootError { error, remedy }
    }
}

impl From<BootError> for Fatal {
    fn from(failure: BootError) -> Fatal {
        failure.error
    }
}

impl std::fmt::Display for Decision {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Decision::Run => "replay the WAL on the database",
            Decision::RebuildBackend => "rebuild the missing database from the WAL",
            Decision::FinishInstall => "finish installing the leader's database snapshot",
            Decision::RebuildWal => "rebuild the WAL on the database, and keep the old one",
            Decision::Refuse(..) => "refuse, and change no file",
        })
    }
}
