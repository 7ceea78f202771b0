//! The load that a Kubernetes cluster puts on etcd. `testing/bench/README.md` describes the
//! workload and its pass rule.
//!
//! ```text
//! preload ─► traffic (writes, reads, watches) ─────┬─► model: is the response or event correct?
//!            maintenance (compact, list, commands) ┴─► report: was it fast enough?
//! ```
//! All tasks run on one thread. A wrong response or event aborts the run, because the model no
//! longer describes the server. A slow or failed request is recorded, and the run continues.

/// Returns the formatted message as an error unless the condition holds.
macro_rules! ensure {
    ($condition:expr, $($message:tt)*) => {
        if !$condition {
            return Err(format!($($message)*));
        }
    };
}

mod cluster;
mod events;
mod list;
mod maintenance;
mod model;
mod objects;
mod preload;
mod report;
#[cfg(test)]
mod tests;
mod traffic;

pub use list::ListMode;
pub use report::Report;

use crate::procs::{self, Usage};
use crate::stages::{self, StagePlan};
use crate::wire::Target;
use cluster::{Cluster, POLL_INTERVAL, REQUEST_TIMEOUT};
use model::Checked;
use objects::{APISERVERS, Resource, WATCHED};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::LocalSet;
use tokio::time::{Instant, sleep};

/// kube-apiserver's default compaction interval.
const COMPACT_INTERVAL: Duration = Duration::from_secs(300);
/// Number of compactions that the pass rule requires.
const COMPACTIONS: usize = 3;
const WATCHES: usize = WATCHED * APISERVERS;

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    pub target: Target,
    /// Number of nodes, from 1 to `u32::MAX`.
    pub nodes: usize,
    /// Number of Event objects per node to preload.
    pub events_per_node: usize,
    /// Whether to adopt the objects of an earlier run.
    pub resume: bool,
    pub compact_interval: Duration,
    /// Minimum number of measured compactions.
    pub compactions: usize,
    /// Minimum duration of the measurement.
    pub duration: Duration,
    pub list_mode: ListMode,
    /// Number of concurrent pod lists.
    pub lists: usize,
    /// Whether the periodic scans of watched resources read keys instead of counting them.
    pub keys_only_scans: bool,
    pub commands: Vec<ScheduledCommand>,
    /// How long a fault lasts after its command has exited.
    pub fault_grace: Duration,
    /// IDs of the server processes whose resource usage is reported.
    pub servers: Vec<u32>,
    pub stages: StagePlan,
}

/// A shell command to run during the measurement.
#[derive(Clone, Debug)]
pub struct ScheduledCommand {
    /// Time from the start of the measurement.
    pub at: Duration,
    pub line: String,
    /// Whether requests that overlap the command are exempt from the pass rule.
    pub is_fault: bool,
}

impl Plan {
    fn notes(&self, pods: usize) -> Vec<String> {
        let Plan { nodes, events_per_node, lists, list_mode, compact_interval, .. } = self;
        let mut notes = vec![format!(
            "Kubernetes workload: {nodes} nodes, {pods} pods, {events_per_node} preloaded events \
             per node; pod lists: {lists} × {list_mode:?}; scans: {}.",
            if self.keys_only_scans { "keys" } else { "count" }
        )];
        if *compact_interval != COMPACT_INTERVAL {
            notes.push(format!(
                "The compaction interval is {compact_interval:?} instead of {COMPACT_INTERVAL:?}."
            ));
        }
        if self.compactions < COMPACTIONS || *lists == 0 {
            notes.push("Partial run: the pass rule requires three compactions and a list.".into());
        }
        if self.resume {
            notes.push("Resumed: free space from an earlier run can hide database growth.".into());
        }
        notes
    }
}

