//! The registry of failpoints and their configured terms.
//!
//! Lock order: `panic_lock` (held while an HTTP request is handled), a slot, the slot's terms,
//! `rng`. As in gofail, the terms stay locked while their action runs, so other threads that hit a
//! sleeping failpoint wait too.

use crate::act;
use crate::names::{Kind, Point};
use crate::term::{Terms, Value};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};

/// An error from setting or querying a failpoint. The messages match gofail's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RegistryError {
    Unknown,
    Disabled,
    BadTerm,
}

impl std::fmt::Display for RegistryError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            RegistryError::Unknown => "failpoint: failpoint does not exist",
            RegistryError::Disabled => "failpoint: failpoint is disabled",
            RegistryError::BadTerm => "failpoint: could not parse terms",
        })
    }
}

/// All failpoints of a process.
pub struct Registry {
    slots: BTreeMap<&'static str, Slot>,
    rng: Mutex<u64>,
    panic_lock: Mutex<()>,
}

struct Slot {
    point: &'static Point,
    armed: RwLock<Option<Arc<Armed>>>,
}

struct Armed {
    text: String,
    /// Number of times that this failpoint was reached and ran an action, including the no-op
    /// action `off`. Reported by `GET /name/count`.
    count: AtomicU64,
    terms: Mutex<Terms>,
}

impl Registry {
    /// Creates a registry with all failpoints disabled. `seed` seeds the random numbers for
    /// probabilistic actions such as `25%panic`.
    pub fn new(points: &'static [Point], seed: u64) -> Registry {
        let slots = points
            .iter()
            .map(|point| (point.name, Slot { point, armed: RwLock::new(None) }))
            .collect();
        Registry { slots, rng: Mutex::new(seed), panic_lock: Mutex::new(()) }
    }

    /// Looks up a failpoint by its bare name or, as before gofail 0.1.0, by its package-qualified
    /// name.
    fn slot(&self, name: &str) -> Result<&Slot, RegistryError> {
        let (package, bare) = match name.rsplit_once('/') {
            Some((package, bare)) => (Some(package), bare),
            None => (None, name),
        };

        let slot = self.slots.get(bare).ok_or(RegistryError::Unknown)?;
        if package.is_none_or(|p| p == slot.point.package) {
            Ok(slot)
        } else {
            Err(RegistryError::Unknown)
        }
    }

    /// Enables a failpoint with the gofail terms in `text`, such as `2*sleep(100)->panic`, and
    /// resets its execution count.
    pub fn enable(&self, name: &str, text: &str) -> Result<(), RegistryError> {
        let slot = self.slot(name)?;
        let Some(terms) = Terms::parse(text) else {
            act::print_line(format_args!(
                "failed to enable \"{name}={text}\" ({})",
                RegistryError::BadTerm
            ));
            return Err(RegistryError::BadTerm);
        };

        let armed =
            Armed { text: text.to_owned(), count: AtomicU64::new(0), terms: Mutex::new(terms) };
        *slot.armed.write().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(armed));
        Ok(())
    }

    /// Disables a failpoint. An action that is already running continues.
    pub fn disable(&self, name: &str) -> Result<(), RegistryError> {
        let slot = self.slot(name)?;
        let mut armed = slot.armed.write().unwrap_or_else(PoisonError::into_inner);
        if armed.is_none() {
            return Err(RegistryError::Disabled);
        }

        *armed = None;
        Ok(())
    }

    /// Returns the text that a failpoint was enabled with, such as `sleep(100)`, and how many times
    /// it has run an action since.
    pub fn status(&self, name: &str) -> Result<(String, u64), RegistryError> {
        let armed = self.slot(name)?.armed().ok_or(RegistryError::Disabled)?;
        Ok((armed.text.clone(), armed.count.load(Ordering::Relaxed)))
    }

    /// Returns a `name=term` line for each failpoint, sorted by name. The term is empty if the
    /// failpoint is disabled.
    pub fn listing(&self) -> String {
        let line = |(name, slot): (&&str, &Slot)| {
            let text = slot.armed().map(|a| a.text.clone()).unwrap_or_default();
            format!("{name}={text}\n")
        };
        self.slots.iter().map(line).collect()
    }

    /// Evaluates a failpoint and performs its action. Returns the value of a `return` action if it
    /// has the expected type.
    pub fn hit(&self, name: &str) -> Option<Value> {
        let slot = self.slot(name).ok()?;
        let armed = slot.armed()?;

        let mut terms = armed.terms.lock().unwrap_or_else(PoisonError::into_inner);
        let action = terms.evaluate(&mut || self.random())?;
        armed.count.fetch_add(1, Ordering::Relaxed);

        let value = act::perform(self, slot.point, action)?;
        match (slot.point.kind, &value) {
            (Kind::Unit, Value::Unit) | (Kind::Text, Value::Text(_)) => Some(value),
            (kind, other) => {
                act::report_bad_type(name, other, kind);
                None
            }
        }
    }

    /// Returns a guard that keeps `panic` actions from terminating the process while it is held.
    pub fn block_panics(&self) -> MutexGuard<'_, ()> {
        self.panic_lock.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a random number in `[0, 1)`, using SplitMix64.
    fn random(&self) -> f64 {
        let mut state = self.rng.lock().unwrap_or_else(PoisonError::into_inner);
        *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = *state;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((z ^ (z >> 31)) >> 11) as f64 / (1_u64 << 53) as f64
    }
}

