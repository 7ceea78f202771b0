//! A whole cluster in a world that breaks: shipping members on simulated machines, disks, clocks and a simulated network.
//!
//! One queue of events, one thread, one seed. A turn's effects become visible when it is over, a sync's when it is done; a
//! crash in between discards them. First comes chaos, then peace: then the cluster must converge, serve, and have lost
//! nothing.
//!
//! | room | holds |
//! |---|---|
//! | `plan` | what a seed's world is like |
//! | `world`, `node`, `net`, `queue` | the event loop, machines, links, time |
//! | `clients`, `operator`, `faults` | what is asked, reconfigured, broken |
//! | `history`, `shadow` | what was agreed on, and the model behind each entry; what each log durably holds |
//! | `checks` | what must be true at every moment |
//! | `readers` | reads, which work on the state that they took while the member goes on |
//! | `images` | database snapshots on their way to users |
//! | `scenarios` | worlds in which a known bug of etcd's would show |
//! | `settle` | what must be true in the end |
//! | `story` | the shortest story that fails as a seed did |

mod checks;
mod clients;
mod faults;
mod history;
mod images;
mod net;
mod node;
mod operator;
mod plan;
mod queue;
mod readers;
mod scenarios;
mod settle;
mod shadow;
mod story;
mod world;

pub(crate) use checks::permissions;
pub use plan::{FAULTS, Fault};
pub use scenarios::{SCENARIOS, Scenario};
pub use story::{Shortened, Story, shorten};

use crate::streams::WISHES;
use net::Tally;
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::fmt::Write as _;
use std::panic::AssertUnwindSafe;
use std::rc::Rc;
use world::World;

