//! The `recover` command. Finds the most up-to-date of a cluster's surviving data directories, reports what would be lost, and creates the first member of a new cluster from it.
//!
//! ```text
//! directories ─► WALs, databases ─► sort by (term, index) ─► report     (inputs are not modified)
//!                best database + its unapplied entries ─► snapshot restore ─► --data-dir
//! ```
//! An entry is committed once a quorum has it, and every later leader has it too (Raft §5.4). Among the logs of a quorum, the one with the highest last (term, index) therefore holds every acknowledged write. With less than a quorum, entries that only the missing members had are lost. A WAL that is corrupted in the middle does not count toward the quorum, because it has lost entries that its member acknowledged.
//!
//! All entries of the chosen WAL are kept, even those past its commit index, because the commit index is only recorded with later writes.

mod make;
mod report;

use crate::restore::{FLAGS as RESTORE, Plan};
use crate::standing::Standing;
use crate::{Format, file};
use cobra::{Call, Exit, Flag, Kind, tell};
use std::path::Path;

/// Flags of `recover`: those of `snapshot restore` that do not concern the snapshot file.
pub static FLAGS: &[Flag] = &[
    Flag::new("data-dir", Kind::Text, "", "Path to the output data directory (if not set, only print the report)"),
    Flag::new(
        "wal-dir",
        Kind::Text,
        "",
        "Path to the output WAL directory (use --data-dir if none given). For an input WAL directory, use DATA-DIR=WAL-DIR",
    ),
    RESTORE[2],
    RESTORE[3],
    RESTORE[4],
    RESTORE[5],
    RESTORE[8],
    RESTORE[9],
];

/// An input data directory, with its state or the reason why it is unusable.
struct Found {
    dir: String,
    /// The WAL directory, if it is outside the data directory.
    wal_dir: Option<String>,
    standing: Result<Standing, String>,
}

impl Found {
    /// Formats the directory as a command line argument: `DIR` or `DIR=WAL-DIR`.
    fn typed(&self) -> String {
        match &self.wal_dir {
            Some(wal_dir) => format!("{}={wal_dir}", self.dir),
            None => self.dir.clone(),
        }
    }
}

/// Splits a `DIR[=WAL-DIR]` argument. An existing path that contains `=` is not split.
fn place(word: &str) -> (String, Option<String>) {
    match word.split_once('=') {
        Some((dir, wal_dir)) if !Path::new(word).exists() => (dir.to_owned(), Some(wal_dir.to_owned())),
        _ => (word.to_owned(), None),
    }
}

/// The ranked input directories and the number of voters that they cover.
struct Finding {
    /// Input directories, with the most up-to-date first and unusable ones last.
    found: Vec<Found>,
    /// Number of voters, according to the most up-to-date directory.
    voters: usize,
    /// Number of voters that have a usable input directory with an intact WAL.
    present: usize,
}

impl Finding {
    fn best(&self) -> Option<&Standing> {
        self.found.first().and_then(|found| found.standing.as_ref().ok())
    }

    fn is_quorum(&self) -> bool {
        self.present > self.voters / 2
    }
}

/// Runs `recover DIR…`.
pub fn run(call: &mut Call) -> Result<(), Exit> {
    let format = Format::from_flags(&call.given)?;
    if call.args().is_empty() {
        return Err(Exit::arguments("recover requires the data directories of the surviving members as arguments"));
    }
    let finding = look(call)?;
    report::print(&finding, format)?;
    let Some(best) = finding.best() else {
        return Err(Exit::error("none of the directories can be used: restore a snapshot (etcdutl snapshot restore)"));
    };
    if let Some(data) = best.v2_data().ok().filter(|data| !data.is_empty()) {
        tell(format!("Warning: {} holds {data}; v2 data is not copied to the new cluster", best.dir.display()));
    }
    if call.given.text("data-dir").is_empty() {
        report::next(&finding);
        return Ok(());
    }
    let plan = Plan::new(call, &best.dir.join("member/snap/db"))?;
    plan.vacant()?;
    make::make(best, &plan)?;
    tell(format!("{} holds the first member of a new cluster", plan.data_dir.display()));
    Ok(())
}

/// Reads and ranks all input directories.
fn look(call: &Call) -> Result<Finding, Exit> {
    let patience = file::lock_timeout(call);
    let mut found: Vec<Found> = (0..call.args().len())
        .map(|at| {
            let (dir, wal_dir) = place(&call.arg(at));
            let standing = Standing::of(Path::new(&dir), wal_dir.as_deref().map(Path::new), patience);
            Found { dir, wal_dir, standing: standing.map_err(|exit| exit.error.unwrap_or_default()) }
        })
        .collect();
    let order = |found: &Found| found.standing.as_ref().ok().map(|standing| (standing.last(), standing.applied));
    found.sort_by_key(|found| std::cmp::Reverse(order(found)));
    one_cluster(&found)?;
    let usable: Vec<&Standing> = found.iter().filter_map(|found| found.standing.as_ref().ok()).collect();
    let voters = usable.first().map(|best| best.voters()).unwrap_or_default();
    let is_whole = |id: u64| usable.iter().any(|standing| standing.member == id && standing.damage.is_none());
    let present = voters.iter().filter(|id| is_whole(**id)).count();
    Ok(Finding { voters: voters.len(), present, found })
}

/// Fails if the directories belong to different clusters, because their logs cannot be compared.
fn one_cluster(found: &[Found]) -> Result<(), Exit> {
    let mut usable = found.iter().filter_map(|found| found.standing.as_ref().ok());
    let Some(first) = usable.next() else { return Ok(()) };
    match usable.find(|other| other.cluster != first.cluster) {
        None => Ok(()),
        Some(other) => Err(Exit::error(format!(
            "{} belongs to cluster {:x} and {} to cluster {:x}: pass directories of one cluster",
            first.dir.display(),
            first.cluster,
            other.dir.display(),
            other.cluster
        ))),
    }
}
