//! Feature gates (`--feature-gates A=true,B=false`), as Kubernetes' component-base defines their
//! syntax.

use gocompat::{parse_bool, quote};
use std::collections::BTreeMap;
use std::fmt;

/// Maturity of a feature. `AllAlpha` and `AllBeta` set all gates of a stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    Alpha,
    Beta,
}

impl Stage {
    /// Returns the stage's name as shown in `--help`.
    pub fn name(self) -> &'static str {
        match self {
            Stage::Alpha => "ALPHA",
            Stage::Beta => "BETA",
        }
    }
}

macro_rules! gates {
    ($( $(#[doc = $doc:literal])* $gate:ident: $stage:ident = $default:literal, )*) => {
        /// A feature gate.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Gate { $( $(#[doc = $doc])* $gate, )* }

        /// All feature gates, as `(gate, name, stage, default)`.
        pub const GATES: &[(Gate, &str, Stage, bool)] =
            &[$( (Gate::$gate, stringify!($gate), Stage::$stage, $default), )*];
    };
}

gates! {
    /// The leader periodically compares its compaction hashes with those of its followers.
    CompactHashCheck: Alpha = false,
    /// A keepalive for a known lease does not wait for committed entries to be applied. It can then
    /// renew a lease whose revocation was already acknowledged, so oxetcd ignores the default and
    /// skips the wait only if `--feature-gates` names this gate.
    FastLeaseKeepAlive: Beta = true,
    /// A restarted member compares its data hash with its peers before serving clients.
    InitialCorruptCheck: Alpha = false,
    /// The leader periodically checkpoints the remaining TTL of leases.
    LeaseCheckpoint: Alpha = false,
    /// Persists lease checkpoints even while the cluster version is below 3.6.
    LeaseCheckpointPersist: Alpha = false,
    /// Lease revocations are still admitted when other requests are rejected because of overload.
    /// oxetcd always does this.
    PriorityRequest: Alpha = false,
    /// Connections to peers use the advertised peer address as their source address.
    SetMemberLocalAddr: Alpha = false,
    /// The gRPC health service reports `NOT_SERVING` during defragmentation.
    StopGRPCServiceOnDefrag: Alpha = false,
    /// An optimization of Go etcd's write transactions. Has no effect in oxetcd.
    TxnModeWriteWithSharedBuffer: Beta = true,
}

/// Gates of later etcd versions for what oxetcd always does. They are accepted, and have no effect.
const ALWAYS_ON: &[&str] = &["NonBlockingDefrag"];

/// The state of all feature gates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FeatureGates {
    on: Vec<bool>,
    explicit: Vec<bool>,
    /// Values set through `--feature-gates`, by name, for logging. `AllAlpha` and `AllBeta` have an
    /// entry of their own and add one for each gate that they set.
    overrides: BTreeMap<&'static str, bool>,
}

/// Formats the gates that the user set, sorted by name, as in Go etcd's log.
impl fmt::Display for FeatureGates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let overrides: Vec<String> =
            self.overrides.iter().map(|(name, on)| format!("{name}={on}")).collect();
        f.write_str(&overrides.join(","))
    }
}

impl Default for FeatureGates {
    fn default() -> Self {
        FeatureGates {
            on: GATES.iter().map(|(_, _, _, default)| *default).collect(),
            explicit: vec![false; GATES.len()],
            overrides: BTreeMap::new(),
        }
    }
}

impl FeatureGates {
    /// Returns whether `gate` is enabled.
    pub fn enabled(&self, gate: Gate) -> bool {
        self.on[gate as usize]
    }

    /// Whether `--feature-gates` named `gate`, as opposed to leaving it at its default or setting
    /// it through `AllAlpha` or `AllBeta`.
    pub fn is_explicit(&self, gate: Gate) -> bool {
        self.explicit[gate as usize]
    }

    /// Returns `(name, stage, enabled)` for `AllAlpha`, `AllBeta` and every gate.
    pub fn all(&self) -> impl Iterator<Item = (String, &'static str, bool)> {
        let states = || GATES.iter().zip(&self.on);
        let all_enabled =
            |stage| states().all(|((_, _, gate_stage, _), on)| *gate_stage != stage || *on);
        let any_changed = |stage| {
            states().any(|((_, _, gate_stage, default), on)| *gate_stage == stage && default != on)
        };
        // All beta gates are on by default, which must not be reported as `AllBeta=true`.
        let stage_enabled = |stage| all_enabled(stage) && any_changed(stage);

        let stages = [("AllAlpha", Stage::Alpha), ("AllBeta", Stage::Beta)];
        let stages =
            stages.map(|(all, stage)| (all.to_owned(), stage.name(), stage_enabled(stage)));
        let gates =
            states().map(|((_, gate, stage, _), on)| ((*gate).to_owned(), stage.name(), *on));
        stages.into_iter().chain(gates.collect::<Vec<_>>())
    }

