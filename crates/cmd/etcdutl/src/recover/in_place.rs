//! `recover --in-place`: turns a data directory into a new cluster of one member.
//!
//! The new files are built in a subdirectory and then atomically exchanged with the old ones, so a
//! crash leaves either the old or the new member.

use super::{FLAGS, create, parse_dir_arg};
use crate::cluster::Cluster;
use crate::member_state::MemberState;
use crate::restore::RestorePlan;
use cli::{Call, Exit, eprint_line};

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// Rejects the arguments that only apply to a recovery into another directory.
pub fn check_arguments(call: &Call) -> Result<(), Exit> {
    let has_flags =
        FLAGS.iter().any(|flag| flag.name != "in-place" && call.parsed.is_set(flag.name));
    if has_flags || call.args().len() > 1 || parse_dir_arg(&call.arg(0)).1.is_some() {
        return Err(Exit::arguments(
            "--in-place takes one data directory that contains its WAL, and no flags for the new \
             cluster; otherwise use --data-dir",
        ));
    }
    Ok(())
}

/// Replaces the files of `old`. The member keeps its name and peer URLs, and gets new IDs.
pub fn run(old: &MemberState) -> Result<(), Exit> {
    let Some(member) = old.members.get(&old.member_id) else {
        return Err(Exit::error(
            "this member is not in its own member list; use --data-dir instead of --in-place",
        ));
    };
    let urls = [(member.name.clone(), member.peer_urls.clone().unwrap_or_default())].into();
    // Deriving the token from the old cluster ID keeps the old members out of the new cluster.
    let token = format!("before-recovery-{:x}", old.cluster_id);
    let cluster = Cluster::new(&urls, &token).map_err(Exit::error)?;
    let plan =
        RestorePlan::sole_member(&old.dir.join("member/snap/db"), old.dir.join(token), cluster);
    plan.ensure_target_empty()?;
    create::create_member(old, &plan)?;
    exchange(&old.dir, &plan.data_dir).map_err(|e| {
        Exit::error(format!(
            "cannot exchange the member directories in {} and {}: {e}",
            old.dir.display(),
            plan.data_dir.display()
        ))
    })?;
    eprint_line(format!(
        "{} now holds the only member of a new cluster, and its old files are in {}. Start it, and \
         then start the other members with empty data directories and --join or --autopilot.",
        old.dir.display(),
        plan.data_dir.display()
    ));
    Ok(())
}

fn exchange(old: &Path, new: &Path) -> io::Result<()> {
    set_owner(new, &old.join("member").metadata()?)?;
    platform::exchange(&old.join("member"), &new.join("member"))?;
    [old, new].into_iter().try_for_each(|dir| File::open(dir)?.sync_all())
}

/// Gives `path` and everything in it the owner of `like`, and makes all of it durable.
fn set_owner(path: &Path, like: &Metadata) -> io::Result<()> {
    if path.symlink_metadata()?.is_dir() {
        path.read_dir()?.try_for_each(|entry| set_owner(&entry?.path(), like))?;
    }
    std::os::unix::fs::lchown(path, Some(like.uid()), Some(like.gid()))?;
    File::open(path)?.sync_all()
}
