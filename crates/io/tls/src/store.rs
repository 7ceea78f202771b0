//! Hot reloading of TLS files. For every handshake, a thread calls `stat` on each file, and reads
//! those that have changed. A certificate and its key take effect only if they match. All other
//! files are independent, so that a missing CA file, for example, does not hold back a revocation.
//! If the file system hangs, only that thread blocks, and handshakes use the loaded contents.
//! With a revocation list they fail instead, because the loaded list may be outdated.
//!
//! The thread also checks the files every second. Otherwise it would miss a revocation list that is
//! installed and then lost between two handshakes, and go on using an older one.
//!
//! Go etcd reads the certificate and key separately on each handshake, and the CAs only once.
//! There, replacing a certificate before its key breaks handshakes, and a new CA requires a restart
//! (etcd#11555).

use crate::errors;
use crate::files::Stamp;
use crate::material::{Material, Part, Roots};
use crate::settings::Settings;
use crate::x509::{CertNames, Certificate, Revoked};
use parking_lot::Mutex;
use rustls::crypto::CryptoProvider;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak, mpsc};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::{oneshot, watch};

/// What to do about a certificate that is [skipped](CertStore::skipped).
pub const SKIPPED_REMEDY: &str =
    "start its BEGIN and END lines in the first column, each on its own line, or remove it";
/// A warning is logged when a loaded certificate expires in fewer than this many days.
const EXPIRY_WARNING_DAYS: i64 = 30;
const DAY_S: u64 = 86_400;
/// Interval between retries of a failed reload when the files have not changed, because the read
/// error may have been transient.
const RELOAD_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the files are checked without a handshake.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Duration after which a check counts as hung, and handshakes no longer wait for it. It is long
/// enough to parse a large revocation list, and well within the handshake timeout.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
const CHECK_TIMED_OUT: &str = "timed out checking TLS files";

/// A request to check the files. It is dropped once they have been checked.
type CheckRequest = oneshot::Sender<()>;

/// TLS settings with the current contents of their files, which are reloaded when they change.
#[derive(Debug)]
pub struct CertStore {
    settings: Settings,
    provider: Arc<CryptoProvider>,
    /// The operating system's root CAs, loaded on first use.
    system_roots: OnceLock<Result<Arc<Roots>, String>>,
    /// The result of the last check. This lock is never held during I/O.
    current: Mutex<Current>,
    /// The revocation list of `current`, for established connections.
    revoked: watch::Sender<Option<Arc<Revoked>>>,
    /// Locked for the duration of a check.
    attempts: Mutex<[Attempt; Part::ALL.len()]>,
    reloads: AtomicU64,
    failed_reloads: AtomicU64,
    /// The reload thread's queue. It holds the handshakes of at most one [`CHECK_TIMEOUT`].
    reloader: Mutex<Option<mpsc::Sender<CheckRequest>>>,
}

#[derive(Debug)]
struct Current {
    material: Arc<Material>,
    error: Option<String>,
    /// When the running check began, if there is one.
    checking_since: Option<Instant>,
    /// Whether a timeout has been logged since the last check ended.
    has_logged_timeout: bool,
}

/// The last attempt to load one part of the files.
#[derive(Debug)]
struct Attempt {
    part: Part,
    /// The files' metadata. It is taken before they are read, so that a concurrent write is
    /// detected next time.
    stamps: Vec<Stamp>,
    /// The error and its time, if the attempt failed.
    failure: Option<(String, Instant)>,
}

impl Attempt {
    fn error(&self) -> Option<&String> {
        self.failure.as_ref().map(|(error, _)| error)
    }

    fn is_retry_due(&self) -> bool {
        self.failure.as_ref().is_some_and(|(_, at)| at.elapsed() >= RELOAD_RETRY_INTERVAL)
    }
}

/// The time left until a certificate file expires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expiry {
    pub file: String,
    /// Whole days until expiry. Negative if the certificate has expired.
    pub days: i64,
}

