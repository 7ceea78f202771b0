//! The deterministic core of an etcd member. It uses no async runtime, clock or environment:
//! requests, the current time and the disk are inputs, and replies and jobs are outputs.
//!
//! ```text
//! Input ─► Member::handle, Member::step ─► Effects ─┬─► raft messages, replies, published state
//!   ▲                                               ├─► WalTask ──► WalWriter ─┐
//!   │                                               ├─► ApplyJob ──────────────┤
//!   │                                               └─► FlushJob ──────────────┤
//!   └──────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! The *runtime* supplies the inputs and carries out the effects. It is either the production
//! server or a simulator. The stages that run on other threads are here too: request validation
//! ([`call`]), reads ([`read`], [`coalesce`]), watches ([`watch`]) and the receipt of database
//! snapshots ([`incoming`]). So are the decisions that precede a start: how a machine without data
//! becomes a member ([`join`]), and how one with bad data is repaired ([`repair`]).
//!
//! The source is grouped by subject. Each directory has the components of `Member` for that
//! subject, and the methods of `Member` that connect them to the others. `context.rs` defines what
//! a component may read of the member.

pub mod audit;
mod config;
mod consensus;
mod context;
mod event_loop;
mod fatal;
mod integrity;
mod lifecycle;
pub mod limits;
mod member;
mod membership;
pub mod memory;
mod reads;
mod recovery;
mod requests;
mod storage;
mod telemetry;
mod text;

pub use config::{APPLY_GAP_MAX, Autopilot, Config, Tuning};
pub use event_loop::{Effects, Input, Output};
pub use fatal::Fatal;
pub use member::Member;

pub use consensus::apply::{ApplyDone, ApplyJob};
pub use consensus::catch_up::{LogReadDone, LogReadJob};
pub use consensus::health::{IoProgress, PRIORITY_PAUSE_MS, Stall, Stalls};
pub use consensus::incoming;
pub use consensus::install::db_snapshot_name;
pub use consensus::log_retention::{LogRetention, RELEASE_ENTRIES};
pub use consensus::outgoing_snapshots::RELEASE_DELAY_MS;
pub use consensus::peers::PeerMessage;

pub use integrity::evidence::{Dispute, Divergence, Evidence, Voters};
pub use integrity::floor::{Floor, LogEnd};
pub use integrity::history::{Difference, History, Relation, TERM_STARTS_MAX};
pub use integrity::provenance::Provenance;
pub use integrity::reconcile::{DataFiles, Fit, Handling};
pub use integrity::rights::{PeerView, Rights, is_in_every_quorum};
pub use integrity::tally::Tally;
pub use integrity::terms::TermSpan;
pub use integrity::verify::Verify;
pub use integrity::wait::Wait;
pub use integrity::{corruption, format, status};

pub use lifecycle::boot::{self, BootConfig, Booted};
pub use lifecycle::bootstrap::{InitialCluster, InitialMember, Joined};
pub use lifecycle::decision::{self, BootError};
pub use membership::{join, moves, v2};
pub use recovery::{repair, restore};

pub use reads::rewind::REWOUND_MS;
pub use reads::watch_access::WatchAccess;
pub use reads::{coalesce, read, watch};

pub use requests::access::Principal;
pub use requests::call::{Call, Responder};
pub use requests::forward::ForwardAttempt;
pub use requests::ids::IdGenerator;
pub use requests::proposals::Outcome;
pub use requests::request::{Request, Response};
pub use requests::tokens::{TokenChange, TokenStatus, Tokens};
pub use requests::{access, call, fair};

pub use storage::autocompact::{AutoCompactor, Policy};
pub use storage::flush_job::{FlushDone, FlushJob, JobKind};
pub use storage::layout::Layout;
pub use storage::raft_snapshots::PURGE_INTERVAL_MS;
pub use storage::wal_writer::{WalSynced, WalTask, WalWriter};

pub use telemetry::actions::{Action, ActionCounts};
pub use telemetry::stats::{Counters, MemberStats};
pub use telemetry::{activity, connections, event_log, rejections};
