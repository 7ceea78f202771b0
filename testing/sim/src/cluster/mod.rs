//! Cluster simulation: production members on simulated machines, disks, clocks and network, with
//! fault injection.
//!
//! A run uses one event queue, one thread and one seed. The effects of a member's step, or of a
//! sync, become visible only when it completes, so a crash before then discards them. A fault phase
//! is followed by a fault-free liveness phase, in which the cluster must converge, serve requests,
//! and have lost no data.
//!
//! | Module | Contents |
//! |---|---|
//! | `plan` | the configuration generated from a seed |
//! | `world`, `node`, `net`, `queue` | the event loop, machines, links and time |
//! | `clients`, `operator`, `faults` | client requests, membership changes and fault injection |
//! | `joiners` | lost disks, `--join`, and the membership changes of autopilot |
//! | `replicas` | the rules of read replicas |
//! | `priorities` | the rules of leader priority, and a preferred member that keeps failing |
//! | `tenants` | a hostile tenant and an innocent one, with all features enabled |
//! | `hangs` | disks and links that hang or are slow, and the checks of readiness |
//! | `failovers` | closed connections, and the elections that they must and must not cause |
//! | `history` | the committed log and the model state after each entry |
//! | `shadow_wal` | the expected contents of each member's WAL |
//! | `checks` | safety invariants |
//! | `readers` | reads that run concurrently with the member |
//! | `db_snapshots` | database snapshots streamed to clients |
//! | `incoming` | database snapshots received from the leader |
//! | `repair` | damaged pages, divergence, and their repair by autopilot |
//! | `scenarios` | configurations that trigger known etcd bugs |
//! | `liveness` | the liveness phase and final checks |
//! | `repro` | shrinking a failing seed to a small reproducer |

mod backups;
mod checks;
mod clients;
mod db_snapshots;
pub mod failovers;
mod faults;
pub mod hangs;
mod history;
mod incoming;
mod joiners;
mod liveness;
mod net;
mod node;
mod operator;
mod plan;
mod priorities;
mod queue;
mod readers;
mod repair;
mod replicas;
mod repro;
mod scenarios;
mod shadow_wal;
pub mod tenants;
mod world;

pub(crate) use checks::permissions;
pub use plan::{FAULTS, Fault};
pub use repro::{Repro, Shrunk, shrink};
pub use scenarios::{SCENARIOS, Scenario};

use crate::streams::WATCH_OPTIONS;
use net::NetStats;
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::fmt::Write as _;
use std::panic::AssertUnwindSafe;
use std::rc::Rc;
use world::World;