    /// Merges a list of `Name=bool`. Explicit settings win over `AllAlpha` and `AllBeta`, in any
    /// order.
    ///
    /// # Errors
    /// Returns Go etcd's message for an unknown gate or an invalid value. No gate is changed in
    /// that case.
    pub fn set(&mut self, text: &str) -> Result<(), String> {
        let mut settings = Vec::new();
        for item in text.split(',').filter(|item| !item.is_empty()) {
            let (name, value) = match item.split_once('=') {
                Some((name, value)) => (name.trim(), value.trim()),
                None => return Err(format!("missing bool value for {}", item.trim())),
            };
            let on = parse_bool(value).map_err(|_| {
                format!(
                    "invalid value of {name}={value}, err: strconv.ParseBool: parsing {}: invalid \
                     syntax",
                    quote(value)
                )
            })?;
            settings.push((name, on));
        }

        if let Some((name, _)) = settings.iter().find(|(name, _)| !is_known(name)) {
            return Err(format!("unrecognized feature gate: {name}"));
        }

        for (name, on) in settings {
            self.apply(name, on);
        }
        Ok(())
    }

    fn apply(&mut self, name: &str, on: bool) {
        if let Some(stage) = ["AllAlpha", "AllBeta"].into_iter().find(|stage| *stage == name) {
            self.overrides.insert(stage, on);
        }

        for (i, (_, known, stage, _)) in GATES.iter().enumerate() {
            if *known == name {
                self.on[i] = on;
                self.explicit[i] = true;
                self.overrides.insert(known, on);
            }

            let names_its_stage =
                matches!((name, stage), ("AllAlpha", Stage::Alpha) | ("AllBeta", Stage::Beta));
            if names_its_stage && !self.explicit[i] {
                self.on[i] = on;
                self.overrides.insert(known, on);
            }
        }
    }
}

fn is_known(name: &str) -> bool {
    matches!(name, "AllAlpha" | "AllBeta")
        || ALWAYS_ON.contains(&name)
        || GATES.iter().any(|(_, known, _, _)| *known == name)
}

/// Returns one `--help` line per feature gate.
pub fn help_lines() -> Vec<String> {
    let mut lines = vec![
        "AllAlpha=true|false (ALPHA - default=false)".to_owned(),
        "AllBeta=true|false (BETA - default=false)".into(),
    ];
    lines.extend(GATES.iter().map(|(_, name, stage, default)| {
        format!("{name}=true|false ({} - default={default})", stage.name())
    }));

    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explicit_settings_win_over_stages_in_any_order() {
        let mut gates = FeatureGates::default();
        gates.set("LeaseCheckpoint=false,AllAlpha=true").unwrap();
        assert!(!gates.enabled(Gate::LeaseCheckpoint) && gates.enabled(Gate::PriorityRequest));

        let overrides = "AllAlpha=true,CompactHashCheck=true,InitialCorruptCheck=true,\
                         LeaseCheckpoint=false,LeaseCheckpointPersist=true,PriorityRequest=true,\
                         SetMemberLocalAddr=true,StopGRPCServiceOnDefrag=true";
        assert_eq!(gates.to_string(), overrides);

        gates.set("AllBeta=false").unwrap();
        assert!(
            !gates.enabled(Gate::FastLeaseKeepAlive) && gates.enabled(Gate::PriorityRequest),
            "settings merge"
        );

        for (gate, _, _, default) in GATES {
            assert_eq!(FeatureGates::default().enabled(*gate), *default);
        }
    }

    #[test]
    fn gate_of_a_later_version_is_accepted() {
        let mut gates = FeatureGates::default();
        gates.set("NonBlockingDefrag=true").unwrap();

        assert_eq!(gates, FeatureGates::default());
    }

    #[test]
    fn invalid_gates_return_go_errors() {
        for (text, expected) in [
            ("X=true", "unrecognized feature gate: X"),
            ("AllAlpha", "missing bool value for AllAlpha"),
            (
                "AllAlpha=z",
                "invalid value of AllAlpha=z, err: strconv.ParseBool: parsing \"z\": invalid \
                 syntax",
            ),
        ] {
            assert_eq!(FeatureGates::default().set(text).unwrap_err(), expected);
        }
    }
}
