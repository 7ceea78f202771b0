//! Finds out whether this member's data is intact, and whether its peers have the same.
//!
//! Raft assumes that a member's disk holds what the member wrote. Damaged disks break that
//! assumption, and so do operators who copy, restore or roll back files. A member therefore asks
//! five questions, each of which one type answers without I/O:
//!
//! * [`History`](history::History): Do we have the same past? If not, we ignore each other.
//! * [`Evidence`](evidence::Evidence): Whose data is right? An outvoted member stops, and a
//!   disputed one keeps its data.
//! * [`Floor`](floor::Floor): Did I forget something? If so, I vote only for logs that have it.
//! * [`Rights`](rights::Rights): Did I begin empty, or has my cluster gone on without me?
//! * [`Restart`](crate::repair::Restart): Why did I stop, and which files must be replaced?
//!
//! The first four form the member's [`Provenance`](provenance::Provenance), which [`mod@format`]
//! encodes. The other modules supply the facts: [`reconcile`] from etcd's files, [`lineage`] from
//! raft messages, [`comparison`] from the peers' [`status`], and [`snapshot_check`] from the
//! leader's database snapshots. [`wait`] reports and ends the waits that result.

pub mod comparison;
pub mod corruption;
pub mod evidence;
pub mod floor;
pub mod format;
pub mod history;
pub mod lineage;
pub mod provenance;
pub mod reconcile;
pub mod rights;
pub mod snapshot_check;
pub mod status;
pub mod tally;
pub mod terms;
pub mod verify;
pub mod wait;
