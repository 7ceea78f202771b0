//! Flags that etcd 3.3 to 3.6 had and 3.7 removed.
//!
//! Deployment tools still pass them: kubeadm 1.33 uses `--experimental-initial-corrupt-check`, and
//! kubespray sets `ETCD_EXPERIMENTAL_*`. One with an equivalent is applied, with a warning. One
//! that asks for a feature that no longer exists is an error as a flag. As a variable or file key
//! it only causes a warning, because Go etcd 3.7 starts with it.

use super::gates::Gate;
use super::table::{Config, Flag};
use crate::logging::{Level, LogRecord};
use std::collections::BTreeMap;

/// The replacement for a removed flag.
#[derive(Clone, Copy, Debug)]
pub enum Successor {
    /// The flag was renamed. Holds the new name, which accepts the same values.
    Flag(&'static str),
    /// The removed boolean flag was replaced by this feature gate.
    Gate(Gate),
    /// `--debug`, which stands for `--log-level=debug` unless a level is given.
    Debug,
    /// The flag tuned a feature that no longer exists, so any value is harmless. Holds a hint on
    /// what to use instead.
    Obsolete(&'static str),
    /// The flag enables a feature that no longer exists, unless its value is empty, `off` or false.
    /// Holds a hint on what to use instead.
    Unsupported(&'static str),
}

/// A flag of an older etcd release that 3.7 no longer has. It is also recognized as an `ETCD_*`
/// environment variable and as a configuration file key.
#[derive(Clone, Copy, Debug)]
pub struct Removed {
    pub name: &'static str,
    pub successor: Successor,
}

const fn renamed(name: &'static str, to: &'static str) -> Removed {
    Removed { name, successor: Successor::Flag(to) }
}

const fn gate(name: &'static str, gate: Gate) -> Removed {
    Removed { name, successor: Successor::Gate(gate) }
}

const fn obsolete(name: &'static str, advice: &'static str) -> Removed {
    Removed { name, successor: Successor::Obsolete(advice) }
}

const fn unsupported(name: &'static str, advice: &'static str) -> Removed {
    Removed { name, successor: Successor::Unsupported(advice) }
}

const IGNORED: &str = "setting was removed from etcd and is ignored";

const V2_API: &str =
    "the v2 API was removed in etcd 3.6; use the v3 API, over gRPC or as JSON under /v3/";
const V2_PROXY: &str =
    "the v2 proxy was removed in etcd 3.6; use 'etcd grpc-proxy start' or 'etcd gateway start'";
const V2_DISCOVERY: &str = "v2 discovery was removed in etcd 3.7; use --discovery-token with \
                            --discovery-endpoints, or --initial-cluster";

/// Every removed flag, from `etcdmain/config.go` and `embed/config.go` of the older releases.
pub static REMOVED: &[Removed] = &[
    renamed("experimental-backend-bbolt-freelist-type", "backend-bbolt-freelist-type"),
    renamed(
        "experimental-bootstrap-defrag-threshold-megabytes",
        "bootstrap-defrag-threshold-megabytes",
    ),
    renamed("experimental-compact-hash-check-time", "compact-hash-check-time"),
    renamed("experimental-compaction-batch-limit", "compaction-batch-limit"),
    renamed("experimental-compaction-sleep-interval", "compaction-sleep-interval"),
    renamed("experimental-corrupt-check-time", "corrupt-check-time"),
    renamed("experimental-distributed-tracing-address", "distributed-tracing-address"),
    renamed("experimental-distributed-tracing-instance-id", "distributed-tracing-instance-id"),
    renamed("experimental-distributed-tracing-sampling-rate", "distributed-tracing-sampling-rate"),
    renamed("experimental-distributed-tracing-service-name", "distributed-tracing-service-name"),
    renamed("experimental-downgrade-check-time", "downgrade-check-time"),
    renamed("experimental-enable-distributed-tracing", "enable-distributed-tracing"),
    renamed("experimental-max-learners", "max-learners"),
    renamed("experimental-memory-mlock", "memory-mlock"),
    renamed("experimental-peer-skip-client-san-verification", "peer-skip-client-san-verification"),
    renamed("experimental-snapshot-catchup-entries", "snapshot-catchup-entries"),
    renamed("experimental-warning-apply-duration", "warning-apply-duration"),
    renamed("experimental-warning-unary-request-duration", "warning-unary-request-duration"),
    renamed("experimental-watch-progress-notify-interval", "watch-progress-notify-interval"),
    renamed("log-output", "log-outputs"),
    gate("experimental-compact-hash-check-enabled", Gate::CompactHashCheck),
    gate("experimental-enable-lease-checkpoint", Gate::LeaseCheckpoint),
    gate("experimental-enable-lease-checkpoint-persist", Gate::LeaseCheckpointPersist),
    gate("experimental-initial-corrupt-check", Gate::InitialCorruptCheck),
    gate("experimental-stop-grpc-service-on-defrag", Gate::StopGRPCServiceOnDefrag),
    gate("experimental-txn-mode-write-with-shared-buffer", Gate::TxnModeWriteWithSharedBuffer),
    Removed { name: "debug", successor: Successor::Debug },
    obsolete(
        "discovery-proxy",
        "v2 discovery was removed in etcd 3.7; v3 discovery uses the variable HTTPS_PROXY",
    ),
    obsolete("log-package-levels", "use --log-level"),
    obsolete(
        "next-cluster-version-compatible",
        "use 'etcdctl downgrade' to go back to an older version",
    ),
    obsolete("proxy-dial-timeout", V2_PROXY),
    obsolete("proxy-failure-wait", V2_PROXY),
    obsolete("proxy-read-timeout", V2_PROXY),
    obsolete("proxy-refresh-interval", V2_PROXY),
    obsolete("proxy-write-timeout", V2_PROXY),
    unsupported("ca-file", "use --trusted-ca-file with --client-cert-auth"),
    unsupported("discovery", V2_DISCOVERY),
    unsupported("enable-v2", V2_API),
    unsupported("experimental-enable-v2v3", V2_API),
    unsupported("peer-ca-file", "use --peer-trusted-ca-file with --peer-client-cert-auth"),
    unsupported("proxy", V2_PROXY),
];

impl Removed {
    /// Finds a removed flag by its name.
    pub fn lookup(name: &str) -> Option<&'static Removed> {
        REMOVED.iter().find(|removed| removed.name == name)
    }

    /// Whether the flag is a boolean, which does not consume the next command-line argument as its
    /// value.
    pub fn is_bool(&self) -> bool {
        match self.successor {
            Successor::Flag(name) => Flag::lookup(name).is_some_and(Flag::is_bool),
            Successor::Gate(_) | Successor::Debug => true,
            Successor::Obsolete(_) | Successor::Unsupported(_) => {
                matches!(self.name, "enable-v2" | "next-cluster-version-compatible")
            }
        }
    }

    /// Returns what to use instead, as a sentence.
    pub fn advice(&self) -> String {
        match self.successor {
            Successor::Flag(name) => format!("use --{name}"),
            Successor::Gate(gate) => format!("use --feature-gates={gate:?}=true|false"),
            Successor::Debug => "use --log-level=debug".into(),
            Successor::Obsolete(advice) | Successor::Unsupported(advice) => advice.into(),
        }
    }

    /// Whether `value` asks for a feature that no longer exists.
    pub fn is_unsupported(&self, value: &str) -> bool {
        let is_off = matches!(value, "" | "off") || gocompat::parse_bool(value) == Ok(false);
        matches!(self.successor, Successor::Unsupported(_)) && !is_off
    }

    /// Checks the syntax of `value`.
    ///
    /// # Errors
    /// Returns the message that Go's `flag` package gives for the invalid value.
    pub fn check(&self, value: &str) -> Result<(), String> {
        self.set(&mut Config::default(), value)
    }

    fn set(&self, config: &mut Config, value: &str) -> Result<(), String> {
        let is_on = || gocompat::parse_bool(value).map_err(|e| e.flag_text().to_owned());

        match self.successor {
            Successor::Flag(name) => {
                let flag = Flag::lookup(name).expect("a test checks every successor");
                flag.set(config, value)?;
            }
            Successor::Gate(gate) => {
                let setting = format!("{gate:?}={}", is_on()?);
                config.feature_gates.set(&setting)?;
            }
            Successor::Debug if is_on()? => config.log_level = "debug".into(),
            Successor::Debug | Successor::Obsolete(_) | Successor::Unsupported(_) => {}
        }

        Ok(())
    }
}

/// Returns the warning for a variable or file key that cannot be applied. Go etcd 3.7 ignores it
/// and starts, so we do too.
fn not_applied(error: String) -> LogRecord {
    LogRecord::new(
        Level::Warn,
        "ignoring an environment variable or configuration file key that cannot be applied",
    )
    .with_str("error", &error)
    .with_str("hint", "correct it, or remove it")
}

/// Records which flag, environment variable or file key set each setting, so that a conflict
/// between two names for one setting, such as a removed flag and its replacement, can be reported.
#[derive(Debug, Default)]
pub struct Sources(BTreeMap<&'static str, String>);

impl Sources {
    /// Records that `spelling`, such as `--name` or `ETCD_NAME`, has set the setting with this
    /// [`Flag::id`].
    pub fn record(&mut self, id: &'static str, spelling: String) {
        self.0.insert(id, spelling);
    }

    /// Whether a flag, environment variable or file key has already set the setting `id`.
    pub fn contains(&self, id: &str) -> bool {
        self.0.contains_key(id)
    }

    /// Replaces `config` with `changed`, a copy in which the flag, environment variable or file key
    /// named `spelling` has set the setting `id`.
    ///
    /// # Errors
    /// Fails if the setting already has a different value that was given under another name.
    fn merge(
        &mut self,
        config: &mut Config,
        changed: Config,
        id: &'static str,
        spelling: &str,
    ) -> Result<(), String> {
        if let Some(other) = self.0.get(id)
            && changed != *config
        {
            return Err(format!(
                "{spelling} and {other} are the same setting but have different values; remove \
                 one of them"
            ));
        }

        self.0.entry(id).or_insert_with(|| spelling.to_owned());
        *config = changed;
        Ok(())
    }

    /// Like [`Sources::apply_removed`], for a variable or file key. It applies only the
    /// `experimental-` settings, because etcd 3.5 already ignored the others.
    pub fn apply_leftover(
        &mut self,
        config: &mut Config,
        removed: &Removed,
        spelling: &str,
        value: &str,
    ) -> LogRecord {
        if !removed.name.starts_with("experimental-") {
            return removal_warning(IGNORED, removed, spelling);
        }
        self.apply_removed(config, removed, spelling, value).unwrap_or_else(not_applied)
    }

    /// Applies a removed flag to `config` and returns the warning to log. `spelling` is the flag,
    /// environment variable or file key as the user wrote it. Call this after the supported flags
    /// have been applied, so that conflicts with them are detected.
    ///
    /// # Errors
    /// Fails if `value` is invalid or differs from the value given for the flag's replacement.
    pub fn apply_removed(
        &mut self,
        config: &mut Config,
        removed: &Removed,
        spelling: &str,
        value: &str,
    ) -> Result<LogRecord, String> {
        let mut changed = config.clone();
        removed.set(&mut changed, value).map_err(|reason| {
            format!("invalid value {} for {spelling}: {reason}", gocompat::quote(value))
        })?;

        let mut message = "setting was removed from etcd; applying its replacement";
        match removed.successor {
            Successor::Flag(name) => self.merge(config, changed, name, spelling)?,
            Successor::Gate(gate) => {
                // Gates are not recorded one by one, so record this one to detect a conflict.
                if config.feature_gates.is_explicit(gate) && !self.contains(removed.name) {
                    self.record(removed.name, format!("the feature gate {gate:?}"));
                }
                self.merge(config, changed, removed.name, spelling)?;
            }
            Successor::Debug if !self.contains("log-level") => *config = changed,
            _ => message = IGNORED,
        }

        Ok(removal_warning(message, removed, spelling))
    }
}

fn removal_warning(message: &'static str, removed: &Removed, spelling: &str) -> LogRecord {
    let record = LogRecord::new(Level::Warn, message).with_str("setting", spelling);
    record.with_str("hint", &removed.advice())
}
