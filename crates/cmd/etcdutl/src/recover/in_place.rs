//! `recover --in-place`: turns a data directory into a new cluster of one member.
//!
//! The result is that of `etcdctl cluster recover`. The old files go to `member/damaged`, and
//! `undo-repair` can put them back.

use super::{FLAGS, create, parse_dir_arg};
use crate::member_state::MemberState;
use crate::{file, verify};
use api::{Identity, LogPosition};
use cli::{Call, Exit, eprint_line};
use disk::RealDisk;
use member::Layout;
use member::repair::{self, RecoveryPoint, Resumed};
use std::path::Path;

/// Rejects the arguments that only apply to a recovery into another directory, and finishes an
/// interrupted replacement of the files. Returns their layout, or `None` if that has completed an
/// earlier run of this command.
pub fn prepare(call: &Call) -> Result<Option<Layout>, Exit> {
    let has_flags =
        FLAGS.iter().any(|flag| flag.name != "in-place" && call.parsed.is_set(flag.name));
    if has_flags || call.args().len() > 1 {
        return Err(Exit::arguments(
            "--in-place takes one data directory, and no flags for the new cluster; otherwise use \
             --data-dir",
        ));
    }

    let (dir, wal_dir) = parse_dir_arg(&call.arg(0));
    let layout = Layout::new(Path::new(&dir), wal_dir.as_deref().map(Path::new));
    let resumed = repair::resume(&RealDisk::shared(), &layout).map_err(Exit::error)?;
    if resumed != Resumed::Recovery {
        return Ok(Some(layout));
    }

    file::restore_owner(&layout)?;
    eprint_line(format!("Finished the interrupted recovery of {dir}."));
    Ok(None)
}

/// Replaces the files of `old`. The member keeps its ID, name and peer URLs.
pub fn run(old: &MemberState, layout: &Layout) -> Result<(), Exit> {
    let Some(own) = old.members.get(&old.member_id) else {
        return Err(Exit::error(
            "this member is not in its own member list; use --data-dir instead of --in-place",
        ));
    };

    // Describe the new cluster, which has only this member.
    let peer_urls = own.peer_urls.clone().unwrap_or_default();
    let identity = Identity { cluster_id: old.cluster_id, member_id: old.member_id };
    let cluster = repair::successor(identity, own.name.clone(), peer_urls);

    // Build its files in a staging directory.
    let disk = RealDisk::shared();
    let staged = create::with_survivor(old, |survivor| {
        survivor.stage(&disk, layout, &cluster, Default::default())
    });
    if let Err(error) = staged.and_then(|staging| verify::directory(&staging.data, None)) {
        let _ = repair::discard_staging(&disk, layout);
        return Err(error);
    }

    // Replace the old files with them.
    let (term, index) = old.last();
    let point = RecoveryPoint { cluster_id: cluster.cluster_id, last: LogPosition { term, index } };
    let reason = "an operator has run etcdutl recover --in-place".to_owned();
    let kept = repair::commit_recovery(&disk, layout, reason, point);
    // The owner is restored even if the commit has failed.
    file::restore_owner(layout)?;
    let kept = kept.map_err(Exit::error)?;

    eprint_line(format!(
        "{} now holds the only member of a new cluster, and its old files are in {}. Start it, and \
         then start the other members with empty data directories and --join or --autopilot.",
        layout.data.display(),
        kept.display()
    ));
    Ok(())
}
