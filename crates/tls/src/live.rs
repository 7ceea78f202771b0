//! The set of files in use, and its successors: it is looked at for every handshake whether the files are still what they
//! were (a `stat` each); if not, they are read again, and count if they go together.
//!
//! Go's etcd reads certificate and key for each handshake, one after the other, and the authorities once: a certificate that
//! was replaced before its key breaks handshakes, and a new authority needs a restart (etcd#11555).

use crate::files::Stamp;
use crate::material::{Material, Roots, stamps};
use crate::settings::Settings;
use crate::words;
use crate::x509::{Certificate, Names};
use parking_lot::Mutex;
use rustls::crypto::CryptoProvider;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};

/// Certificates that end sooner are warned of when they are read, days.
const SHORT_DAYS: i64 = 30;
const DAY_S: u64 = 86_400;
/// How often files that are no good are read again though they have not changed: what failed may have been the reading.
const AGAIN: Duration = Duration::from_secs(1);

/// Settings and the files they name.
#[derive(Debug)]
pub struct Live {
    settings: Settings,
    provider: Arc<CryptoProvider>,
    /// The operating system's, once somebody needed them.
    system: OnceLock<Result<Arc<Roots>, String>>,
    current: Mutex<Current>,
    reloads: AtomicU64,
    failures: AtomicU64,
}

#[derive(Debug)]
struct Current {
    /// Of the files that were read last, whether or not they were any good.
    stamps: Vec<Stamp>,
    material: Arc<Material>,
    /// Why the newest files do not count, and when they were read.
    stale: Option<(String, Instant)>,
}

/// When a file's certificate ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expiry {
    pub file: String,
    /// Whole days from now; negative: it has ended.
    pub days: i64,
}

impl Live {
    /// Reads the files.
    ///
    /// # Errors
    /// Settings or files that contradict each other, or a file that is not what it should be; etcd's and Go's texts.
    pub fn open(settings: Settings) -> Result<Arc<Live>, String> {
        settings.check()?;
        let provider = Arc::new(settings.provider()?);
        let stamps = stamps(&settings);
        let material = Material::read(&settings)?;
        warn_of_ends(&material);
        let current = Current { stamps, material: Arc::new(material), stale: None };
        Ok(Arc::new(Live {
            settings,
            provider,
            system: OnceLock::new(),
            current: Mutex::new(current),
            reloads: AtomicU64::new(0),
            failures: AtomicU64::new(0),
        }))
    }

    pub(crate) fn settings(&self) -> &Settings {
        &self.settings
    }

    pub(crate) fn provider(&self) -> &Arc<CryptoProvider> {
        &self.provider
    }

    /// The newest set that goes together.
    pub(crate) fn material(&self) -> Arc<Material> {
        let mut current = self.current.lock();
        // Before they are read: what is written meanwhile is seen the next time.
        let stamps = stamps(&self.settings);
        let has_changed = stamps != current.stamps;
        if has_changed || current.stale.as_ref().is_some_and(|(_, read)| read.elapsed() >= AGAIN) {
            current.stamps = stamps;
            self.reload(&mut current, has_changed);
        }
        current.material.clone()
    }

    fn reload(&self, current: &mut Current, has_changed: bool) {
        // A CA file that is being rewritten is empty for a moment.
        let loaded = Material::read(&self.settings).and_then(|material| self.check_roots(&material).map(|()| material));
        match loaded {
            Ok(material) => {
                warn_of_ends(&material);
                current.material = Arc::new(material);
                current.stale = None;
                self.reloads.fetch_add(1, Ordering::Relaxed);
                tracing::info!(
                    "cert-file" = self.settings.cert,
                    "trusted-ca-file" = self.settings.trusted_ca,
                    "crl-file" = self.settings.crl,
                    "TLS files have changed; new connections use the new ones"
                );
            }
            Err(why) => {
                if has_changed || current.stale.as_ref().is_none_or(|(before, _)| *before != why) {
                    self.failures.fetch_add(1, Ordering::Relaxed);
                    tracing::warn!(
                        error = why,
                        "cert-file" = self.settings.cert,
                        "TLS files have changed and do not go together; those that were read before stay in use"
                    );
                }
                current.stale = Some((why, Instant::now()));
            }
        }
    }

    /// Returns the trusted certificates: those of the CA file, or the operating system's if no file is configured.
    ///
    /// # Errors
    /// There are none.
    pub(crate) fn roots(&self, material: &Material) -> Result<Arc<Roots>, String> {
        self.check_roots(material)?;
        match &material.roots {
            Some(roots) => Ok(roots.clone()),
            None => self.system.get_or_init(|| Roots::system().map(Arc::new)).clone(),
        }
    }

    /// Fails if the CA file has no certificate. As in Go, that is harmless as long as nothing has to be verified.
    fn check_roots(&self, material: &Material) -> Result<(), String> {
        match material.roots.as_ref().is_some_and(|roots| roots.pool.is_empty()) {
            true => {
                Err(format!("tls: failed to find any PEM data in certificate input ({})", self.settings.trusted_ca))
            }
            false => Ok(()),
        }
    }

    /// The names of the certificate that is shown to servers, where one is.
    pub fn own_names(&self) -> Option<Names> {
        let material = self.material();
        let leaf = material.showing.as_ref()?.cert.first()?;
        Certificate::parse(leaf).ok().map(|leaf| leaf.names())
    }

    /// How often new files were taken into use.
    pub fn reloads(&self) -> u64 {
        self.reloads.load(Ordering::Relaxed)
    }

    /// How often changed files were of no use.
    pub fn failures(&self) -> u64 {
        self.failures.load(Ordering::Relaxed)
    }

    /// Why the files that are there now are not those in use; `None`: they are.
    pub fn stale(&self) -> Option<String> {
        self.current.lock().stale.as_ref().map(|(why, _)| why.clone())
    }

    /// When the certificates in use end, by file. Files that have changed are looked at first, as for a handshake.
    pub fn expiries(&self) -> Vec<Expiry> {
        let ends = self.material();
        ends.ends.iter().map(|(file, end)| Expiry { file: file.clone(), days: days_to(*end) }).collect()
    }
}

fn days_to(end: SystemTime) -> i64 {
    let days = |d: std::time::Duration| i64::try_from(d.as_secs() / DAY_S).unwrap_or(i64::MAX);
    match end.duration_since(SystemTime::now()) {
        Ok(left) => days(left),
        Err(past) => -1 - days(past.duration()),
    }
}

fn warn_of_ends(material: &Material) {
    for (file, end) in &material.ends {
        let days = days_to(*end);
        if days < SHORT_DAYS {
            let when = words::time(*end);
            tracing::warn!(file, days, "not-after" = when, "a certificate ends soon, or has ended: replace the file");
        }
    }
}
