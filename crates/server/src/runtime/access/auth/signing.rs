//! Reloads the JWT key files when they change, without a restart. If the new keys are invalid or
//! mismatched, the old ones stay in use. After a reload, tokens signed with the old keys are
//! rejected and clients must log in again.

use super::jwt::Jwt;
use crate::runtime::process::threads;
use arc_swap::ArcSwap;
use metrics::KeyFileStats;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tls::{Stamp, stamp};
use tracing::{info, warn};

/// Interval between checks for changed JWT key files. A check per request would cost more than the
/// request itself.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// Duration after which a check counts as hung, as for TLS files.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// The JWT keys named by `--auth-token=jwt,…`, reloaded when their files change.
pub struct JwtKeys {
    options: BTreeMap<String, String>,
    jwt: ArcSwap<Jwt>,
    /// The state with which the reload thread starts.
    initial_state: ReloadState,
    /// When the running check began. `None` if there is none, or if it has been reported as hung.
    checking_since: Mutex<Option<Instant>>,
    stats: Mutex<KeyFileStats>,
}

#[derive(Clone)]
struct ReloadState {
    /// Metadata of the key files at the last load attempt, whether or not it succeeded.
    stamps: Vec<Stamp>,
    /// The error of the last reload, if it failed.
    last_error: Option<String>,
}

fn read(options: &BTreeMap<String, String>) -> Result<Arc<Jwt>, String> {
    let borrowed = options.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    Jwt::new(&borrowed).map(Arc::new)
}

fn stamps(options: &BTreeMap<String, String>) -> Vec<Stamp> {
    ["pub-key", "priv-key"]
        .iter()
        .filter_map(|name| options.get(*name))
        .map(|file| stamp(file))
        .collect()
}

impl JwtKeys {
    /// Loads the JWT keys.
    ///
    /// # Errors
    /// An option or key is invalid.
    pub fn new(options: BTreeMap<String, String>) -> Result<JwtKeys, String> {
        let stamps = stamps(&options);
        let stats = KeyFileStats { side: "token", ..KeyFileStats::default() };
        let jwt = ArcSwap::new(read(&options)?);

        Ok(JwtKeys {
            options,
            jwt,
            initial_state: ReloadState { stamps, last_error: None },
            checking_since: Mutex::new(None),
            stats: Mutex::new(stats),
        })
    }

    /// Starts the thread that reloads changed keys until the member stops.
    ///
    /// # Errors
    /// The thread could not be spawned.
    pub fn start_reloader(self: Arc<Self>) -> Result<(), member::Fatal> {
        threads::spawn("jwt-reload", move || {
            let mut files = self.initial_state.clone();
            while threads::lifecycle().sleep(RELOAD_INTERVAL) {
                self.check(&mut files);
            }
        })?;
        Ok(())
    }

    /// Returns the most recent valid keys.
    pub fn current(&self) -> Arc<Jwt> {
        self.jwt.load_full()
    }

    /// Returns the reload statistics. Reports a hung check on behalf of the blocked reload thread.
    pub fn stats(&self) -> KeyFileStats {
        let mut stats = self.stats.lock();

        let hung = self.checking_since.lock().take_if(|since| since.elapsed() > CHECK_TIMEOUT);
        if hung.is_some() {
            stats.stale = true;
            warn!(error = "timed out", "failed to reload JWT keys; keeping the previous keys");
        }
        stats.clone()
    }

    /// Reloads changed keys, and records whether the keys in use are stale.
    fn check(&self, files: &mut ReloadState) {
        *self.checking_since.lock() = Some(Instant::now());
        self.reload_if_changed(files);
        *self.checking_since.lock() = None;

        self.stats.lock().stale = files.last_error.is_some();
    }

