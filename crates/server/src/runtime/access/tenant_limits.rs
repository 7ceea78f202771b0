//! Shares the [`Limiter`] between threads, and reloads `--limits-file`.

use crate::config::Config;
use crate::config::limits::{self as file, Error};
use crate::runtime::process::clock::Clock;
use crate::runtime::process::lifecycle::Lifecycle;
use crate::runtime::process::scheduler::Scheduler;
use api::pb::oxetcdpb::{LimitUsage, LimitsResponse};
use arc_swap::ArcSwap;
use member::Fatal;
use member::access::Requester;
use member::limits::{Demand, Limiter, NameKind, Permit, Refusal, Resource, Rule, Rules, Selector};
use metrics::{LimitStats, LimitsStats};
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use store::{Applied, Published, YieldHook};

/// Time between two reads of the file. A change takes effect once two reads agree, so that a file
/// that is being written is not mistaken for a shorter one.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum time between two measurements for the usage metric.
const MEASURE_INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a measurement, as a multiple of its duration.
const MEASURE_PAUSE_FACTOR: u32 = 100;

/// The limits of `--limits-file`, and their use.
pub struct TenantLimits {
    pub limiter: Mutex<Limiter>,
    /// The limiter's rules, with which a request is inspected before the lock is taken.
    rules: ArcSwap<Rules>,
    path: PathBuf,
    /// Why the current file is not in force.
    file_error: Mutex<Option<Error>>,
    /// The highest use by any subject at the last measurement, by limit and resource.
    highest_use: Mutex<BTreeMap<(String, String), u64>>,
    /// Whether history has caused a refusal since the core thread last checked.
    is_tenant_full: AtomicBool,
    /// Whether history is compacted even if no client can write.
    compacts_by_itself: bool,
    clock: Clock,
}

impl TenantLimits {
    /// Reads `--limits-file`, if it is set.
    ///
    /// # Errors
    /// The file is unreadable or invalid.
    pub fn open(config: &Config, clock: Clock) -> Result<Option<Arc<TenantLimits>>, Fatal> {
        if config.limits_file.is_empty() {
            return Ok(None);
        }

        let path = PathBuf::from(&config.limits_file);
        let rules = file::read(&path).and_then(file::parse).map_err(|e| {
            Fatal::Config(format!("cannot use --limits-file {}: {e}", path.display()))
        })?;

        let limits = TenantLimits {
            limiter: Mutex::default(),
            rules: ArcSwap::default(),
            path,
            file_error: Mutex::default(),
            highest_use: Mutex::default(),
            is_tenant_full: AtomicBool::new(false),
            compacts_by_itself: match config.auto_compaction() {
                Ok(Some(policy)) => matches!(policy, member::Policy::Periodic { .. }),
                _ => config.autopilot,
            },
            clock,
        };
        limits.set_rules(rules);
        Ok(Some(Arc::new(limits)))
    }

    fn set_rules(&self, rules: Vec<Rule>) {
        let enforced = rules.iter().filter(|rule| rule.is_enforced).count();
        let observed = rules.len() - enforced;

        let counts_history =
            |rule: &Rule| rule.maximums.iter().any(|(resource, _)| *resource == Resource::Bytes);
        if !self.compacts_by_itself && rules.iter().any(counts_history) {
            tracing::warn!(
                hint = "set a periodic --auto-compaction-retention, or --autopilot without a \
                        retention, unless a client such as kube-apiserver compacts",
                "limits on bytes need compaction; without it, a full prefix stays full"
            );
        }

        let mut limiter = self.limiter.lock();
        limiter.set_rules(rules);
        self.rules.store(limiter.rules().clone());
        drop(limiter);

        tracing::info!(path = %self.path.display(), enforced, observed, "loaded limits");
    }

    /// Admits a request whose demand `inspect` returns. Returns its permit, if it needs one.
    ///
    /// # Errors
    /// The request is over an enforced limit.
    pub fn admit(
        &self,
        state: &Published,
        requester: Requester<'_>,
        inspect: impl Fn(&Rules, &Applied) -> Option<Demand>,
    ) -> Result<Option<Permit>, Refusal> {
        let rules = self.rules.load();
        let inspected = state.load();
        let Some(mut demand) = inspect(&rules, &inspected) else { return Ok(None) };
        let now_ms = self.clock.now_ms();

        // Load the state again under the lock, so that it includes every write that was released.
        let mut limiter = self.limiter.lock();
        let applied = state.load();
        if !Arc::ptr_eq(&rules, limiter.rules()) || applied.index() != inspected.index() {
            demand = inspect(limiter.rules(), &applied).unwrap_or_default();
        }

        let admitted = limiter.admit(now_ms, requester, demand, &applied);
        if admitted.as_ref().is_err_and(|refusal| refusal.counts_history) {
            self.is_tenant_full.store(true, Ordering::Relaxed);
        }
        Ok(Some(admitted?).filter(|permit| !permit.is_empty()))
    }