/// What a run did: equal for equal seeds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// FNV-1a over what happened: when, each message, each answer, each state.
    pub trace: u64,
    pub members: u64,
    pub simulated_us: u64,
    pub events: u64,
    pub messages: u64,
    pub asked: u64,
    pub acknowledged: u64,
    pub ambiguous: u64,
    /// Surely not proposed.
    pub refused: u64,
    pub reads: u64,
    /// Answers that were held against the reader's: of the short way for small reads, and of RangeStream.
    pub other_ways: u64,
    pub member_lists: u64,
    /// Those whose member had gone on when they were answered.
    pub old_reads: u64,
    pub renewed: u64,
    pub expired: u64,
    pub lease_checkpoints: u64,
    /// Starts on a log of which a failed sync had left something in the kernel's cache alone.
    pub stranded_logs: u64,
    /// Revocations that one member asked of another.
    pub revocations_forwarded: u64,
    /// What checks looked at: answers that had to be durable at a majority; HashKV of members in the end; leases that had to
    /// end in peace; states with their members and ConfState; consistent indexes of members that came back.
    pub quorums: u64,
    pub hashes: u64,
    pub compared: u64,
    /// The same with a member whose database really holds something else.
    pub spoiled: u64,
    pub leases_judged: u64,
    pub states: u64,
    pub returned: u64,
    /// Of raft: votes, acknowledgements, leaders that followed others, and reads that a majority had to confirm.
    pub votes: u64,
    pub acknowledgements: u64,
    pub successions: u64,
    pub confirmed_reads: u64,
    /// Reads that had to see all that was told before them, and those of them that did not go through the core.
    pub linearizable_reads: u64,
    pub reads_at_rest: u64,
    /// Leaders that removed themselves from a cluster of two voters.
    pub leaders_removed_from_pairs: u64,
    /// Responses that told watchers of progress, and events that took the last place of an outbox.
    pub bookmarks: u64,
    pub full_outboxes: u64,
    /// Messages that came to a member they were not for.
    pub astray: u64,
    pub entries: u64,
    pub crashes: u64,
    /// Of a disk that failed.
    pub died: u64,
    pub checkpoints: u64,
    pub checkpoints_refused: u64,
    /// Databases that followers got.
    pub images: u64,
    /// Jobs that were done, and those that a crash cut short.
    pub defragmented: u64,
    pub installed: u64,
    pub cut_jobs: u64,
    pub cut_defragmenting: u64,
    pub cut_installing: u64,
    /// Crashes before all that was committed was applied, before the log was synced, and while revisions were compacted.
    pub cut_applying: u64,
    pub cut_syncing: u64,
    pub cut_compacting: u64,
    /// Turns that ended in the middle of an entry.
    pub half_way: u64,
    /// The same while the newest revision is a deletion, and crashes while an alarm stands.
    pub cut_compacting_deletes: u64,
    pub crashes_alarmed: u64,
    /// Losses of power after a killed process had left a commit that nobody was told of, and the next one had gone on from it.
    pub cut_doubtful: u64,
    /// Leaders that stood still while another one led, for as long as leases may last; and those elected with entries that
    /// nobody had committed.
    pub deposed_asleep: u64,
    pub elected_with_more: u64,
    /// Databases that brought other users, and those that came to members with watchers.
    pub installed_users: u64,
    pub installed_watched: u64,
    /// Syncs of logs that a slow disk delayed, and jobs of checkpointers.
    pub slow_syncs: u64,
    pub slow_jobs: u64,
    /// Writes that a disk has no room for.
    pub refused_as_full: u64,
    /// Writes that an alarm refused, watches that a compaction overtook, and reads of what a deletion that the page store
    /// lacks has just left.
    pub refused_as_corrupt: u64,
    pub overtaken_watches: u64,
    pub reads_of_deletions: u64,
    /// Databases that came while a defragmentation was under way, and those that came before the last one was installed.
    pub installed_after_defragmenting: u64,
    pub images_in_a_row: u64,
    /// Transactions that failed at one of their operations, and what deletes were when they were compacted.
    pub failed_txns: u64,
    /// Those that wanted a compacted revision.
    pub compacted_txns: u64,
    /// … or one that is not there yet; those that found a value as expected; and revisions that change a key twice.
    pub future_txns: u64,
    pub swaps: u64,
    pub rewritten: u64,
    pub compactions: u64,
    pub compacted_deletes: u64,
    /// Those that no client asked for.
    pub own_compactions: u64,
    pub alarms: u64,
    /// Blackouts in which every member lost entries that it had not synced.
    pub costly_blackouts: u64,
    /// A leader stood still; another took over.
    pub paused_leaders: u64,
    pub leaders: u64,
    pub promoted: u64,
    /// Database snapshots that users got, and those that were moved to a copy half way.
    pub user_images: u64,
    pub moved_images: u64,
    pub joined: u64,
    pub retired: u64,
    pub watched: u64,
    pub gaps: u64,
    /// Changes of users and roles; requests that were refused for want of permission: before they were proposed, when they
    /// were applied, reads, watches; and answers to users that are not root, keys in them.
    /// Downgrades that were enabled, and what became of the cluster's version; questions whether one could begin.
    pub downgrades: u64,
    pub lowered: u64,
    pub raised: u64,
    pub judged: u64,
    /// Watchers that went on at another member.
    pub moved_watchers: u64,
    /// Files that rotted: of the log, `.snap`, databases; members that came up with one, and those that refused it; and those
    /// that took their place.
    pub rotted: [u64; 3],
    pub rot_survived: u64,
    pub rot_refused: u64,
    pub replaced: u64,
    pub auth_changes: u64,
    pub auth_enabled: u64,
    pub forbidden_at_door: u64,
    pub forbidden_at_apply: u64,
    pub forbidden_reads: u64,
    pub forbidden_watches: u64,
    pub outdated: u64,
    pub answered_users: u64,
    /// Ranges, read or in transactions that are reads, with an order; and those of some revisions only.
    pub sorted: u64,
    pub filtered: u64,
    pub nested_txns: u64,
    /// Changes of leader that were asked for, and those that happened.
    pub moves_asked: u64,
    pub moves_done: u64,
    pub readdressed: u64,
    /// Members whose clocks are too fast or too slow.
    pub drifting: u64,
    pub carried: Tally,
    /// Parts of watch responses, and watches by [`WISHES`].
    pub fragments: u64,
    pub watches: [u64; WISHES.len()],
    pub faults: BTreeMap<Fault, u64>,
}

/// What many runs did.
#[derive(Debug, Default)]
pub struct Totals {
    pub seeds: u64,
    /// Of the traces of all seeds, in their order: two processes that run the same seeds have the same.
    traces: Digest,
    /// Each figure in the seeds in which it is not zero.
    figures: BTreeMap<String, Vec<u64>>,
}

impl Totals {
    pub fn add(&mut self, report: &Report) {
        self.seeds += 1;
        self.traces.mix(&[report.trace]);
        for (name, figure) in report.figures() {
            self.figures.entry(name).or_default().extend((figure > 0).then_some(figure));
        }
    }
}

