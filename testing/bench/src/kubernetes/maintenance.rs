//! The long operations that run beside the steady load: compactions, pod lists and user commands.

use super::cluster::{Cluster, LONG_TIMEOUT, POLL_INTERVAL};
use super::model::Checked;
use super::objects::Resource;
use super::report::Series;
use super::{COMPACT_INTERVAL, COMPACTIONS, ScheduledCommand, list};
use crate::conn::Conn;
use crate::procs::{self, Usage};
use crate::wire::Rpc;
use api::pb::etcdserverpb as pb;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::rc::Rc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

/// An idle resource whose connections carry Compact and Status requests.
const CONTROL: Resource = Resource(Resource::BUSY.len());

#[derive(Default)]
struct Schedule {
    /// Number of lists and commands that have not finished.
    unfinished: Cell<usize>,
    /// The start time and the lowest possible revision of the running list.
    list: Cell<Option<(Instant, i64)>>,
}

/// Runs all long operations, and returns when the last one has finished.
pub async fn run(cluster: &Rc<Cluster>) -> Checked {
    let schedule = Rc::new(Schedule::default());
    schedule.unfinished.set(cluster.plan.commands.len() + usize::from(cluster.plan.lists > 0));
    for command in cluster.plan.commands.clone() {
        let schedule = schedule.clone();
        cluster.spawn(async move |cluster| {
            run_command(cluster, &command).await?;
            schedule.unfinished.update(|count| count - 1);
            Ok(())
        });
    }
    compact_periodically(cluster, &schedule).await
}

/// Compacts to the revision of the round before, and starts the list with the first compaction.
async fn compact_periodically(cluster: &Rc<Cluster>, schedule: &Rc<Schedule>) -> Checked {
    let (plan, interval) = (&cluster.plan, cluster.plan.compact_interval);
    let mut due = cluster.start() + interval;
    sleep_until(due).await;
    let mut target = cluster.revision(CONTROL, due).await?;
    let (mut remaining, mut rounds) = (plan.compactions, Vec::new());
    while remaining > 0
        || schedule.unfinished.get() > 0
        || cluster.start().elapsed() < plan.duration
    {
        due = (due + interval).max(Instant::now());
        sleep_until(due).await;
        let current = cluster.revision(CONTROL, due).await?;
        let revision = std::mem::replace(&mut target, current);
        if rounds.is_empty() && plan.lists > 0 {
            let schedule = schedule.clone();
            cluster.spawn(async move |cluster| list_pods(cluster, &schedule).await);
        }
        // A shortened interval must not invalidate a list that the standard interval would allow.
        if let Some((start, listed)) = schedule.list.get()
            && revision > listed
            && start.elapsed() < COMPACT_INTERVAL
        {
            let at = (due - cluster.start()).as_secs();
            let note = format!("Skipped the compaction at {at} s to keep the list's revision.");
            cluster.report.borrow_mut().notes.push(note);
            // The database grows meanwhile, so the growth check needs further regular rounds.
            remaining = remaining.max(COMPACTIONS);
            continue;
        }
        let sizes = measure_compaction(cluster, rounds.len() + 1, revision).await?;
        rounds.push((sizes, cluster.written.get()));
        remaining = remaining.saturating_sub(1);
    }
    if let [.., (before, written_before), (after, written)] = &rounds[..] {
        let growth = after.iter().filter_map(|(member, size)| Some(size - before.get(member)?));
        let growth = growth.max().ok_or("no member reported its size in both final rounds")?;
        cluster.report.borrow_mut().check_growth(growth, written - written_before);
    }
    Ok(())
}

/// Compacts to `revision`, and returns the resulting database sizes by member ID.
async fn measure_compaction(
    cluster: &Cluster,
    number: usize,
    revision: i64,
) -> Checked<BTreeMap<u64, i64>> {
    let (start, read) = (Instant::now(), procs::bytes_read(&cluster.plan.servers));
    let activity = cluster.report.borrow_mut().begin(format!("compaction {number}"), false);
    let mut metrics = Vec::new();
    if !compact(cluster, revision).await? {
        let note =
            format!("Compaction {number} was not timed: its revision was already compacted.");
        cluster.report.borrow_mut().notes.push(note);
    }
    cluster.report.borrow_mut().end(activity);
    cluster.report.borrow_mut().check_compaction(start.elapsed(), cluster.plan.compact_interval);
    if let Some((before, after)) = read.zip(procs::bytes_read(&cluster.plan.servers)) {
        for (index, name) in ["server read MB", "server disk read MB"].into_iter().enumerate() {
            metrics.push((name, after[index].saturating_sub(before[index]) as f64 / 1e6));
        }
    }
    // Consecutive calls on an unshared connection reach each available endpoint once.
    let (mut conn, mut sizes) = (cluster.conn(Resource(CONTROL.0 + 1), 0), BTreeMap::new());
    for _ in &cluster.plan.target.addresses {
        let due = Instant::now();
        let call = conn.call::<_, pb::StatusResponse>(Rpc::Status, &pb::StatusRequest {});
        match timeout_at(due + LONG_TIMEOUT, call).await.map_err(|_| "Status timed out")? {
            Ok(status) => sizes.extend(status.header.map(|head| (head.member_id, status.db_size))),
            Err(failure) => cluster.back_off(Series::Other, due, failure).await?,
        }
    }
    metrics.extend(sizes.values().max().map(|size| ("database MB", *size as f64 / 1e6)));
    cluster.report.borrow_mut().annotate(activity, metrics);
    Ok(sizes)
}

