//! `etcd --check-config`: a start that writes nothing, binds nothing and takes no lock.
//!
//! The check has no rules of its own for what a start refuses. It calls the functions that `start`
//! calls, on a `DryRunDisk`, and turns their errors and logged warnings into a [`Report`]. Unlike
//! a start, it continues after an error with the steps that do not depend on the failed one.

mod disk;
mod report;

pub use report::Report;

use super::join;
use super::{owners, start};
use crate::config::{self, Config, LoadError, LoadedConfig};
use crate::logging::{self, LogRecord};
use crate::runtime::access::auth::Auth;
use crate::runtime::access::security::Credentials;
use crate::runtime::access::tenant_limits::TenantLimits;
use crate::runtime::clients::net;
use crate::runtime::maintenance::backup;
use crate::runtime::observation::audit;
use crate::runtime::observation::spans::Collector;
use crate::runtime::process::clock::Clock;
use crate::runtime::process::memory;
use crate::runtime::process::pending_io::PendingIo;
use crate::runtime::state::responder::Responder;
use disk::DryRunDisk;
use gocompat::{format_bytes, format_os_error};
use member::repair::Repair;
use member::{BootConfig, Fatal, Layout, Member, Verify};
use report::Severity;
use std::sync::Arc;

/// Number of times that the files are read before the check gives up on a member that keeps
/// changing them.
const ATTEMPTS: usize = 4;
/// Share of its memory, in percent, from which the size of the key index is reported.
const INDEX_WARNING_PERCENT: usize = 80;

/// Checks whether a member would start with these settings, and what it would do differently from
/// Go etcd. The stack of the calling thread must be as large as that of
/// [`crate::runtime::thread`].
pub fn run(loaded: LoadedConfig, verify: Verify) -> Report {
    let LoadedConfig { config, mut logs, failure, only_in_oxetcd } = loaded;
    platform::volunteer_for_oom_kill();

    let validated = match failure {
        Some(failure) => Err(failure),
        None => validate(&config, &mut logs),
    };

    let mut report = Report::default();
    report.add_logged(logs);
    for (setting, fix) in only_in_oxetcd {
        report.add(Severity::Warning, format!("Go etcd does not support {setting}"), fix);
    }

    // The other steps assume valid settings.
    if let Err(failure) = validated {
        report.add_error(&failure);
        return report;
    }

    let credentials = check_settings(&config, &mut report);
    check_data(&config, verify, credentials, &mut report);
    report
}

fn validate(config: &Config, logs: &mut Vec<LogRecord>) -> Result<(), LoadError> {
    logging::check(&config::log_settings(config)?).map_err(LoadError::Verify)?;
    config::validate(config, logs).map_err(LoadError::Verify)
}

/// Checks everything but the data directory. Returns the certificates if they can be used.
fn check_settings(config: &Config, report: &mut Report) -> Option<Credentials> {
    let clock = Clock::start();

    report.step(|| {
        if config.memory_mlock {
            memory::check_lock_limit();
        }
        memory::log_limit(config);
        net::connections_allowed()
    });

    let credentials = report.step(|| Credentials::open_read_only(config));
    if let Some(credentials) = &credentials {
        report.step(|| net::check_listeners(config, credentials));
    }

    report.step(|| TenantLimits::open(config, clock));
    report.step(|| audit::check_path(config));
    report.step(|| Collector::from_config(config));
    report.step(|| Auth::new(config, clock, start::request_timeout(config)));
    report.step(|| backup::check(config).map_err(|e| Fatal::Config(e.to_string())));
    credentials
}

fn check_data(
    config: &Config,
    verify: Verify,
    credentials: Option<Credentials>,
    report: &mut Report,
) {
    let layout = Layout::new(&config.data_path(), config.wal_path().as_deref());
    let has_wal = config::has_wal(config);
    if !has_wal {
        let text = format!("{} has no WAL, so a new member would start", layout.wal.display());
        let fix = "to replace a member, pass its --data-dir and --wal-dir, and run as its user";
        report.add(Severity::Warning, text, fix);
        report.is_new_member = true;
    }

    let connector = credentials.as_ref().map(|credentials| &credentials.connector);
    let resolved = report.step(|| {
        start::check_restore(config, has_wal)?;
        Ok(join::resolve_read_only(config, connector))
    });
    let Some(Some(resolved)) = resolved else {
        report.add(Severity::Note, "joining or restoring the cluster was not checked".into(), "");
        return;
    };

    let mut previous_error = None;
    for attempts_left in (0..ATTEMPTS).rev() {
        let attempt = Attempt::run(config, verify, &layout, &resolved);
        let error = attempt.result.as_ref().err().map(Fatal::to_string);

        // A file that is being written can look damaged, so an error must occur twice.
        let is_confirmed = error == previous_error && !attempt.may_have_read_reused_page();
        if error.is_none() || is_confirmed {
            return attempt.report(config, report);
        }

        if attempts_left == 0
            && let Some(error) = &error
        {
            // The rest of the message says how to repair data that may well be intact.
            let symptom = error.split(';').next().unwrap_or_default();
            let text = format!(
                "the running member kept changing its files, which can look like damage ({symptom})"
            );
            let fix = "run the check again once its compaction has ended, or while it is stopped";
            report.add(Severity::Inconclusive, text, fix);
        }
        previous_error = error;
    }
}