impl CertStore {
    /// Validates the settings and loads their files.
    ///
    /// # Errors
    /// Fails if the settings conflict or a file is unreadable or invalid. Messages match Go etcd's.
    pub fn open(settings: Settings) -> Result<Arc<CertStore>, String> {
        settings.check()?;
        let provider = Arc::new(settings.provider()?);

        let attempts =
            Part::ALL.map(|part| Attempt { part, stamps: part.stamps(&settings), failure: None });
        let material = Material::read(&settings)?;
        warn_about(&material);

        let revoked = watch::Sender::new(material.revoked.clone());
        let current = Current {
            material: Arc::new(material),
            error: None,
            checking_since: None,
            has_logged_timeout: false,
        };
        Ok(Arc::new(CertStore {
            settings,
            provider,
            system_roots: OnceLock::new(),
            current: Mutex::new(current),
            revoked,
            attempts: Mutex::new(attempts),
            reloads: AtomicU64::new(0),
            failed_reloads: AtomicU64::new(0),
            reloader: Mutex::new(None),
        }))
    }

    /// Starts the thread that reloads changed files until the store is dropped. Does nothing
    /// without files, or if the thread is running.
    pub(crate) fn start_reloader(self: &Arc<Self>) -> Result<(), String> {
        let Settings { cert, client_cert, trusted_ca, crl, .. } = &self.settings;
        let has_files = [cert, client_cert, trusted_ca, crl].iter().any(|file| !file.is_empty());

        let mut reloader = self.reloader.lock();
        if !has_files || reloader.is_some() {
            return Ok(());
        }

        let (sender, requests) = mpsc::channel();
        let store = Arc::downgrade(self);
        std::thread::Builder::new()
            .name("tls-reload".into())
            .spawn(move || run_reloader(&store, &requests))
            .map_err(|e| format!("cannot start a thread: {e}"))?;

        *reloader = Some(sender);
        Ok(())
    }

    /// Waits until the changes made to the files so far are loaded, unless the check hangs.
    ///
    /// # Errors
    /// Fails if the check hangs and a revocation list is configured.
    pub async fn refresh(&self) -> Result<(), String> {
        let Some(reloader) = self.reloader.lock().clone() else { return Ok(()) };

        if !self.is_check_hung() {
            let (request, checked) = oneshot::channel();
            let _ = reloader.send(request);
            if tokio::time::timeout(CHECK_TIMEOUT, checked).await.is_ok() {
                return Ok(());
            }
        }

        self.log_timeout();
        if self.settings.crl.is_empty() {
            return Ok(());
        }
        Err(format!("cannot check revocation list {}: {CHECK_TIMED_OUT}", self.settings.crl))
    }

    fn is_check_hung(&self) -> bool {
        self.current.lock().checking_since.is_some_and(|since| since.elapsed() > CHECK_TIMEOUT)
    }

    /// Logs a hung check once, on behalf of the blocked reload thread.
    fn log_timeout(&self) {
        let has_logged = std::mem::replace(&mut self.current.lock().has_logged_timeout, true);
        if !has_logged {
            tracing::warn!(
                error = CHECK_TIMED_OUT,
                "cert-file" = self.settings.cert,
                "crl-file" = self.settings.crl,
                "failed to reload TLS files; keeping the previous ones"
            );
        }
    }

    pub(crate) fn settings(&self) -> &Settings {
        &self.settings
    }

    pub(crate) fn provider(&self) -> &Arc<CryptoProvider> {
        &self.provider
    }

    /// Returns the latest valid contents of each file.
    pub(crate) fn material(&self) -> Arc<Material> {
        self.current.lock().material.clone()
    }

