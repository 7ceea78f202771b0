//! The `watch`, `watch-latency` and `watch-get` commands.
//!
//! The `watch` command of etcd's `benchmark` tool reports only how long it takes to process an
//! event that has already arrived. This tool measures event latency from when the put was sent. The
//! report format and the counts are the same.

use super::session::Cost;
use super::{CommandError, CommandResult, Session};
use crate::args::ParsedArgs;
use crate::control::Control;
use crate::keys::{KeyEncoder, Random};
use crate::pacer::Pace;
use crate::wire::Rpc;
use crate::workloads::watch::{self, LatencyOrigin, Outcome, Plan};
use crate::workloads::watch_get::{self, WatchGet};
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use cli::{Flag, Kind};

pub const WATCH: &[Flag] = &[
    Flag::new("streams", Kind::Int, "10", "Total watch streams"),
    Flag::new("watch-per-stream", Kind::Int, "100", "Total watchers per stream"),
    Flag::new("watched-key-total", Kind::Int, "1", "Total number of keys to be watched"),
    Flag::new("put-rate", Kind::Int, "0", "Number of keys to put per second"),
    Flag::new("put-total", Kind::Int, "1000", "Number of put requests"),
    Flag::new("key-size", Kind::Int, "32", "Key size of watch request"),
    Flag::new("key-space-size", Kind::Int, "1", "Maximum possible keys"),
    Flag::new("sequential-keys", Kind::Bool, "false", "Use sequential keys"),
];

pub const LATENCY: &[Flag] = &[
    Flag::new("streams", Kind::Int, "10", "Total watch streams"),
    Flag::new("watchers-per-stream", Kind::Int, "10", "Total watchers per stream"),
    Flag::new("prevkv", Kind::Bool, "false", "PrevKV enabled on watch requests"),
    Flag::new("put-total", Kind::Int, "1000", "Total number of put requests"),
    Flag::new("put-rate", Kind::Int, "100", "Number of keys to put per second"),
    Flag::new("key-size", Kind::Int, "32", "Key size of watch response"),
    Flag::new("val-size", Kind::Int, "32", "Value size of watch response"),
];

pub const GET: &[Flag] = &[
    Flag::new("watchers", Kind::Int, "10000", "Total number of watchers"),
    Flag::new("streams", Kind::Int, "1", "Total number of watcher streams"),
    Flag::new("events", Kind::Int, "8", "Number of events per watcher"),
];

/// Number of streams per connection at which etcd's `benchmark` tool prints a warning.
const STREAMS_PER_CONN: usize = 100;
/// Default value size in bytes, enough to hold the put's sequence number.
const VALUE_SIZE: usize = 8;

/// Runs the `watch` command.
pub fn watch(parsed: &ParsedArgs) -> CommandResult {
    let keys = watched_keys(parsed)?;
    let session = Session::start(parsed)?;
    let plan = Plan {
        keys,
        watchers_per_stream: parsed.size("watch-per-stream"),
        put_clients: parsed.size("clients").max(1),
        pace: session.pace(parsed.count("put-rate"), 1)?,
        ..plan(&session)
    };
    let (streams, conns) = (plan.streams, plan.conns);
    if streams / STREAMS_PER_CONN + 1 > conns {
        errln!(
            "{streams} streams on {conns} connections may exceed the server's limit of streams \
             per connection; use more connections"
        );
    }
    let outcome = run(&session, &plan)?;
    session.perfdash("watch-make", &outcome.creation)?;
    session.perfdash("watch-put", &outcome.events)?;
    let created = session.report(&outcome.creation, outcome.creation_took);
    let events = session.report(&outcome.events, outcome.took);
    out!("Watch creation summary:\n{created}Watch events received summary:\n{events}");
    check_put_errors(&outcome)
}

/// Runs the `watch-latency` command.
pub fn latency(parsed: &ParsedArgs) -> CommandResult {
    let session = Session::start(parsed)?;
    let rate = parsed.count("put-rate");
    let plan = Plan {
        keys: vec![Random::from_entropy().bytes(parsed.size("key-size").max(1))],
        watchers_per_stream: parsed.size("watchers-per-stream"),
        prev_kv: parsed.is_true("prevkv"),
        value_size: parsed.size("val-size"),
        // etcd's `benchmark` tool gives the rate limiter a burst of one second's worth of puts for
        // `watch-latency`, and of a single request for every other command.
        pace: session.pace(rate, rate.max(1))?,
        origin: LatencyOrigin::Acknowledged,
        ..plan(&session)
    };
    let outcome = run(&session, &plan)?;
    session.perfdash("watch-latency-put", &outcome.puts)?;
    session.perfdash("watch-latency-watch", &outcome.events)?;
    let puts = session.report(&outcome.puts, outcome.took);
    let events = session.report(&outcome.events, outcome.took);
    out!("\nPut summary:\n{puts}\nWatch events summary:\n{events}");
    check_put_errors(&outcome)
}

