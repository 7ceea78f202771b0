//! Decides how a member with a WAL starts. `docs/internals/recovery.md` gives the reasons.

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
    Resyncing,
    Undone,
}

/// What a start does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    Run,
    RebuildBackend,
    FinishInstall,
    RebuildWal,
    /// Change nothing, and fail. A [repair](crate::repair) may follow.
    Refuse(Refusal),
}

/// The fact that prevents a start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    ForeignBackend,
    Indexes,
    LostRecords,
    Quarantine,
}

impl Facts {
    /// Returns the decision of the first row that applies.
    #[rustfmt::skip]
    pub fn decide(self) -> Decision {
        use {Backend::*, Decision::*, Log::*, Refusal::*};
        let Facts { backend, log, doubt, is_sole_voter, is_forced, has_autopilot } = self;

        match (backend,         log,        doubt,            is_sole_voter, is_forced, has_autopilot) {
            (Foreign,           _,          _,                _,     _,     _   ) => Refuse(ForeignBackend),
            (Behind | Unusable, _,          _,                _,     _,     _   ) => Refuse(Indexes),
            (Ahead,             _,          _,                _,     true,  _   ) => Refuse(Indexes),
            (_,                 LostMiddle, _,                true,  _,     _   ) => Refuse(LostRecords),
            (_,                 _,          Doubt::Diverged,  _,     _,     _   ) => Refuse(Quarantine),
            (_,                 _,          Doubt::Resyncing, _,     _,     true) => Refuse(Quarantine),
            (_,                 _,          Doubt::Undone,    _,     false, _   ) => Refuse(Quarantine),
            (_,       LostEnd | LostMiddle, _,                false, _,     _   ) => RebuildWal,
            (Ahead | Overtaking, _,         _,                _,     false, _   ) => RebuildWal,
            (Installing,        _,          _,                _,     _,     _   ) => FinishInstall,
            (Missing,           _,          _,                _,     _,     _   ) => RebuildBackend,
            (Matches | Overtaking, _,       _,                _,     _,     _   ) => Run,
        }
    }
}

impl std::fmt::Display for Decision {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Decision::Run => "replay the WAL on the database",
            Decision::RebuildBackend => "rebuild the missing database from the WAL",
            Decision::FinishInstall => "finish installing the leader's database snapshot",
            Decision::RebuildWal => "rebuild the WAL on the database, and keep the old one",
            Decision::Refuse(_) => "refuse, and change no file",
        })
    }
}