/// Statistics of one cluster run. The same seed always produces the same report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// FNV-1a hash of the run's event times, messages, responses and states.
    pub trace: u64,
    pub members: u64,
    pub simulated_us: u64,
    pub events: u64,
    pub messages: u64,
    pub requests: u64,
    pub acknowledged: u64,
    pub ambiguous: u64,
    /// Number of writes that were rejected before being proposed.
    pub refused: u64,
    pub reads: u64,
    /// Number of responses from the small-read fast path and from RangeStream that were compared
    /// with the normal read path.
    pub alternate_responses: u64,
    /// Number of range reads that shared the result of an identical read that was already queued.
    pub shared_lists: u64,
    pub member_lists: u64,
    /// Number of reads that completed after their member had published a newer state.
    pub old_reads: u64,
    pub renewed: u64,
    pub expired: u64,
    pub lease_checkpoints: u64,
    /// Number of restarts at which a failed sync had left WAL data only in the page cache.
    pub stranded_wals: u64,
    /// Number of lease revocations forwarded from one member to another.
    pub revocations_forwarded: u64,
    /// Number of acknowledged writes checked to be durable on a majority.
    pub quorum_checks: u64,
    /// Number of HashKV results checked against the model.
    pub hashes: u64,
    /// Number of peers compared in corruption checks in which the simulator falsifies one peer's KV
    /// hash.
    pub hash_comparisons: u64,
    /// Number of corruption checks run against a member whose database file was really modified.
    pub corrupted_db_checks: u64,
    /// Number of leases that expired during the liveness phase.
    pub lease_expiry_checks: u64,
    /// Number of applied member states compared with the model, including their membership and
    /// `ConfState`.
    pub states: u64,
    /// Number of restarts after which the consistent index was checked.
    pub restart_index_checks: u64,
    /// Number of raft votes checked for the rule of one vote per term.
    pub votes: u64,
    /// Number of append acknowledgments checked for durability.
    pub acknowledgements: u64,
    /// Number of new leaders checked to have all committed entries.
    pub completeness_checks: u64,
    /// Number of reads checked to have been confirmed by a majority.
    pub confirmed_reads: u64,
    /// Number of linearizable reads checked for staleness.
    pub linearizable_reads: u64,
    /// Number of linearizable reads that an idle single-member cluster served directly from its
    /// applied state, without a `ReadIndex` request.
    pub idle_reads: u64,
    /// Leaders that removed themselves from a cluster of two voters.
    pub leaders_removed_from_pairs: u64,
    /// Number of watch progress notifications received.
    pub progress_notifications: u64,
    /// Number of times events filled a watch stream's outbox, its bounded queue of unsent
    /// responses.
    pub full_outboxes: u64,
    /// Number of messages delivered to the wrong member.
    pub misdelivered: u64,
    pub entries: u64,
    pub crashes: u64,
    /// Number of times a member stopped because its disk failed.
    pub fatal_errors: u64,
    pub flushes: u64,
    pub flushes_refused: u64,
    /// Number of database snapshots received by followers.
    pub db_snapshots: u64,
    /// Number of completed defragmentations.
    pub defragmented: u64,
    pub installed: u64,
    /// Number of backend jobs interrupted by a crash.
    pub interrupted_jobs: u64,
    pub crashes_in_defrag: u64,
    pub crashes_in_install: u64,
    /// Number of crashes while a database snapshot was being received.
    pub crashes_in_transfer: u64,
    /// Number of database snapshots rejected because of a wrong index or a disk fault.
    pub rejected_db_snapshots: u64,
    /// Number of crashes while committed entries were not yet applied.
    pub crashes_before_apply: u64,
    pub crashes_before_sync: u64,
    /// Number of entries that were applied before they were durable in the member's own WAL.
    pub applied_ahead: u64,
    pub crashes_in_compaction: u64,
    /// Steps that ended while an apply job was running or an entry was partially applied.
    pub steps_during_apply: u64,
    /// Number of crashes during a compaction while the latest revision contained a deletion.
    pub crashes_compacting_deletes: u64,
    pub crashes_with_alarm: u64,
    /// Number of power losses that hit a member running on a possibly unsynced backend commit: its
    /// previous process wrote the commit, but was killed before confirming that it was durable.
    pub crashes_after_unconfirmed_flush: u64,
    /// Number of leaders that were replaced while paused, and stayed paused for longer than the
    /// shortest lease TTL.
    pub deposed_while_paused: u64,
    pub elected_with_uncommitted: u64,
    /// Number of installed database snapshots that changed the auth revision.
    pub installs_changing_auth: u64,
    pub installs_with_watchers: u64,
    /// Number of WAL syncs delayed by a slow disk.
    pub slow_syncs: u64,
    pub slow_jobs: u64,
    /// Number of writes rejected because the disk was full.
    pub refused_as_full: u64,
    /// Number of writes rejected because of a CORRUPT alarm.
    pub refused_as_corrupt: u64,
    pub compacted_watches: u64,
    /// Number of reads of a state whose latest revision is a deletion not yet flushed to the
    /// backend.
    pub reads_of_deletions: u64,
    /// Number of database snapshots that arrived during a defragmentation and were installed after
    /// it.
    pub installed_after_defragmenting: u64,
    /// Number of times that a leader read entries for a follower from its WAL.
    pub log_reads: u64,
    /// Number of database snapshots that arrived before the previous one was installed.
    pub overlapping_db_snapshots: u64,
    /// Number of transactions that returned an error when applied.
    pub failed_txns: u64,
    /// Number of transactions that failed because they read a compacted revision.
    pub compacted_txns: u64,
    /// Number of transactions that failed because they read a future revision.
    pub future_txns: u64,
    /// Number of successful compare-and-swap transactions.
    pub swaps: u64,
    /// Number of revisions that change the same key twice.
    pub rewritten: u64,
    pub compactions: u64,
    pub compacted_deletes: u64,
    /// Number of compactions that no client requested.
    pub auto_compactions: u64,
    pub alarms: u64,
    /// Number of cluster-wide power losses in which every member lost unsynced entries.
    pub lossy_blackouts: u64,
    /// Number of times a leader was paused.
    pub paused_leaders: u64,
    pub leaders: u64,
    pub promoted: u64,
    pub promoted_automatically: u64,
    /// Number of members that were removed by their own machine after it lost its disk.
    pub rejoined: u64,
    pub dead_removed: u64,
    /// Number of linearizable reads that replicas served.
    pub replica_reads: u64,
    /// Number of steps after which a partitioned replica was checked to report no leader.
    pub partitioned_replica_checks: u64,
    /// Number of database snapshots streamed to clients.
    pub client_db_snapshots: u64,
    /// Number of database snapshots that switched to a temporary copy while being streamed.
    pub copied_db_snapshots: u64,
    pub joined: u64,
    pub retired: u64,
    pub watch_events: u64,
    pub gaps: u64,
    /// Number of times a downgrade was enabled.
    pub downgrades: u64,
    pub versions_lowered: u64,
    pub versions_raised: u64,
    pub downgrade_checks: u64,
    /// Number of watchers that resumed on another member.
    pub moved_watchers: u64,
    /// Number of corruptions injected into WAL segments, `.snap` files and database files, in that
    /// order.
    pub corrupted_files: [u64; 3],
    pub corruptions_survived: u64,
    pub corruptions_detected: u64,
    pub replaced: u64,
    /// Number of times a member stopped on bad data in order to be repaired.
    pub quarantined: u64,
    pub divergences: u64,
    pub repaired: u64,
    pub crashes_in_repair: u64,
    pub early_compactions: u64,
    pub auth_changes: u64,
    pub auth_enabled: u64,
    pub forbidden_at_admission: u64,
    pub forbidden_at_apply: u64,
    pub forbidden_reads: u64,
    pub forbidden_watches: u64,
    pub old_auth_revisions: u64,
    pub non_root_responses: u64,
    /// Number of range requests with a sort order or sort target.
    pub sorted: u64,
    /// Number of range requests with revision filters.
    pub filtered: u64,
    pub nested_txns: u64,
    /// Number of leadership transfers requested.
    pub transfers_requested: u64,
    pub transfers_completed: u64,
    /// Number of leadership transfers that a stalled or full disk caused.
    pub disk_transfers: u64,
    /// Number of leadership transfers that priorities caused.
    pub priority_transfers: u64,
    /// Number of those transfers whose target had the highest priority.
    pub transfers_to_preferred: u64,
    /// Number of times that the preferred member was checked to lead soon after catching up.
    pub preferred_waits: u64,
    /// The longest of those waits.
    pub longest_wait_ms: u64,
    pub shutdowns: u64,
    pub peer_url_updates: u64,
    /// Members whose clocks are too fast or too slow.
    pub drifting: u64,
    pub network: NetStats,
    /// Number of watch response fragments received.
    pub fragments: u64,
    /// Number of watches created with each option in `WATCH_OPTIONS`.
    pub watches: [u64; WATCH_OPTIONS.len()],
    pub faults: BTreeMap<Fault, u64>,
}

