//! The `recover` command. Finds the most up-to-date of a cluster's surviving data directories,
//! reports what would be lost, and creates the first member of a new cluster from it.
//!
//! ```text
//! directories ─► WALs, databases ─► sort by (term, index) ─► report     (inputs are not modified)
//!                best database + its unapplied entries ─► snapshot restore ─► --data-dir
//! ```
//! An entry is committed once a quorum has it, and every later leader has it too (Raft §5.4). Among
//! the logs of a quorum, the one with the highest last (term, index) therefore holds every
//! acknowledged write. With less than a quorum, entries that only the missing members had are lost.
//! A WAL that is corrupted in the middle does not count toward the quorum, because it has lost
//! entries that its member acknowledged.
//!
//! All entries of the chosen WAL are kept, even those past its commit index, because the commit
//! index is only recorded with later writes.

mod create;
mod in_place;
mod report;

use crate::member_state::MemberState;
use crate::restore::{FLAGS as RESTORE, RestorePlan};
use crate::{Format, file};
use api::MemberId;
use cli::{Call, Exit, Flag, Kind, eprint_line};
use disk::RealDisk;
use std::path::Path;

/// Flags of `recover`: those of `snapshot restore` that do not concern the snapshot file.
pub static FLAGS: &[Flag] = &[
    Flag::new(
        "data-dir",
        Kind::Text,
        "",
        "Path to the output data directory (if not set, only print the report)",
    ),
    Flag::new(
        "wal-dir",
        Kind::Text,
        "",
        "Path to the output WAL directory (use --data-dir if none given). For an input WAL \
         directory, use DATA-DIR=WAL-DIR",
    ),
    Flag::switch(
        "in-place",
        "Turn the given data directory into a new cluster of one member, with its revision bumped \
         by one billion and marked compacted. The old files are kept in member/damaged",
    ),
    RESTORE[2],
    RESTORE[3],
    RESTORE[4],
    RESTORE[5],
    RESTORE[8],
    RESTORE[9],
];

/// An input data directory, with its state or the reason why it is unusable.
struct Candidate {
    dir: String,
    /// The WAL directory, if it is outside the data directory.
    wal_dir: Option<String>,
    state: Result<MemberState, String>,
}

impl Candidate {
    /// Formats the directory as a command line argument: `DIR` or `DIR=WAL-DIR`.
    fn to_arg(&self) -> String {
        match &self.wal_dir {
            Some(wal_dir) => format!("{}={wal_dir}", self.dir),
            None => self.dir.clone(),
        }
    }
}

/// Splits a `DIR[=WAL-DIR]` argument. An existing path that contains `=` is not split.
fn parse_dir_arg(arg: &str) -> (String, Option<String>) {
    match arg.split_once('=') {
        Some((dir, wal_dir)) if !Path::new(arg).exists() => {
            (dir.to_owned(), Some(wal_dir.to_owned()))
        }
        _ => (arg.to_owned(), None),
    }
}

/// The data directories given to `recover`, ranked by how up to date they are, and how many of the
/// cluster's voters they represent.
struct Assessment {
    /// Input directories, with the most up-to-date first and unusable ones last.
    candidates: Vec<Candidate>,
    /// Number of voters, according to the most up-to-date directory.
    voters: usize,
    /// Number of voters that have a usable input directory with an intact WAL.
    present: usize,
}

impl Assessment {
    fn best(&self) -> Option<&MemberState> {
        self.candidates.first().and_then(|candidate| candidate.state.as_ref().ok())
    }

    fn is_quorum(&self) -> bool {
        self.present > self.voters / 2
    }
}