    fn reload_if_changed(&self, files: &mut ReloadState) {
        // Record the metadata before reading, so that the next check detects a concurrent write.
        let stamps = stamps(&self.options);
        let has_changed = stamps != files.stamps;

        // Retry after a failure even if the files are unchanged, because the read error may have
        // been transient.
        if !has_changed && files.last_error.is_none() {
            return;
        }

        files.stamps = stamps;
        let outcome = read(&self.options);

        let mut stats = self.stats.lock();
        match outcome {
            Ok(jwt) => {
                self.jwt.store(jwt);
                files.last_error = None;
                stats.reloads += 1;
                info!(
                    "reloaded JWT keys; tokens signed with the previous keys are no longer valid"
                );
            }
            Err(error) => {
                // Retries repeat the same failure, so report it only once.
                let is_new_failure = has_changed || files.last_error.as_ref() != Some(&error);
                if is_new_failure {
                    stats.failures += 1;
                    warn!(error, "failed to reload JWT keys; keeping the previous keys");
                }
                files.last_error = Some(error);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write as _;
    use std::os::fd::AsRawFd as _;

    #[test]
    fn keys_reload_only_as_matching_pair() {
        let dir = std::env::temp_dir().join(format!("oxetcd-signing-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let put = |from: &str, name: &str| {
            let from =
                format!("{}/../../testing/e2e/testdata/jwt/{from}", env!("CARGO_MANIFEST_DIR"));
            std::fs::copy(from, dir.join("new")).unwrap();
            std::fs::rename(dir.join("new"), dir.join(name)).unwrap();
            dir.join(name).display().to_string()
        };

        let options = [
            ("sign-method", "EdDSA".to_owned()),
            ("priv-key", put("ed.key", "key")),
            ("pub-key", put("ed.pub", "pub")),
        ];
        let signing =
            JwtKeys::new(options.map(|(name, value)| (name.to_owned(), value)).into()).unwrap();
        let mut files = signing.initial_state.clone();
        let old = signing.current().sign("root", 1, 0).unwrap();
        let is_valid = |token: &str| signing.current().user(token, 0).is_some();

        put("ed2.key", "key");
        signing.check(&mut files);
        assert!(is_valid(&old));
        let stats = signing.stats();
        assert_eq!((stats.reloads, stats.failures, stats.stale), (0, 1, true));

        put("ed2.pub", "pub");
        assert!(is_valid(&old), "requests must not read the files");
        signing.check(&mut files);
        assert!(!is_valid(&old));

        let new = signing.current().sign("root", 1, 0).unwrap();
        assert!(is_valid(&new));
        let stats = signing.stats();
        assert_eq!((stats.reloads, stats.failures, stats.stale), (1, 1, false));

        std::fs::remove_dir_all(&dir).unwrap();
    }

    /// Loads a key from a pipe, and returns the drained pipe too, to keep its path valid.
    fn keys_from_pipe() -> (JwtKeys, std::io::PipeReader) {
        let (reader, mut writer) = std::io::pipe().unwrap();
        writer.write_all(b"secret").unwrap();
        drop(writer);

        let options = [
            ("sign-method".to_owned(), "HS256".to_owned()),
            ("priv-key".to_owned(), format!("/dev/fd/{}", reader.as_raw_fd())),
        ];
        (JwtKeys::new(options.into()).unwrap(), reader)
    }

    #[test]
    fn drained_pipe_is_not_reloaded() {
        let (keys, _pipe) = keys_from_pipe();
        keys.check(&mut keys.initial_state.clone());

        let stats = keys.stats();
        assert_eq!((stats.reloads, stats.failures, stats.stale), (0, 0, false));
    }

    #[test]
    fn keys_are_stale_while_a_check_hangs() {
        let (keys, _pipe) = keys_from_pipe();
        *keys.checking_since.lock() = Some(Instant::now() - 2 * CHECK_TIMEOUT);
        assert!(keys.stats().stale);
        assert!(keys.stats().stale, "the hang must outlast its first report");

        keys.check(&mut keys.initial_state.clone());
        assert!(!keys.stats().stale);
    }
}