/// Statistics aggregated over many runs.
#[derive(Debug, Default)]
pub struct Totals {
    pub seeds: u64,
    /// Hash of the traces of all seeds, in order. Two processes that run the same seeds must
    /// compute the same value.
    traces: Digest,
    /// The nonzero per-seed values of each statistic, by name.
    stats: BTreeMap<String, Vec<u64>>,
}

impl Totals {
    pub fn add(&mut self, report: &Report) {
        self.seeds += 1;
        self.traces.mix(&[report.trace]);

        for (name, value) in report.stats() {
            // The entry is created even for a zero, so that every statistic is listed.
            let values = self.stats.entry(name).or_default();
            if value > 0 {
                values.push(value);
            }
        }
    }
}

impl std::fmt::Display for Totals {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Separate each name from its values by at least two spaces.
        let width = self.stats.keys().map(String::len).max().unwrap_or_default();
        writeln!(
            f,
            "{:<width$}  {:>14} {:>12} {:>14}",
            "statistic", "total", "% of seeds", "nonzero median"
        )?;

        for (name, values) in &self.stats {
            let total: u64 = values.iter().sum();
            let share = values.len() as f64 * 100.0 / self.seeds as f64;

            let mut sorted = values.clone();
            sorted.sort_unstable();
            let median = sorted.get(sorted.len() / 2).unwrap_or(&0);

            writeln!(f, "{name:<width$}  {total:>14} {share:>12.1} {median:>14}")?;
        }