impl std::fmt::Display for Totals {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Two spaces at least are between a name and its figures.
        let width = self.figures.keys().map(String::len).max().unwrap_or_default();
        writeln!(f, "{:<width$}  {:>14} {:>12} {:>14}", "what", "in all", "% of seeds", "median there")?;
        for (name, figures) in &self.figures {
            let share = figures.len() as f64 * 100.0 / self.seeds as f64;
            let mut sorted = figures.clone();
            sorted.sort_unstable();
            let median = sorted.get(sorted.len() / 2).unwrap_or(&0);
            writeln!(f, "{name:<width$}  {:>14} {share:>12.1} {median:>14}", figures.iter().sum::<u64>())?;
        }
        writeln!(f, "traces of all seeds together: {:016x}", self.traces.0)
    }
}

impl Report {
    /// Everything that can be added up, by name.
    fn figures(&self) -> impl Iterator<Item = (String, u64)> {
        let named = [
            ("members", self.members),
            ("simulated seconds", self.simulated_us / 1_000_000),
            ("events", self.events),
            ("messages", self.messages),
            ("asked", self.asked),
            ("writes acknowledged", self.acknowledged),
            ("answers ambiguous", self.ambiguous),
            ("writes refused", self.refused),
            ("reads checked", self.reads),
            ("reads of a state that was no longer the newest", self.old_reads),
            ("leases renewed", self.renewed),
            ("leases expired", self.expired),
            ("leases whose time was written down", self.lease_checkpoints),
            ("checked: durable at a majority", self.quorums),
            ("checked: a log whose sync failed is written again", self.stranded_logs),
            ("checked: a forwarded revocation is a client's", self.revocations_forwarded),
            ("checked: HashKV", self.hashes),
            ("checked: who is blamed for a made-up hash", self.compared),
            ("checked: who is blamed for a spoiled database", self.spoiled),
            ("checked: leases that had to end in peace", self.leases_judged),
            ("checked: states, members and ConfState", self.states),
            ("checked: consistent index after a crash", self.returned),
            ("checked: one vote a term", self.votes),
            ("checked: acknowledged entries are durable", self.acknowledgements),
            ("checked: a new leader has what is committed", self.successions),
            ("checked: a majority confirmed the read", self.confirmed_reads),
            ("checked: a linearizable read is not stale", self.linearizable_reads),
            ("checked: progress follows its events", self.bookmarks),
            ("reads that a sole member answers at its door", self.reads_at_rest),
            ("watch outboxes filled", self.full_outboxes),
            ("messages to the wrong member", self.astray),
            ("checkpoints and the like, cut between two disk operations", self.cut_jobs),
            ("entries", self.entries),
            ("crashes", self.crashes),
            ("crashes, before all was applied", self.cut_applying),
            ("crashes, before the log was synced", self.cut_syncing),
            ("crashes, while compacting", self.cut_compacting),
            ("blackouts that cost each member unsynced entries", self.costly_blackouts),
            ("syncs of a log that a slow disk delayed", self.slow_syncs),
            ("checkpoints and the like that a slow disk delayed", self.slow_jobs),
            ("died of a disk", self.died),
            ("checkpoints", self.checkpoints),
            ("checkpoints, refused by a full disk", self.checkpoints_refused),
            ("databases sent", self.images),
            ("turns that left an entry half applied", self.half_way),
            ("databases installed", self.installed),
            ("databases installed, cut by a crash", self.cut_installing),
            ("databases installed, after a defragmentation", self.installed_after_defragmenting),
            ("databases that came before the last one was installed", self.images_in_a_row),
            ("defragmentations", self.defragmented),
            ("defragmentations, cut by a crash", self.cut_defragmenting),
            ("user's snapshots", self.user_images),
            ("user's snapshots, moved to a copy", self.moved_images),
            ("failed transactions", self.failed_txns),
            ("failed transactions, of a compacted revision", self.compacted_txns),
            ("failed transactions, of a revision to come", self.future_txns),
            ("transactions that found a value as expected", self.swaps),
            ("transactions that write a key twice", self.rewritten),
            ("compactions", self.compactions),
            ("compactions, at a deletion", self.compacted_deletes),
            ("compactions, by the leader itself", self.own_compactions),
            ("writes refused for want of room on the disk", self.refused_as_full),
            ("writes refused for corrupt data", self.refused_as_corrupt),
            ("alarms raised", self.alarms),
            ("leaders", self.leaders),
            ("leaders paused", self.paused_leaders),
            ("learners promoted", self.promoted),
            ("members joined", self.joined),
            ("members retired", self.retired),
            ("leaders removed from a cluster of two voters", self.leaders_removed_from_pairs),
            ("watch events checked", self.watched),
            ("watch gaps", self.gaps),
            ("watches overtaken by a compaction", self.overtaken_watches),
            ("downgrades enabled", self.downgrades),
            ("downgrades judged", self.judged),
            ("cluster versions lowered", self.lowered),
            ("cluster versions raised", self.raised),
            ("watchers moved to another member", self.moved_watchers),
            ("rot in a log", self.rotted[0]),
            ("rot in a .snap", self.rotted[1]),
            ("rot in a database", self.rotted[2]),
            ("rot refused", self.rot_refused),
            ("rot survived", self.rot_survived),
            ("rotten members replaced", self.replaced),
            ("users and roles changed", self.auth_changes),
            ("authentication enabled", self.auth_enabled),
            ("forbidden at the door", self.forbidden_at_door),
            ("forbidden when applied", self.forbidden_at_apply),
            ("forbidden reads", self.forbidden_reads),
            ("forbidden watches", self.forbidden_watches),
            ("refused for an old auth revision", self.outdated),
            ("answers to users other than root", self.answered_users),
            ("reads after a deletion not yet in the database", self.reads_of_deletions),
            ("reads in an order", self.sorted),
            ("reads answered in other ways, too", self.other_ways),
            ("reads of members", self.member_lists),
            ("reads of some revisions", self.filtered),
            ("transactions in transactions", self.nested_txns),
            ("leader moves asked for", self.moves_asked),
            ("leader moves done", self.moves_done),
            ("members' addresses changed", self.readdressed),
            ("clocks too fast or too slow", self.drifting),
            ("messages stopped by a partition", self.carried.stopped),
            ("messages lost", self.carried.lost),
            ("messages lost with their stream", self.carried.broken),
            ("messages doubled", self.carried.doubled),
            ("messages overtaking others", self.carried.overtaking),
            ("messages late by seconds", self.carried.late),
            ("messages on a slow link", self.carried.slow),
            ("watch responses in parts", self.fragments),
        ];
        let faults = FAULTS.map(|fault| (format!("fault {fault:?}"), self.faults.get(&fault).copied().unwrap_or(0)));
        let watches = WISHES.iter().zip(self.watches).map(|((name, _), figure)| (*name, figure));
        named.into_iter().chain(watches).map(|(name, figure)| (name.to_owned(), figure)).chain(faults)
    }
}