/// Runs `recover DIR…`.
pub fn run(call: &mut Call) -> Result<(), Exit> {
    let format = Format::from_flags(&call.parsed)?;
    if call.args().is_empty() {
        return Err(Exit::arguments(
            "recover requires the data directories of the surviving members as arguments",
        ));
    }

    let mut in_place = None;
    if call.parsed.is_true("in-place") {
        match in_place::prepare(call)? {
            Some(layout) => in_place = Some(layout),
            None if format == Format::Json => return cli::print_line(r#"{"resumed":true}"#),
            None => return Ok(()),
        }
    }

    let assessment = assess(call)?;
    report::print(&assessment, format)?;

    let Some(best) = assessment.best() else {
        return Err(Exit::error(
            "none of the directories can be used; see the remarks. If only a WAL is damaged, start \
             that member with --autopilot and --force-new-cluster, which rebuilds it. Otherwise \
             restore a snapshot (etcdutl snapshot restore FILE --data-dir NEW-DIR \
             --bump-revision=1000000000 --mark-compacted)",
        ));
    };
    if let Ok(data) = best.v2_data()
        && !data.is_empty()
    {
        eprint_line(format!(
            "Warning: {} holds {data}; v2 data is not copied to the new cluster",
            best.dir.display()
        ));
    }

    if let Some(layout) = in_place {
        return in_place::run(best, &layout);
    }
    if call.parsed.text("data-dir").is_empty() {
        report::print_next_steps(&assessment);
        return Ok(());
    }

    let plan = RestorePlan::new(call, &best.dir.join("member/snap/db"))?;
    plan.ensure_target_empty()?;

    let disk = RealDisk::shared();
    plan.execute(|db_path| {
        create::with_survivor(best, |survivor| survivor.write_database(&disk, db_path).map(drop))
    })?;

    eprint_line(format!("{} holds the first member of a new cluster", plan.data_dir.display()));
    Ok(())
}

/// Reads and ranks all input directories.
fn assess(call: &Call) -> Result<Assessment, Exit> {
    let lock_timeout = file::lock_timeout(call);
    let load = |index: usize| {
        let (dir, wal_dir) = parse_dir_arg(&call.arg(index));
        let state =
            MemberState::load(Path::new(&dir), wal_dir.as_deref().map(Path::new), lock_timeout);
        Candidate { dir, wal_dir, state: state.map_err(|exit| exit.error.unwrap_or_default()) }
    };
    let mut candidates: Vec<Candidate> = (0..call.args().len()).map(load).collect();

    // An unusable directory has the key `None`, which sorts last in descending order.
    let order = |candidate: &Candidate| {
        candidate.state.as_ref().ok().map(|state| (state.last(), state.applied))
    };
    candidates.sort_by_key(|candidate| std::cmp::Reverse(order(candidate)));
    ensure_same_cluster(&candidates)?;

    let usable: Vec<&MemberState> =
        candidates.iter().filter_map(|candidate| candidate.state.as_ref().ok()).collect();
    let voters = usable.first().map(|best| best.voters()).unwrap_or_default();

    let is_complete = |state: &MemberState| state.damage.is_none() && !state.has_lost_entries;
    let is_intact =
        |id: MemberId| usable.iter().any(|state| state.member_id == id && is_complete(state));
    let present = voters.iter().filter(|id| is_intact(**id)).count();
    Ok(Assessment { voters: voters.len(), present, candidates })
}

/// Fails if the directories belong to different clusters or histories, because their logs cannot be
/// compared.
fn ensure_same_cluster(candidates: &[Candidate]) -> Result<(), Exit> {
    let mut usable = candidates.iter().filter_map(|candidate| candidate.state.as_ref().ok());
    let Some(first) = usable.next() else { return Ok(()) };

    let is_foreign =
        |other: &&MemberState| other.cluster_id == first.cluster_id && other.is_foreign_to(first);
    if let Some(other) = usable.clone().find(is_foreign) {
        return Err(Exit::error(format!(
            "{} and {} have the same cluster ID but different histories: pass directories of the \
             history that you want to keep",
            first.dir.display(),
            other.dir.display()
        )));
    }

    match usable.find(|other| other.cluster_id != first.cluster_id) {
        None => Ok(()),
        Some(other) => Err(Exit::error(format!(
            "{} belongs to cluster {:x} and {} to cluster {:x}: pass directories of one cluster",
            first.dir.display(),
            first.cluster_id,
            other.dir.display(),
            other.cluster_id
        ))),
    }
}