/// The outcome of opening the member's files once.
struct Attempt {
    result: Result<Member<Responder>, Fatal>,
    logs: Vec<LogRecord>,
    disk: Arc<DryRunDisk>,
    /// Whether a start would respond to the error with a repair.
    would_repair: bool,
    /// Whether another process has committed to the backend meanwhile.
    has_backend_changed: bool,
}

impl Attempt {
    fn run(
        config: &Config,
        verify: Verify,
        layout: &Layout,
        resolved: &Result<join::Bootstrap, String>,
    ) -> Attempt {
        let last_commit = || store::read_commit_id(::disk::RealDisk::shared(), &layout.db).ok();
        let commit_before = last_commit();

        // A running member reuses the pages that it has replaced within a few commits. Outside of
        // a compaction those are few, so keeping them makes a long scan consistent. If they cannot
        // be read, the boot gives the reason.
        let disk = Arc::new(DryRunDisk::default());
        let _ = disk.pin(|| store::read_changing_pages(disk.clone(), &layout.db));

        let mut would_repair = false;
        let (result, logs) = logging::capture(|| {
            let boot = boot_config(config, resolved, disk.clone())?;
            let booted = Member::boot(boot.clone());
            let has_remedy = booted.as_ref().is_err_and(|failure| failure.remedy.is_some());
            would_repair = has_remedy && Repair::is_requested(&boot);

            let (mut member, _, warnings) = booted?;
            start::finish_boot(config, join::OwnChanges::default(), &mut member, warnings);
            if verify.any() {
                member.verify(verify)?;
            }
            Ok(member)
        });

        let has_backend_changed = last_commit() != commit_before;
        Attempt { result, logs, disk, would_repair, has_backend_changed }
    }

    fn may_have_read_reused_page(&self) -> bool {
        self.has_backend_changed && matches!(self.result, Err(Fatal::Damaged(_)))
    }

    fn report(self, config: &Config, report: &mut Report) {
        report.add_logged(self.logs);

        if let Some((path, error)) = self.disk.take_denied() {
            let text = format!("cannot write {}: {}", path.display(), format_os_error(&error));
            let fix = "run as the member's user, with the directory mounted for writing";
            report.add(Severity::Error, text, fix);
        }

        match self.result {
            Ok(member) => report_member(config, &member, report),
            Err(error) if self.would_repair => {
                let text = format!("the member would fetch its data from a peer: {error}");
                report.add(Severity::Warning, text, "make sure that the other members are healthy");
            }
            Err(error) => report.add_error(&owners::with_chown(config, error)),
        }
    }
}

fn boot_config(
    config: &Config,
    resolved: &Result<join::Bootstrap, String>,
    disk: Arc<DryRunDisk>,
) -> Result<BootConfig, Fatal> {
    let initial = resolved.as_ref().map(|start| start.initial.clone()).map_err(String::clone);
    let mut boot = start::boot_config(config, initial, Clock::start(), PendingIo::default())?;
    boot.disk = disk;
    boot.joined = resolved.as_ref().map(|start| start.joined).unwrap_or_default();

    // The copy of the database would be in memory, and a start does not depend on its success.
    boot.member.tuning.defrag_threshold_bytes = None;
    Ok(boot)
}

/// Describes a member that has started, and warns if its keys need more memory than it has.
fn report_member(config: &Config, member: &Member<Responder>, report: &mut Report) {
    let memory = config.memory_plan();
    let index_bytes = member.applied().index_bytes();
    let index_use = format!(
        "the key index takes {} of the {} that a memory limit of {} allows",
        format_bytes(index_bytes as u64),
        format_bytes(memory.index() as u64),
        format_bytes(memory.limit as u64)
    );

    let fix = "give the member more memory, raise --memory-limit, or delete keys and compact";
    match 100 * index_bytes / memory.index() {
        100.. => {
            let text = format!("the member would raise the NOSPACE alarm, because {index_use}");
            report.add(Severity::Error, text, fix);
        }
        INDEX_WARNING_PERCENT.. => report.add(Severity::Warning, index_use, fix),
        _ => report.add(Severity::Note, index_use, ""),
    }

    if let Some(decision) = member.start_decision() {
        report.add(Severity::Note, format!("the start would {decision}"), "");
    }

    let api::Identity { member_id, cluster_id } = member.identity();
    let revision = member.applied().revision();
    let text = format!(
        "member {member_id:x} of cluster {cluster_id:x} would start at revision {revision}"
    );
    report.add(Severity::Note, text, "");
}