impl Slot {
    fn armed(&self) -> Option<Arc<Armed>> {
        self.armed.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Splits a list of failpoint settings, such as `a=panic;b=sleep(100)`, into a map from failpoint
/// name to gofail term. If a name repeats, the last term wins.
///
/// # Errors
/// Returns gofail's message for a malformed pair. A term cannot contain `;` or `=`, even inside
/// quotes.
pub fn split_settings(text: &str) -> Result<BTreeMap<&str, &str>, String> {
    let mut settings = BTreeMap::new();
    for setting in text.split(';').filter(|s| !s.is_empty()) {
        let parts = setting.split_once('=').filter(|(_, term)| !term.contains('='));
        let (name, term) = parts.ok_or_else(|| format!("bad failpoint {setting:?}"))?;
        settings.insert(name, term);
    }
    Ok(settings)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{Duration, Instant};

    static POINTS: [Point; 2] = [
        Point { package: "go/pkg", name: "unit", kind: Kind::Unit },
        Point { package: "go/pkg", name: "text", kind: Kind::Text },
    ];

    fn registry() -> Registry {
        Registry::new(&POINTS, 7)
    }

    #[test]
    fn lookup_accepts_bare_and_qualified_names() {
        let r = registry();
        assert_eq!(r.enable("unit", "off"), Ok(()));
        assert_eq!(r.enable("go/pkg/unit", "print"), Ok(()));
        assert_eq!(r.status("unit"), Ok(("print".into(), 0)));
        for unknown in ["", "none", "pkg/unit", "go/pkg/none", "/unit", "unit/"] {
            assert_eq!(r.enable(unknown, "off"), Err(RegistryError::Unknown), "{unknown}");
        }
    }

    #[test]
    fn enable_count_and_disable() {
        let r = registry();
        assert_eq!(r.status("unit"), Err(RegistryError::Disabled));
        assert_eq!(r.disable("unit"), Err(RegistryError::Disabled));
        assert_eq!(r.hit("unit"), None);

        r.enable("unit", "2*return->1*off").expect("valid term");
        let hits: Vec<_> = (0..4).map(|_| r.hit("unit")).collect();
        assert_eq!(hits, [Some(Value::Unit), Some(Value::Unit), None, None]);
        assert_eq!(r.status("unit"), Ok(("2*return->1*off".into(), 3)));

        assert_eq!(r.enable("unit", "nonsense"), Err(RegistryError::BadTerm));
        assert_eq!(r.listing(), "text=\nunit=2*return->1*off\n");

        assert_eq!(r.enable("unit", "off"), Ok(()));
        assert_eq!(r.status("unit"), Ok(("off".into(), 0)));

        assert_eq!(r.disable("unit"), Ok(()));
        assert_eq!(r.listing(), "text=\nunit=\n");
    }

    #[test]
    fn return_value_must_match_failpoint_kind() {
        let r = registry();
        for (name, term, expected) in [
            ("text", "return(\"no space\")", Some(Value::Text("no space".into()))),
            ("text", "return(1)", None),
            ("text", "return", None),
            ("unit", "return(\"x\")", None),
            ("unit", "return", Some(Value::Unit)),
            ("unit", "print", None),
        ] {
            r.enable(name, term).expect("valid term");
            assert_eq!(r.hit(name), expected, "{name}={term}");
        }
    }

    #[test]
    fn sleep_waits_and_ignores_invalid_durations() {
        let r = registry();
        for (term, min_ms) in
            [("sleep(30)", 30), ("sleep(\"30ms\")", 30), ("sleep(\"x\")", 0), ("sleep", 0)]
        {
            r.enable("unit", term).expect("valid term");
            let started = Instant::now();
            assert_eq!(r.hit("unit"), None);
            assert!(started.elapsed() >= Duration::from_millis(min_ms), "{term}");
        }
    }

    #[test]
    fn percentages_are_honored_and_deterministic() {
        let draw = || {
            let r = registry();
            r.enable("unit", "25%return").expect("valid term");
            (0..4000).map(|_| r.hit("unit").is_some()).collect::<Vec<_>>()
        };

        let first = draw();
        assert_eq!(first, draw());
        let share = first.iter().filter(|h| **h).count();
        assert!((900..1100).contains(&share), "{share} of 4000");
    }

    #[test]
    fn settings_are_split_at_semicolons() {
        let split = |text| split_settings(text).map(|s| s.into_iter().collect::<Vec<_>>());
        assert_eq!(
            split("b=panic;;a=sleep(\"2s\");"),
            Ok(vec![("a", "sleep(\"2s\")"), ("b", "panic")])
        );
        assert_eq!(split(""), Ok(vec![]));
        assert_eq!(split("a=off;a=print"), Ok(vec![("a", "print")]));
        assert_eq!(split("a"), Err("bad failpoint \"a\"".into()));
        assert_eq!(split("a=b=c"), Err("bad failpoint \"a=b=c\"".into()));
    }
}