/// Everything that happens, for people if they want it, and as a number.
#[derive(Debug)]
pub struct Trace {
    hash: Digest,
    verbose: bool,
    tail: Rc<RefCell<Tail>>,
}

/// FNV-1a of numbers, little-endian, and of texts.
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

/// How much happened, and the last of it: kept by whoever started the run, since a world that fails is gone.
#[derive(Debug, Default)]
struct Tail {
    said: u64,
    now_us: u64,
    /// So many lines are kept.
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

    /// All that people would read of it.
    fn mix_shown(&mut self, what: &impl std::fmt::Debug) {
        // It takes all.
        let _ = write!(self.hash, "{what:?}");
    }

    fn say(&mut self, now_us: u64, what: impl FnOnce() -> String) {
        self.mix(&[now_us]);
        let mut tail = self.tail.borrow_mut();
        tail.said += 1;
        tail.now_us = now_us;
        if !self.verbose && tail.keep == 0 {
            return;
        }
        let line = format!("{:>12.3} ms  {:.600}", now_us as f64 / 1000.0, what());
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

/// Runs one seed. A panic of the members is an error like others.
///
/// # Errors
/// What went wrong, for people.
pub fn run(seed: u64, verbose: bool) -> Result<Report, String> {
    run_shaped(seed, verbose, |_| ())
}

/// Whether a seed's cluster has users and roles.
pub fn has_users(seed: u64) -> bool {
    plan::Plan::draw(&mut crate::rng::Rng::new(seed ^ world::SALT)).auth
}

/// As [`run`], in a world that `shape` has changed.
fn run_shaped(seed: u64, verbose: bool, shape: impl FnOnce(&mut plan::Plan)) -> Result<Report, String> {
    run_traced(seed, Trace::new(verbose, Rc::default()), shape)
}

fn run_traced(seed: u64, trace: Trace, shape: impl FnOnce(&mut plan::Plan)) -> Result<Report, String> {
    let run = AssertUnwindSafe(|| World::new(seed, trace, shape).live());
    std::panic::catch_unwind(run).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        Err(format!("panicked: {}", text.unwrap_or_default()))
    })
}