        writeln!(f, "combined trace hash of all seeds: {:016x}", self.traces.0)
    }
}

impl Report {
    /// Returns the name and value of every counter that can be summed over runs.
    fn stats(&self) -> impl Iterator<Item = (String, u64)> {
        let named = [
            ("members", self.members),
            ("simulated seconds", self.simulated_us / 1_000_000),
            ("events", self.events),
            ("messages", self.messages),
            ("client requests", self.requests),
            ("writes acknowledged", self.acknowledged),
            ("writes with an unknown outcome", self.ambiguous),
            ("writes refused", self.refused),
            ("reads checked", self.reads),
            ("reads of a state that was no longer the newest", self.old_reads),
            ("leases renewed", self.renewed),
            ("leases expired", self.expired),
            ("lease checkpoints", self.lease_checkpoints),
            ("checked: acknowledged writes are durable on a quorum", self.quorum_checks),
            ("checked: the WAL tail is rewritten after a failed sync", self.stranded_wals),
            ("checked: forwarded lease revocations come from clients", self.revocations_forwarded),
            ("checked: HashKV", self.hashes),
            ("checked: the member with a wrong hash is identified", self.hash_comparisons),
            (
                "checked: the member with a corrupted database is identified",
                self.corrupted_db_checks,
            ),
            ("checked: leases expire in the liveness phase", self.lease_expiry_checks),
            ("checked: states, members and ConfState", self.states),
            ("checked: consistent index after a crash", self.restart_index_checks),
            ("checked: one vote per term", self.votes),
            ("checked: acknowledged entries are durable", self.acknowledgements),
            ("checked: a new leader has all committed entries", self.completeness_checks),
            ("checked: a majority confirmed the read", self.confirmed_reads),
            ("checked: a linearizable read is not stale", self.linearizable_reads),
            ("checked: progress follows its events", self.progress_notifications),
            ("reads served directly by an idle single member", self.idle_reads),
            ("watch outboxes filled", self.full_outboxes),
            ("messages to the wrong member", self.misdelivered),
            ("backend jobs interrupted by a crash", self.interrupted_jobs),
            ("entries", self.entries),
            ("crashes", self.crashes),
            ("crashes, with unapplied entries", self.crashes_before_apply),
            ("crashes, before the WAL was synced", self.crashes_before_sync),
            ("entries applied ahead of the WAL", self.applied_ahead),
            ("crashes, while compacting", self.crashes_in_compaction),
            ("power losses in which every member lost unsynced entries", self.lossy_blackouts),
            ("WAL syncs delayed by a slow disk", self.slow_syncs),
            ("backend jobs delayed by a slow disk", self.slow_jobs),
            ("members stopped by a disk failure", self.fatal_errors),
            ("flushes", self.flushes),
            ("flushes, failed on a full disk", self.flushes_refused),
            ("database snapshots sent", self.db_snapshots),
            ("steps that ended with apply in progress", self.steps_during_apply),
            ("database snapshot transfers interrupted by a crash", self.crashes_in_transfer),
            ("database snapshots rejected", self.rejected_db_snapshots),
            ("database snapshots installed", self.installed),
            ("database snapshot installs interrupted by a crash", self.crashes_in_install),
            (
                "database snapshots installed after a defragmentation",
                self.installed_after_defragmenting,
            ),
            ("WAL reads for followers", self.log_reads),
            ("database snapshots received with an install pending", self.overlapping_db_snapshots),
            ("defragmentations", self.defragmented),
            ("defragmentations, interrupted by a crash", self.crashes_in_defrag),
            ("client database snapshots", self.client_db_snapshots),
            ("client database snapshots, moved to a copy", self.copied_db_snapshots),
            ("failed transactions", self.failed_txns),
            ("failed transactions, compacted revision", self.compacted_txns),
            ("failed transactions, future revision", self.future_txns),
            ("transactions with a successful compare-and-swap", self.swaps),
            ("transactions that write a key twice", self.rewritten),
            ("compactions", self.compactions),
            ("compactions, at a deletion", self.compacted_deletes),
            ("compactions, automatic", self.auto_compactions),
            ("writes refused because the disk was full", self.refused_as_full),
            ("writes refused because of a CORRUPT alarm", self.refused_as_corrupt),
            ("alarms raised", self.alarms),
            ("leaders", self.leaders),
            ("leaders paused", self.paused_leaders),
            ("learners promoted", self.promoted),
            ("learners promoted automatically", self.promoted_automatically),
            ("members replaced after a lost disk", self.rejoined),
            ("dead members removed automatically", self.dead_removed),
            ("linearizable reads on replicas", self.replica_reads),
            ("checked: a partitioned replica has no leader", self.partitioned_replica_checks),
            ("members joined", self.joined),
            ("members retired", self.retired),
            ("leaders removed from a cluster of two voters", self.leaders_removed_from_pairs),
            ("watch events checked", self.watch_events),
            ("watch gaps", self.gaps),
            ("watches canceled by a compaction", self.compacted_watches),
            ("downgrades enabled", self.downgrades),
            ("downgrade validations checked", self.downgrade_checks),
            ("cluster versions lowered", self.versions_lowered),
            ("cluster versions raised", self.versions_raised),
            ("watchers moved to another member", self.moved_watchers),
            ("corruptions in a WAL segment", self.corrupted_files[0]),
            ("corruptions in a .snap file", self.corrupted_files[1]),
            ("corruptions in a database file", self.corrupted_files[2]),
            ("corruptions detected", self.corruptions_detected),
            ("corruptions survived", self.corruptions_survived),
            ("corrupted members replaced", self.replaced),
            ("members quarantined", self.quarantined),
            ("members quarantined, after diverging", self.divergences),
            ("members repaired", self.repaired),
            ("repairs interrupted by a crash", self.crashes_in_repair),
            ("checked: early compactions keep the minimum history", self.early_compactions),
            ("users and roles changed", self.auth_changes),
            ("authentication enabled", self.auth_enabled),
            ("forbidden at admission", self.forbidden_at_admission),
            ("forbidden when applied", self.forbidden_at_apply),
            ("forbidden reads", self.forbidden_reads),
            ("forbidden watches", self.forbidden_watches),
            ("refused for an old auth revision", self.old_auth_revisions),
            ("responses to non-root users", self.non_root_responses),
            ("reads after a deletion not yet in the database", self.reads_of_deletions),
            ("reads that joined an identical queued list", self.shared_lists),
            ("reads with sorting", self.sorted),
            ("reads compared with the fast path or RangeStream", self.alternate_responses),
            ("member list requests", self.member_lists),
            ("reads with revision filters", self.filtered),
            ("nested transactions", self.nested_txns),
            ("leadership transfers requested", self.transfers_requested),
            ("leadership transfers completed", self.transfers_completed),
            ("leadership transfers for a bad disk", self.disk_transfers),
            ("leadership transfers by priority", self.priority_transfers),
            ("leadership transfers to the preferred member", self.transfers_to_preferred),
            ("checked: the preferred member leads within 10 s", self.preferred_waits),
            ("longest wait of the preferred member, in ms", self.longest_wait_ms),
            ("graceful shutdowns", self.shutdowns),
            ("peer URLs updated", self.peer_url_updates),
            ("clocks too fast or too slow", self.drifting),
            ("messages stopped by a partition", self.network.partitioned),
            ("messages lost", self.network.lost),
            ("messages lost with their stream", self.network.broken),
            ("messages duplicated", self.network.duplicated),
            ("messages reordered", self.network.reordered),
            ("messages late by seconds", self.network.late),
            ("messages on a slow link", self.network.slow),
            ("watch response fragments", self.fragments),
        ];

        let faults = FAULTS.map(|fault| {
            let count = self.faults.get(&fault).copied().unwrap_or(0);
            (format!("fault {fault:?}"), count)
        });

        let watches =
            WATCH_OPTIONS.iter().zip(self.watches).map(|((name, _), value)| (*name, value));

        named.into_iter().chain(watches).map(|(name, value)| (name.to_owned(), value)).chain(faults)
    }
}