/// Runs the `watch-get` command.
pub fn get(parsed: &ParsedArgs) -> CommandResult {
    let session = Session::start(parsed)?;
    let workload = WatchGet {
        target: session.target.clone(),
        conns: conns(parsed),
        streams: parsed.size("streams").max(1),
        watchers: parsed.size("watchers"),
        events: parsed.count("events"),
        first_revision: put_events(&session, parsed.count("events"))?,
        sample: parsed.is_true("sample"),
        servers: session.servers.clone(),
    };
    let outcome = session.with_progress(
        None,
        |counter| watch_get::run(&workload, counter),
        Cost::from_outcome,
    )?;
    session.perfdash("watch-get", &outcome.series[0])?;
    out!("Get during watch summary:\n{}", session.report(&outcome.series[0], outcome.elapsed));
    Ok(())
}

/// Writes the events that the watchers of `watch-get` replay, and returns the revision of the first
/// one.
fn put_events(session: &Session<'_>, events: u64) -> Result<i64, CommandError> {
    let mut control = Control::open(&session.target)?;
    let mut first = 0;
    for number in 0..events {
        let put = pb::PutRequest {
            key: watch_get::KEY.into(),
            value: number.to_string().into(),
            ..Default::default()
        };
        let response: pb::PutResponse = control.call(Rpc::Put, &put)?;
        let revision = response.header.map_or(0, |header| header.revision);
        first = if number == 0 { revision } else { first };
    }
    Ok(first)
}

/// Returns the plan settings common to `watch` and `watch-latency`.
fn plan(session: &Session<'_>) -> Plan {
    let parsed = session.parsed;
    let duration = session.duration();
    Plan {
        target: session.target.clone(),
        conns: conns(parsed),
        streams: parsed.size("streams"),
        watchers_per_stream: 0,
        keys: Vec::new(),
        prev_kv: false,
        value_size: VALUE_SIZE,
        put_clients: 1,
        puts: Some(parsed.count("put-total")).filter(|_| duration.is_none()),
        duration,
        pace: Pace::Unlimited,
        origin: LatencyOrigin::Sent,
        sample: parsed.is_true("sample"),
        servers: session.servers.clone(),
    }
}

/// Returns the number of connections to spread streams over. It is capped by `--clients`, because
/// etcd's `benchmark` tool assigns streams to clients, which have one connection each.
fn conns(parsed: &ParsedArgs) -> usize {
    parsed.size("conns").min(parsed.size("clients")).max(1)
}

fn run(session: &Session<'_>, plan: &Plan) -> Result<Outcome, CommandError> {
    let cost = |outcome: &Outcome| Cost {
        done: outcome.events.len(),
        failed: outcome.events.failed(),
        elapsed: outcome.took,
        own_cpu: outcome.own_cpu,
        servers: outcome.servers,
    };
    session.with_progress(plan.events(), |counter| watch::run_with_progress(plan, counter), cost)
}

fn watched_keys(parsed: &ParsedArgs) -> Result<Vec<Bytes>, CommandError> {
    let (size, space) = (parsed.size("key-size"), super::kv::key_space_size(parsed)?);
    let mut encoder = KeyEncoder::fresh(size);
    let mut random = Random::from_entropy();
    let mut keys = Vec::new();
    for number in 0..parsed.count("watched-key-total").max(1) {
        let number =
            if parsed.is_true("sequential-keys") { number % space } else { random.below(space) };
        let key = encoder.key(i64::try_from(number).unwrap_or(i64::MAX));
        keys.push(Bytes::copy_from_slice(key.ok_or_else(|| {
            format!("--key-size of {size} bytes is too small for key number {number}")
        })?));
    }
    Ok(watch::distinct(keys))
}

fn check_put_errors(outcome: &Outcome) -> CommandResult {
    match outcome.puts.errors().iter().next() {
        Some((error, count)) => Err(CommandError::Failed(format!("{count} puts failed: {error}"))),
        None => Ok(()),
    }
}