    /// Reloads the files that have changed. It blocks on the file system.
    pub fn reload(&self) {
        let mut attempts = self.attempts.lock();
        self.current.lock().checking_since = Some(Instant::now());

        let mut material = self.material();
        let mut has_reloaded = false;
        for attempt in attempts.iter_mut() {
            has_reloaded |= self.reload_if_needed(attempt, &mut material);
        }

        if has_reloaded {
            warn_about(&material);
            self.reloads.fetch_add(1, Ordering::Relaxed);
            tracing::info!(
                "cert-file" = self.settings.cert,
                "trusted-ca-file" = self.settings.trusted_ca,
                "crl-file" = self.settings.crl,
                "reloaded TLS files; new connections will use them"
            );
        }

        let error = attempts.iter().find_map(Attempt::error).cloned();
        let revoked = material.revoked.clone();
        *self.current.lock() =
            Current { material, error, checking_since: None, has_logged_timeout: false };

        // This comes last, so that a client whose connection it closes cannot open another.
        if has_reloaded {
            self.revoked.send_replace(revoked);
        }
    }

    /// Completes with Go etcd's error message once one of `serials` is on the revocation list.
    pub(crate) fn revocation(&self, serials: Vec<Vec<u8>>) -> impl Future<Output = String> + use<> {
        let mut lists = self.revoked.subscribe();
        async move {
            loop {
                let list = lists.borrow_and_update().clone();
                if let Some(Err(error)) = list.map(|list| list.check(&serials)) {
                    return error;
                }

                if lists.changed().await.is_err() {
                    return std::future::pending().await;
                }
            }
        }
    }

    /// Loads one part into `material` if its files have changed or a retry is due. Returns whether
    /// it has been replaced.
    fn reload_if_needed(&self, attempt: &mut Attempt, material: &mut Arc<Material>) -> bool {
        let stamps = attempt.part.stamps(&self.settings);
        let has_changed = stamps != attempt.stamps;
        if !has_changed && !attempt.is_retry_due() {
            return false;
        }
        attempt.stamps = stamps;

        let error = match self.with_reloaded(attempt.part, material) {
            Ok(reloaded) => {
                *material = Arc::new(reloaded);
                attempt.failure = None;
                return true;
            }
            Err(error) => error,
        };

        // A retry that fails for the same reason is not counted or logged again.
        if has_changed || attempt.error() != Some(&error) {
            self.failed_reloads.fetch_add(1, Ordering::Relaxed);
            tracing::warn!(
                error,
                "cert-file" = self.settings.cert,
                "failed to reload TLS files; keeping the previous ones"
            );
        }
        attempt.failure = Some((error, Instant::now()));
        false
    }

    /// Returns a copy of `material` in which `part` has been read again.
    fn with_reloaded(&self, part: Part, material: &Material) -> Result<Material, String> {
        let mut reloaded = material.clone();
        reloaded.load(part, &self.settings)?;

        // Keep the previous CAs if the file is empty, as it is for a moment while it is rewritten.
        if part == Part::TrustedCa {
            self.check_roots(&reloaded)?;
        }
        Ok(reloaded)
    }

    /// Returns the trusted certificates: those of the CA file, or the operating system's if no file
    /// is configured.
    ///
    /// # Errors
    /// Fails if there are no trusted certificates.
    pub(crate) fn roots(&self, material: &Material) -> Result<Arc<Roots>, String> {
        self.check_roots(material)?;
        match &material.roots {
            Some(roots) => Ok(roots.clone()),
            None => self.system_roots.get_or_init(|| Roots::system().map(Arc::new)).clone(),
        }
    }

    /// Fails if the CA file has no certificate. As in Go, that is harmless as long as nothing has
    /// to be verified.
    fn check_roots(&self, material: &Material) -> Result<(), String> {
        if material.roots.as_ref().is_some_and(|roots| roots.pool.is_empty()) {
            return Err(format!(
                "tls: failed to find any PEM data in certificate input ({})",
                self.settings.trusted_ca
            ));
        }
        Ok(())
    }

    /// Returns the names in the client certificate, if one is configured.
    pub fn client_cert_names(&self) -> Option<CertNames> {
        let material = self.material();
        let leaf = material.client_cert()?.cert.first()?;
        Certificate::parse(leaf).ok().map(|leaf| leaf.names())
    }