/// Preloads the server, runs the workload, and returns the measurements.
///
/// # Errors
/// Fails if the measurement cannot start. Later errors are part of the report.
pub fn run(plan: Plan) -> Result<Report, String> {
    let runtime = crate::runner::runtime().map_err(|error| error.to_string())?;
    runtime.block_on(LocalSet::new().run_until(async {
        let (abort, mut aborted) = mpsc::channel(1);
        let cluster = Cluster::connect(plan, abort).await?;
        let triggers = tokio::select! {
            Some(error) = aborted.recv() => Err(error),
            triggers = prepare(&cluster) => triggers,
        }?;

        let measurements =
            cluster.plan.stages.start(&cluster.plan.servers).map_err(|error| error.to_string())?;
        let ids = Resource::BUSY.map(|resource| cluster.model(resource).ids());
        let (cpu, usage) = (procs::own_cpu(), Usage::of_all(&cluster.plan.servers).ok());
        cluster.report.replace(Report::start_now());
        cluster.report.borrow_mut().notes = cluster.plan.notes(ids[Resource::PODS.0].len());
        traffic::start(&cluster, ids, triggers);
        let result = tokio::select! {
            biased;
            Some(error) = aborted.recv() => Err(error),
            result = measure(&cluster) => result,
        };

        let mut report = finish(&cluster, cpu, usage);
        stages::report(measurements, report.transactions(), report.elapsed);
        if let Err(error) = result {
            report.violations.insert(0, format!("aborted: {error}"));
        }
        Ok(report)
    }))
}

async fn prepare(cluster: &Rc<Cluster>) -> Checked<traffic::ProgressTriggers> {
    preload::run(cluster).await?;
    errln!("preloaded in {:.1?}", cluster.start().elapsed());
    // Compact now, so that each measured compaction covers one interval of history.
    let start = Instant::now();
    maintenance::compact(cluster, cluster.acknowledged.get()).await?;
    errln!("compacted the earlier history in {:.1?}", start.elapsed());
    let triggers = traffic::start_watches(cluster);
    ensure!(
        wait_for(|| cluster.watches_created.get() >= WATCHES).await,
        "watch creation timed out"
    );
    Ok(triggers)
}

async fn measure(cluster: &Rc<Cluster>) -> Checked {
    maintenance::run(cluster).await?;
    cluster.end.set(Some(Instant::now()));
    let missing = || Resource::BUSY.iter().map(|r| cluster.model(*r).missing_events()).sum::<u64>();
    let drained = wait_for(|| cluster.outstanding.get() == 0 && missing() == 0).await;
    let outstanding = cluster.outstanding.get();
    ensure!(drained, "{} watch events and {outstanding} responses are missing", missing());
    Ok(())
}

/// Polls `condition`, and returns whether it became true within the request timeout.
async fn wait_for(condition: impl Fn() -> bool) -> bool {
    let start = Instant::now();
    while start.elapsed() < REQUEST_TIMEOUT {
        sleep(POLL_INTERVAL).await;
        if condition() {
            return true;
        }
    }
    false
}

/// Takes the report and adds the totals. `cpu` and `usage` are from the start of the measurement.
fn finish(cluster: &Cluster, cpu: Duration, usage: Option<Usage>) -> Report {
    let mut report = cluster.report.replace(Report::start_now());
    let elapsed = cluster.end.get().unwrap_or_else(Instant::now) - report.start;
    let percent = |cpu: Duration| 100.0 * cpu.div_duration_f64(elapsed);
    report.elapsed = elapsed;
    report.metrics = vec![
        ("nodes", cluster.plan.nodes as f64),
        ("written MB/s", cluster.written.get() as f64 / 1e6 / elapsed.as_secs_f64()),
        ("watches resumed", (cluster.watches_created.get() - WATCHES) as f64),
        ("load CPU %", percent(procs::own_cpu() - cpu)),
    ];
    let servers = &cluster.plan.servers;
    if let Some([before, after]) = Usage::since(usage, servers).filter(|_| !servers.is_empty()) {
        report.metrics.extend([
            ("server CPU %", percent(after.cpu.saturating_sub(before.cpu))),
            ("server RssAnon MiB", after.rss_anon as f64 / f64::from(1 << 20)),
            ("server VmHWM MiB", after.vm_hwm as f64 / f64::from(1 << 20)),
        ]);
    }
    report
}
