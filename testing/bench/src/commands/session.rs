//! Code shared by the load commands: connection settings, run plans and report output.

use super::{CommandError, CommandResult};
use crate::args::ParsedArgs;
use crate::control::{self, Control};
use crate::pacer::Pace;
use crate::procs::Usage;
use crate::report::Report;
use crate::runner::{self, Outcome, Plan, Workload};
use crate::samples::Samples;
use crate::stages::{self, StagePlan};
use crate::wire::{Credentials, DIAL_TIMEOUT, Target, address};
use crate::{affinity, perfdash, progress};
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

/// The parsed flags and connection settings of one benchmark command.
#[derive(Debug)]
pub struct Session<'a> {
    pub parsed: &'a ParsedArgs,
    pub target: Target,
    /// IDs of the server processes whose CPU time and memory are reported.
    pub servers: Vec<u32>,
    pub stages: StagePlan,
}

impl<'a> Session<'a> {
    /// Applies the global flags: pins the process to a core, authenticates, and selects the
    /// endpoints.
    pub fn start(parsed: &'a ParsedArgs) -> Result<Session<'a>, CommandError> {
        affinity::raise_file_limit();
        if let Ok(core) = usize::try_from(parsed.int("pin")) {
            affinity::pin(core)?;
        }
        let pids = parsed.list("server-pid").iter().map(|pid| {
            pid.parse::<u32>().map_err(|_| format!("invalid process ID in --server-pid: {pid}"))
        });
        let servers = pids.collect::<Result<Vec<_>, _>>()?;
        Usage::of_all(&servers).map_err(|error| format!("--server-pid: {error}"))?;
        let stages = stage_plan(parsed, &servers)?;

        let mut target = target(parsed)?;
        if target.login.is_some() {
            target.token = control::token(&target)?;
        }
        if parsed.is_true("target-leader") {
            target = leader(&target)?;
        }
        Ok(Session { parsed, target, servers, stages })
    }

    /// Runs `workload` with the numbers of connections and clients given by the flags.
    pub fn run<W: Workload>(
        &self,
        total: u64,
        pace: Pace,
        workload: W,
    ) -> Result<Outcome, CommandError> {
        let (plan, workload) = (self.plan(total, pace), Arc::new(workload));
        self.with_progress(
            plan.total,
            |issued| runner::run_with_progress(&plan, &workload, issued),
            Cost::from_outcome,
        )
    }

    /// Runs `load` with a progress indicator, and then prints its resource usage to stderr.
    pub fn with_progress<T>(
        &self,
        total: Option<u64>,
        load: impl FnOnce(&Arc<AtomicU64>) -> io::Result<T>,
        cost: impl FnOnce(&T) -> Cost,
    ) -> Result<T, CommandError> {
        let measurements = self.stages.start()?;
        let counter = Arc::default();
        let outcome = progress::with_bar(total, &counter, || load(&counter))?;
        let cost = cost(&outcome);
        let (requests, rate) = (
            cost.done + cost.failed,
            cost.done as f64 / cost.elapsed.as_secs_f64().max(f64::MIN_POSITIVE),
        );
        errln!("{}", progress::line(requests, Some(requests), rate));
        match &cost.servers {
            _ if self.servers.is_empty() => {}
            Some(usage) => err!("{}", usage_text(usage, &cost)),
            None => errln!(
                "--server-pid: a server exited during the run, so its CPU time and memory are \
                 unavailable"
            ),
        }

        stages::report(measurements, cost.done, cost.elapsed);
        Ok(outcome)
    }

    fn plan(&self, total: u64, pace: Pace) -> Plan {
        let duration = self.duration();
        Plan {
            target: self.target.clone(),
            conns: self.parsed.size("conns").max(1),
            clients: self.parsed.size("clients").max(1),
            threads: self.parsed.size("threads"),
            total: Some(total).filter(|_| duration.is_none()),
            duration,
            stop: None,
            pace,
            sample: self.parsed.is_true("sample"),
            servers: self.servers.clone(),
        }
    }

    /// Returns `--duration` if it is set. It overrides the total request count.
    pub fn duration(&self) -> Option<Duration> {
        Some(self.parsed.duration("duration")).filter(|duration| !duration.is_zero())
    }

    /// Returns the pacing for `rate` requests per second: open loop with `--open-loop`, and a token
    /// bucket otherwise. Zero means unlimited.
    pub fn pace(&self, rate: u64, burst: u64) -> Result<Pace, CommandError> {
        match (rate, self.parsed.is_true("open-loop")) {
            (0, true) => {
                Err(CommandError::Failed("--open-loop requires a nonzero request rate".to_owned()))
            }
            (0, false) => Ok(Pace::Unlimited),
            (rate, true) => Ok(Pace::OpenLoop { rate: rate as f64 }),
            (rate, false) => Ok(Pace::TokenBucket { rate: rate as f64, burst }),
        }
    }

    /// Formats a report like etcd's `benchmark` tool.
    pub fn report(&self, samples: &Samples, elapsed: Duration) -> String {
        Report::new(samples, elapsed, self.parsed.is_true("precise")).text()
    }

    /// Writes a perfdash report file if `--report-perfdash` is set.
    pub fn perfdash(&self, operation: &str, samples: &Samples) -> CommandResult {
        if self.parsed.is_true("report-perfdash") {
            let path = perfdash::write(operation, samples)?;
            outln!("Successfully created a JSON perf report at {}", path.display());
        }
        Ok(())
    }
}

/// Request counts and resource usage of a run, for the summary on stderr.
#[derive(Clone, Copy, Debug)]
pub struct Cost {
    pub done: u64,
    pub failed: u64,
    pub elapsed: Duration,
    /// CPU time this process used.
    pub own_cpu: Duration,
    /// Resource usage of the servers before and after the run, or `None` if one has exited.
    pub servers: Option<[Usage; 2]>,
}

impl Cost {
    /// Extracts the request counts and resource usage from a run's outcome.
    pub fn from_outcome(outcome: &Outcome) -> Cost {
        Cost {
            done: outcome.succeeded(),
            failed: outcome.failed(),
            elapsed: outcome.elapsed,
            own_cpu: outcome.own_cpu,
            servers: outcome.servers,
        }
    }
}

fn stage_plan(parsed: &ParsedArgs, servers: &[u32]) -> Result<StagePlan, CommandError> {
    let perf_event = parsed.text("perf-event").to_owned();
    if !parsed.is_true("stages") && perf_event.is_empty() {
        return Ok(StagePlan::default());
    }

    if servers.is_empty() {
        return Err(CommandError::Usage("--stages and --perf-event need --server-pid".to_owned()));
    }
    Ok(StagePlan { pids: servers.to_vec(), perf_event })
}

fn target(parsed: &ParsedArgs) -> Result<Target, CommandError> {
    let timeout = Some(parsed.duration("dial-timeout")).filter(|timeout| !timeout.is_zero());
    Ok(Target {
        addresses: parsed.list("endpoints").iter().map(|endpoint| address(endpoint)).collect(),
        login: login(parsed.text("user"))?,
        token: None,
        dial_timeout: timeout.unwrap_or(DIAL_TIMEOUT),
        tls_client: tls_config(parsed)?,
        sync_interval: parsed.duration("auto-sync-interval"),
    })
}

/// Returns the TLS configuration, if any. Like clientv3, uses TLS if the first endpoint has the
/// `https` scheme, or has no scheme while certificate files are given.
fn tls_config(parsed: &ParsedArgs) -> Result<Option<Arc<tls::Client>>, CommandError> {
    let settings = tls::Settings {
        cert: parsed.text("cert").to_owned(),
        key: parsed.text("key").to_owned(),
        trusted_ca: parsed.text("cacert").to_owned(),
        skip_verify: parsed.is_true("insecure-skip-tls-verify"),
        ..tls::Settings::default()
    };
    let has_files =
        [&settings.cert, &settings.key, &settings.trusted_ca].iter().any(|file| !file.is_empty());
    let endpoints = parsed.list("endpoints");
    let scheme = endpoints
        .first()
        .and_then(|endpoint| endpoint.trim().split_once("://"))
        .map(|(scheme, _)| scheme);
    if !scheme.map_or(has_files, |scheme| scheme == "https") {
        return Ok(None);
    }
    let client = tls::CertStore::open(settings).and_then(|live| tls::Client::new(live, &["h2"]));
    Ok(Some(Arc::new(client.map_err(CommandError::Failed)?)))
}

/// Parses `--user` as `name:password`, and prompts for the password if it is omitted.
fn login(user: &str) -> Result<Option<Credentials>, String> {
    if user.is_empty() {
        return Ok(None);
    }
    let (name, password) = match user.split_once(':') {
        Some((name, password)) => (name, password.to_owned()),
        None => {
            let entered = cli::prompt::password("Password: ");
            (user, entered.map_err(|exit| exit.error.unwrap_or_else(|| "interrupted".into()))?)
        }
    };
    Ok(Some(Credentials { name: name.to_owned(), password }))
}

fn leader(target: &Target) -> Result<Target, CommandError> {
    let is_leader = |target: &Target| {
        // Treat an unreachable endpoint as not being the leader.
        let status = Control::open(target).and_then(|mut control| control.status());
        status.is_ok_and(|status| {
            status.header.is_some_and(|header| header.member_id == status.leader)
        })
    };
    Ok(target.per_endpoint().find(is_leader).ok_or("none of the endpoints is the leader")?)
}

fn usage_text([before, after]: &[Usage; 2], cost: &Cost) -> String {
    let per_op = |cpu: Duration| cpu.as_secs_f64() * 1e6 / cost.done.max(1) as f64;
    let server = after.cpu.saturating_sub(before.cpu);
    let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
    format!(
        "Server CPU: {:.2} s, {:.1} µs per request; load tool: {:.2} s, {:.1} µs per \
         request\nServer memory, MiB (before → after): RssAnon {:.1} → {:.1}, VmRSS {:.1} → \
         {:.1}, VmHWM {:.1} → {:.1}\n",
        server.as_secs_f64(),
        per_op(server),
        cost.own_cpu.as_secs_f64(),
        per_op(cost.own_cpu),
        mib(before.rss_anon),
        mib(after.rss_anon),
        mib(before.vm_rss),
        mib(after.vm_rss),
        mib(before.vm_hwm),
        mib(after.vm_hwm),
    )
}