    /// Returns the number of successful reloads.
    pub fn reloads(&self) -> u64 {
        self.reloads.load(Ordering::Relaxed)
    }

    /// Returns the number of failed reloads.
    pub fn failed_reloads(&self) -> u64 {
        self.failed_reloads.load(Ordering::Relaxed)
    }

    /// Returns the error of a failed reload, or `None` if the files on disk are the ones in use.
    pub fn reload_error(&self) -> Option<String> {
        if self.is_check_hung() {
            self.log_timeout();
            return Some(CHECK_TIMED_OUT.to_owned());
        }
        self.current.lock().error.clone()
    }

    /// Describes the certificates in the files in use that are skipped, as they are by Go.
    pub fn skipped(&self) -> Vec<String> {
        self.material().skipped.values().cloned().collect()
    }

    /// Returns the expiry of each certificate file in use.
    pub fn expiries(&self) -> Vec<Expiry> {
        let material = self.material();
        material
            .expiries
            .values()
            .map(|(file, not_after)| Expiry { file: file.clone(), days: days_to(*not_after) })
            .collect()
    }
}

/// Checks the files on request and periodically. Waiting requests share the next check.
fn run_reloader(store: &Weak<CertStore>, requests: &mpsc::Receiver<CheckRequest>) {
    loop {
        let first = requests.recv_timeout(POLL_INTERVAL).ok();
        let waiting: Vec<_> = first.into_iter().chain(requests.try_iter()).collect();

        let Some(store) = store.upgrade() else { return };
        store.reload();
        drop(waiting);
    }
}

fn days_to(not_after: SystemTime) -> i64 {
    let days = |d: std::time::Duration| i64::try_from(d.as_secs() / DAY_S).unwrap_or(i64::MAX);
    match not_after.duration_since(SystemTime::now()) {
        Ok(remaining) => days(remaining),
        Err(past) => -1 - days(past.duration()),
    }
}

/// Warns about certificates that are skipped, or expire soon.
fn warn_about(material: &Material) {
    for problem in material.skipped.values() {
        tracing::warn!(hint = SKIPPED_REMEDY, "{problem}");
    }

    for (file, not_after) in material.expiries.values() {
        let days = days_to(*not_after);
        if days < EXPIRY_WARNING_DAYS {
            let when = errors::format_time(*not_after);
            tracing::warn!(
                file,
                days,
                "not-after" = when,
                "certificate has expired or expires soon; replace the file"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hung_check_blocks_neither_handshakes_nor_metrics() {
        let trusted_ca = format!("{}/tests/testdata/ca.crt", env!("CARGO_MANIFEST_DIR"));
        let store = CertStore::open(Settings { trusted_ca, ..Settings::default() }).unwrap();
        let _hung = store.attempts.lock();
        store.start_reloader().unwrap();

        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_time().start_paused(true).build().unwrap().block_on(async {
            store.refresh().await.unwrap();
            assert!(store.material().roots.is_some());

            // Later handshakes do not wait at all.
            store.current.lock().checking_since = Some(Instant::now() - 2 * CHECK_TIMEOUT);
            let started = tokio::time::Instant::now();
            store.refresh().await.unwrap();

            assert_eq!(started.elapsed(), Duration::ZERO);
            assert!(store.reload_error().is_some());
        });
    }

    #[test]
    fn hung_check_is_logged_and_fails_handshakes_with_a_revocation_list() {
        for checking_since in [None, Some(Instant::now() - 2 * CHECK_TIMEOUT)] {
            let mut store = CertStore::open(Settings::default()).unwrap();
            Arc::get_mut(&mut store).unwrap().settings.crl = "hung.crl".into();
            let _hung = store.attempts.lock();
            store.start_reloader().unwrap();
            store.current.lock().checking_since = checking_since;

            let mut builder = tokio::runtime::Builder::new_current_thread();
            let runtime = builder.enable_time().start_paused(true).build().unwrap();
            assert!(runtime.block_on(store.refresh()).is_err());
            assert!(store.current.lock().has_logged_timeout);
        }
    }
}
