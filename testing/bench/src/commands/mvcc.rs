//! The `mvcc put` command, which benchmarks the store in-process, without a server.
//!
//! As in a member, entries are applied in memory and then flushed to the backend. A flush happens
//! after `--batch-limit` puts or `--batch-interval` milliseconds. The put that triggers it waits
//! for it, as in Go etcd.

use super::{CommandError, CommandResult};
use crate::args::ParsedArgs;
use crate::keys::Random;
use crate::report::Report;
use crate::samples::Samples;
use api::pb::etcdserverpb as pb;
use api::raft::{Entry, EntryKind};
use api::{LogIndex, Term};
use cli::{Flag, Kind};
use disk::RealDisk;
use oxetcd_pprof::cpu::CpuProfiler;
use oxetcd_pprof::heap::{self, DefaultSampleType, Heap};
use prost::Message as _;
use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};
use store::{Options, Store};

pub const FLAGS: &[Flag] = &[
    Flag::new("total", Kind::Int, "100", "a total number of keys to put"),
    Flag::new("key-size", Kind::Int, "64", "a size of key (Byte)"),
    Flag::new("value-size", Kind::Int, "64", "a size of value (Byte)"),
    Flag::new("txn", Kind::Bool, "false", "put a key in transaction or not"),
    Flag::new("txn-ops", Kind::Int, "1", "a number of keys to put per transaction"),
    Flag::new("cpuprofile", Kind::Text, "", "the path of file for storing cpu profile result"),
    Flag::new("memprofile", Kind::Text, "", "the path of file for storing heap profile result"),
    Flag::new("batch-interval", Kind::Int, "100", "Interval of batching (milliseconds)"),
    Flag::new("batch-limit", Kind::Int, "10000", "A limit of batched transaction"),
];

/// Name of the backend file in the current directory. It is unlinked before the puts begin.
const FILE: &str = "mvcc-bench";

/// Runs the `mvcc put` command.
pub fn run(parsed: &ParsedArgs) -> CommandResult {
    if parsed.args != ["put"] {
        return Err(CommandError::Usage("mvcc supports only one subcommand: mvcc put".to_owned()));
    }
    let cpu_profile = create_profile_file(parsed.text("cpuprofile"), "cpu")?;
    let heap_profile = create_profile_file(parsed.text("memprofile"), "heap")?;
    if heap_profile.is_some() {
        heap::start().map_err(CommandError::Failed)?;
    }
    let sampling = cpu_profile
        .as_ref()
        .map(|_| CpuProfiler::start())
        .transpose()
        .map_err(CommandError::Failed)?;
    let ops = if parsed.is_true("txn") { parsed.size("txn-ops") } else { 1 };
    let entries = entries(parsed, ops);
    let mut engine = Engine::open(parsed)?;
    let (mut samples, start) = (Samples::new(parsed.is_true("sample")), Instant::now());
    for entry in &entries {
        let start = Instant::now();
        match engine.apply(entry, ops)? {
            Ok(()) => samples.add(start.elapsed()),
            Err(error) => samples.fail(error.to_string()),
        }
    }
    let report = Report::new(&samples, start.elapsed(), parsed.is_true("precise"));
    out!("{}", Report { weight: ops as f64, ..report }.text());
    if let (Some(mut file), Some(sampling)) = (cpu_profile, sampling) {
        file.write_all(
            &sampling.finish().map_err(CommandError::Failed)?.into_profile().into_bytes(),
        )?;
    }
    if let Some(mut file) = heap_profile {
        file.write_all(
            &Heap::now()
                .map_err(CommandError::Failed)?
                .profile(DefaultSampleType::InUse)
                .into_bytes(),
        )?;
    }
    Ok(())
}

fn create_profile_file(path: &str, kind: &str) -> Result<Option<File>, CommandError> {
    let failed = |e| {
        CommandError::Failed(format!(
            "Failed to create a file for storing {kind} profile result:  {e}"
        ))
    };
    if path.is_empty() { Ok(None) } else { File::create(path).map(Some).map_err(failed) }
}

/// Generates the raft entries to apply: puts of random keys and values, either single or grouped in
/// transactions.
fn entries(parsed: &ParsedArgs, ops: usize) -> Vec<Entry> {
    let (key, value) = (parsed.size("key-size"), parsed.size("value-size"));
    let mut random = Random::from_entropy();
    let mut put = || pb::PutRequest {
        key: random.bytes(key),
        value: random.bytes(value),
        ..Default::default()
    };
    let mut entry = |index| {
        let header = Some(pb::RequestHeader { id: index, ..pb::RequestHeader::default() });
        let mut request = pb::InternalRaftRequest { header, ..pb::InternalRaftRequest::default() };
        if parsed.is_true("txn") {
            let op =
                |put| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) };
            let success = (0..ops).map(|_| op(put())).collect();
            request.txn = Some(pb::TxnRequest { success, ..pb::TxnRequest::default() });
        } else {
            request.put = Some(put());
        }
        Entry {
            term: Term(1),
            index: LogIndex(index),
            kind: EntryKind::Normal,
            data: request.encode_to_vec().into(),
        }
    };
    (1..=parsed.count("total")).map(&mut entry).collect()
}

struct Engine {
    store: Store,
    /// Maximum number of puts between two backend flushes.
    limit: usize,
    /// Maximum time between two backend flushes.
    interval: Duration,
    unflushed: usize,
    last_flush: Instant,
}

impl Engine {
    fn open(parsed: &ParsedArgs) -> Result<Engine, CommandError> {
        if Path::new(FILE).exists() {
            return Err(CommandError::Failed(format!(
                "{FILE} already exists in the current directory and would be overwritten; remove \
                 it first"
            )));
        }
        let store = Store::open(RealDisk::shared(), Path::new(FILE), Options::default())?;
        std::fs::remove_file(FILE)?;
        Ok(Engine {
            store,
            limit: parsed.size("batch-limit").max(1),
            interval: Duration::from_millis(parsed.count("batch-interval")),
            unflushed: 0,
            last_flush: Instant::now(),
        })
    }

    /// Applies an entry that contains `puts` puts, and flushes if due. The inner result reports
    /// whether the store accepted the request.
    fn apply(
        &mut self,
        entry: &Entry,
        puts: usize,
    ) -> Result<Result<(), api::Error>, CommandError> {
        let reply = self.store.apply(entry)?.reply;
        self.store.publish();
        self.unflushed += puts;
        if self.unflushed >= self.limit || self.last_flush.elapsed() >= self.interval {
            if let Some(mut flush) = self.store.freeze() {
                flush.run(&|_| ())?;
                self.store.finish_flush(flush)?;
            }
            (self.unflushed, self.last_flush) = (0, Instant::now());
        }
        Ok(reply.map(|_| ()))
    }
}