/// Compacts to `revision`, and returns `false` if it was already compacted. Unlike kube-apiserver's
/// request, this one is physical, because only then does the response mark the end of the work.
pub async fn compact(cluster: &Cluster, revision: i64) -> Checked<bool> {
    const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
    let (mut conn, due) = (cluster.any_conn(CONTROL), Instant::now());
    let request = pb::CompactionRequest { revision, physical: true };
    loop {
        let call = conn.call::<_, pb::CompactionResponse>(Rpc::Compact, &request);
        match timeout_at(due + LONG_TIMEOUT, call).await {
            Ok(Ok(_)) => return Ok(true),
            Ok(Err(failure)) if failure.has_message(COMPACTED) => return Ok(false),
            Ok(Err(failure)) => cluster.back_off(Series::Other, due, failure).await?,
            Err(_) => return Err(format!("compaction did not finish in {LONG_TIMEOUT:?}")),
        }
    }
}

/// Requests the status of a member.
pub async fn status(cluster: &Cluster) -> Checked {
    let (due, request) = (Instant::now(), pb::StatusRequest {});
    let (status, _): (pb::StatusResponse, _) =
        cluster.call(CONTROL, Series::Other, due, Rpc::Status, &request).await?;
    ensure!(status.db_size > 0, "Status reported no database size");
    Ok(())
}

/// Lists all pods on new connections, like apiservers that are starting.
async fn list_pods(cluster: &Rc<Cluster>, schedule: &Schedule) -> Checked {
    let plan = &cluster.plan;
    schedule.list.set(Some((Instant::now(), cluster.acknowledged.get())));
    let conns = Conn::open_all(&plan.target, plan.lists).await.map_err(|e| e.to_string())?;
    let memory = || Usage::of_all(&plan.servers).map_or(0, |usage| usage.rss_anon);
    let (start, before) = (Instant::now(), memory());
    let activity = cluster.report.borrow_mut().begin("pod list".to_owned(), false);
    let mut lists = JoinSet::new();
    for conn in conns {
        let (cluster, mode) = (cluster.clone(), plan.list_mode);
        lists.spawn_local(async move { list::run(&cluster, conn, Resource::PODS, mode).await });
    }
    let (mut peak, mut megabytes) = (before, 0.0);
    while !lists.is_empty() {
        tokio::select! {
            Some(bytes) = lists.join_next() => {
                megabytes = bytes.map_err(|error| error.to_string())?? as f64 / 1e6;
            }
            () = sleep(POLL_INTERVAL) => peak = peak.max(memory()),
        }
    }
    let rate = megabytes / start.elapsed().as_secs_f64();
    let mut metrics = vec![("MB per list", megabytes), ("MB/s per list", rate)];
    if before > 0 {
        metrics.push(("extra server RssAnon MiB", (peak - before) as f64 / f64::from(1 << 20)));
    }
    let mut report = cluster.report.borrow_mut();
    report.end(activity);
    report.annotate(activity, metrics);
    report.check_list_rate(rate);
    schedule.list.set(None);
    schedule.unfinished.update(|count| count - 1);
    Ok(())
}

async fn run_command(cluster: &Cluster, command: &ScheduledCommand) -> Checked {
    let ScheduledCommand { at, line, is_fault } = command;
    sleep_until(cluster.start() + *at).await;
    let name = if *is_fault { "fault" } else { "action" }.to_owned();
    cluster.report.borrow_mut().notes.push(format!("{name}: {line}"));
    let (start, activity) = (Instant::now(), cluster.report.borrow_mut().begin(name, *is_fault));
    let failed = |error| format!("failed to run {line:?}: {error}");
    let mut shell = Command::new("sh");
    shell.args(["-c", line]).stdin(Stdio::null()).stdout(std::io::stderr());
    let mut child = shell.spawn().map_err(failed)?;
    let status = loop {
        match child.try_wait().map_err(failed)? {
            Some(status) => break status,
            None => sleep(POLL_INTERVAL).await,
        }
    };
    ensure!(status.success(), "command {line:?} failed: {status}");
    let metrics = vec![("command s", start.elapsed().as_secs_f64())];
    if *is_fault {
        sleep(cluster.plan.fault_grace).await;
    }
    let mut report = cluster.report.borrow_mut();
    report.end(activity);
    report.annotate(activity, metrics);
    Ok(())
}