    /// Returns whether history has caused a refusal since the previous call.
    pub fn take_tenant_full(&self) -> bool {
        self.is_tenant_full.swap(false, Ordering::Relaxed)
    }

    /// Frees what `permit` holds.
    pub fn release(&self, state: &Published, permit: Permit) {
        let mut limiter = self.limiter.lock();
        limiter.release(permit, &state.load());
    }

    /// Returns the response to `Usage.Limits` without its header. It scans the key index.
    pub fn report(&self, state: &Published, yield_hook: YieldHook<'_>) -> LimitsResponse {
        let survey = self.limiter.lock().survey(self.clock.now_ms());
        let applied = state.load_full();
        let usages = survey.report(&applied, yield_hook);
        applied.drop_throttled(yield_hook);

        let file_error = self.file_error.lock().clone();
        let file_error = file_error.map(|e| format!("{}: {e}", self.path.display()));

        LimitsResponse {
            header: None,
            fingerprint: self.fingerprint(),
            file_error: file_error.unwrap_or_default(),
            usages,
        }
    }

    /// Returns a nonzero checksum of the rules that does not depend on their order.
    fn fingerprint(&self) -> u32 {
        let mut rules: Vec<_> = self.rules.load().iter().map(canonical_form).collect();
        rules.sort();

        let digest = Sha256::digest(rules.concat());
        u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]]).max(1)
    }

    /// Returns the values of the metrics.
    pub fn stats(&self) -> LimitsStats {
        let highest_use = self.highest_use.lock().clone();

        let mut limits = Vec::new();
        for rule in self.rules.load_full().iter() {
            for &(resource, max) in &rule.maximums {
                let key = (rule.name.to_string(), resource.name().to_owned());
                limits.push(LimitStats {
                    name: rule.name.to_string(),
                    resource: resource.name(),
                    is_enforced: rule.is_enforced,
                    max,
                    highest_use: highest_use.get(&key).copied().unwrap_or(0),
                    exceeded: self.limiter.lock().excess_total(rule, resource),
                });
            }
        }

        LimitsStats { is_file_stale: self.file_error.lock().is_some(), limits }
    }

    /// Reloads the file and measures the use of the limits until the member stops.
    pub fn run(&self, state: &Published, scheduler: &Scheduler, lifecycle: &Lifecycle) {
        let mut last_read = None;
        let mut last_loaded = None;
        let mut next_measurement = Instant::now();

        while lifecycle.sleep(POLL_INTERVAL) {
            let contents = file::read(&self.path);
            let is_stable = last_read.as_ref() == Some(&contents);
            if is_stable && last_loaded != last_read {
                self.reload(contents.clone());
                last_loaded = last_read;
            }
            last_read = Some(contents);

            self.limiter.lock().tick(self.clock.now_ms());

            let started = Instant::now();
            if started >= next_measurement {
                self.measure(state, scheduler);
                let pause = started.elapsed() * MEASURE_PAUSE_FACTOR;
                next_measurement = started + pause.max(MEASURE_INTERVAL);
            }
        }
    }

    fn reload(&self, contents: Result<Vec<u8>, Error>) {
        let parsed = contents.and_then(file::parse);
        let error = parsed.as_ref().err().cloned();
        let had_error = self.file_error.lock().is_some();

        match parsed {
            Ok(rules) if had_error || rules[..] != self.rules.load()[..] => self.set_rules(rules),
            Ok(_) => {}
            Err(error) => tracing::error!(
                path = %self.path.display(),
                %error,
                "failed to reload limits; keeping the previous ones"
            ),
        }
        *self.file_error.lock() = error;
    }

    fn measure(&self, state: &Published, scheduler: &Scheduler) {
        let report = self.report(state, &|bytes| scheduler.step(bytes));

        let mut highest_use = BTreeMap::new();
        for LimitUsage { limit, resource, used, .. } in report.usages {
            let highest = highest_use.entry((limit, resource)).or_insert(0);
            *highest = used.max(*highest);
        }
        *self.highest_use.lock() = highest_use;
    }
}

/// Returns the text from which the fingerprint of `rule` is computed. It must not change for an
/// existing rule, because the doctor compares the fingerprints of members of different releases.
fn canonical_form(rule: &Rule) -> String {
    let Rule { name, is_enforced, selector, except, maximums } = rule;
    let (kind, subject) = match selector {
        Selector::Prefix(prefix) => ("prefix", prefix),
        Selector::EachChildOf(prefix) => ("each-child-of", prefix),
        Selector::Client(NameKind::User, name) => ("user", name),
        Selector::Client(NameKind::Certificate, name) => ("certificate", name),
    };
    let maximums = Vec::from_iter(maximums.iter().map(|(resource, max)| (resource.name(), max)));

    serde_json::json!([&**name, is_enforced, kind, subject, except, maximums]).to_string()
}
