//! Reloads the JWT key files when they change, without a restart. If the new keys are invalid or
//! mismatched, the old ones stay in use. After a reload, tokens signed with the old keys are
//! rejected and clients must log in again.

use super::jwt::Jwt;
use arc_swap::ArcSwap;
use metrics::KeyFileStats;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use tls::{Stamp, stamp};
use tracing::{info, warn};

/// Interval between checks for changed JWT key files. A check per request would cost more than the
/// request itself.
const RELOAD_INTERVAL_MS: u64 = 1000;

/// The JWT keys named by `--auth-token=jwt,…`, reloaded when their files change.
pub struct JwtKeys {
    options: BTreeMap<String, String>,
    jwt: ArcSwap<Jwt>,
    files: Mutex<ReloadState>,
}

struct ReloadState {
    last_check_ms: u64,
    /// Metadata of the key files at the last load attempt, whether or not it succeeded.
    stamps: Vec<Stamp>,
    /// The error of the last reload, if it failed.
    last_error: Option<String>,
    stats: KeyFileStats,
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

        let files = ReloadState { last_check_ms: 0, stamps, last_error: None, stats };
        Ok(JwtKeys { options, jwt, files: Mutex::new(files) })
    }

    /// Returns the most recent valid keys. File changes are noticed within `RELOAD_INTERVAL_MS`.
    pub fn current(&self, now_ms: u64) -> Arc<Jwt> {
        // Every request with a token runs this, so do not block while another thread checks the
        // files.
        if let Some(mut files) = self.files.try_lock()
            && now_ms >= files.last_check_ms + RELOAD_INTERVAL_MS
        {
            files.last_check_ms = now_ms;
            self.reload_if_changed(&mut files);
        }

        self.jwt.load_full()
    }

    /// Checks the key files for changes and returns the reload statistics.
    pub fn stats(&self) -> KeyFileStats {
        let mut files = self.files.lock();
        self.reload_if_changed(&mut files);
        files.stats.clone()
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
        files.stats.stale = outcome.is_err();

        match outcome {
            Ok(jwt) => {
                self.jwt.store(jwt);
                files.last_error = None;
                files.stats.reloads += 1;
                info!(
                    "reloaded JWT keys; tokens signed with the previous keys are no longer valid"
                );
            }
            Err(error) => {
                // Retries repeat the same failure, so report it only once.
                let is_new_failure = has_changed || files.last_error.as_ref() != Some(&error);
                if is_new_failure {
                    files.stats.failures += 1;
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
        let old = signing.current(0).sign("root", 1, 0).unwrap();
        let is_valid = |token: &str, now_ms| signing.current(now_ms).user(token, 0).is_some();

        put("ed2.key", "key");
        assert!(is_valid(&old, RELOAD_INTERVAL_MS));
        let stats = signing.stats();
        assert_eq!((stats.reloads, stats.failures, stats.stale), (0, 1, true));

        put("ed2.pub", "pub");
        assert!(
            is_valid(&old, 2 * RELOAD_INTERVAL_MS - 1),
            "the reload interval has not elapsed yet"
        );
        assert!(!is_valid(&old, 2 * RELOAD_INTERVAL_MS));

        let new = signing.current(0).sign("root", 1, 0).unwrap();
        assert!(is_valid(&new, 0));
        let stats = signing.stats();
        assert_eq!((stats.reloads, stats.failures, stats.stale), (1, 1, false));

        std::fs::remove_dir_all(&dir).unwrap();
    }
}