/// Records the events of a run as a hash and, optionally, as readable lines.
#[derive(Debug)]
pub struct Trace {
    hash: Digest,
    verbose: bool,
    tail: Rc<RefCell<Tail>>,
}

/// An FNV-1a hasher for strings and little-endian integers.
#[derive(Clone, Copy, Debug)]
struct Digest(u64);

impl Default for Digest {
    fn default() -> Digest {
        Digest(0xcbf2_9ce4_8422_2325)
    }
}

impl Digest {
    fn mix(&mut self, numbers: &[u64]) {
        for byte in numbers.iter().flat_map(|n| n.to_le_bytes()) {
            self.0 = (self.0 ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }
}

impl std::fmt::Write for Digest {
    fn write_str(&mut self, text: &str) -> std::fmt::Result {
        for byte in text.bytes() {
            self.0 = (self.0 ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
        Ok(())
    }
}

/// The length and last lines of a trace. Shared with the caller of a run, because a failed run
/// drops its `World`.
#[derive(Debug, Default)]
struct Tail {
    line_count: u64,
    now_us: u64,
    /// Maximum number of lines to keep.
    keep: usize,
    lines: VecDeque<String>,
}

impl Trace {
    fn new(verbose: bool, tail: Rc<RefCell<Tail>>) -> Trace {
        Trace { hash: Digest::default(), verbose, tail }
    }

    fn mix(&mut self, numbers: &[u64]) {
        self.hash.mix(numbers);
    }

    /// Adds the `Debug` representation of `value` to the trace hash.
    fn mix_debug(&mut self, value: &impl std::fmt::Debug) {
        // Writing to a `Digest` cannot fail.
        let _ = write!(self.hash, "{value:?}");
    }

    fn log(&mut self, now_us: u64, message: impl FnOnce() -> String) {
        self.mix(&[now_us]);

        let mut tail = self.tail.borrow_mut();
        tail.line_count += 1;
        tail.now_us = now_us;
        if !self.verbose && tail.keep == 0 {
            return;
        }

        let line = format!("{:>12.3} ms  {:.600}", now_us as f64 / 1000.0, message());
        if self.verbose {
            println!("{line}");
        }

        if tail.lines.len() == tail.keep {
            tail.lines.pop_front();
        }
        if tail.keep > 0 {
            tail.lines.push_back(line);
        }
    }
}

/// Runs the cluster simulation for one seed.
///
/// # Errors
/// Returns a description of the failed check, or the panic message if a member panicked.
pub fn run(seed: u64, verbose: bool) -> Result<Report, String> {
    run_configured(seed, verbose, |_| ())
}

/// Returns whether the cluster generated from `seed` has users and roles.
pub fn has_users(seed: u64) -> bool {
    let mut rng = crate::rng::Rng::new(seed ^ world::SALT);
    plan::Plan::random(&mut rng).auth
}

/// Like [`run`], but lets `configure` modify the generated plan first.
fn run_configured(
    seed: u64,
    verbose: bool,
    configure: impl FnOnce(&mut plan::Plan),
) -> Result<Report, String> {
    run_traced(seed, Trace::new(verbose, Rc::default()), configure)
}

fn run_traced(
    seed: u64,
    trace: Trace,
    configure: impl FnOnce(&mut plan::Plan),
) -> Result<Report, String> {
    let run = AssertUnwindSafe(|| World::new(seed, trace, configure).run());
    std::panic::catch_unwind(run).unwrap_or_else(|panic| Err(crate::describe_panic(&*panic)))
}
