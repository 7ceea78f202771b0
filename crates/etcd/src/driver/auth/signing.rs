//! Reloads the JWT key files when they change, without a restart. If the new keys are invalid or mismatched, the old ones stay in use. After a reload, tokens signed with the old keys are rejected and clients must log in again.

use super::jwt::Jwt;
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use rpc::metrics::FileFigures;
use std::collections::BTreeMap;
use std::sync::Arc;
use tls::{Stamp, stamp};
use tracing::{info, warn};

/// Interval between checks for changed JWT key files. A check per request would cost more than the request itself.
const LOOK_EVERY_MS: u64 = 1000;

/// The JWT keys named by `--auth-token=jwt,…`, reloaded when their files change.
pub struct Signing {
    options: BTreeMap<String, String>,
    jwt: ArcSwap<Jwt>,
    files: Mutex<Files>,
}

struct Files {
    looked_ms: u64,
    /// Metadata of the key files at the last load attempt, whether or not it succeeded.
    stamps: Vec<Stamp>,
    /// The error of the last reload, if it failed.
    stale: Option<String>,
    figures: FileFigures,
}

fn read(options: &BTreeMap<String, String>) -> Result<Arc<Jwt>, String> {
    Jwt::new(&options.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect()).map(Arc::new)
}

fn stamps(options: &BTreeMap<String, String>) -> Vec<Stamp> {
    ["pub-key", "priv-key"].iter().filter_map(|name| options.get(*name)).map(|file| stamp(file)).collect()
}

impl Signing {
    /// Loads the JWT keys.
    ///
    /// # Errors
    /// An option or key is invalid.
    pub fn new(options: BTreeMap<String, String>) -> Result<Signing, String> {
        let stamps = stamps(&options);
        let figures = FileFigures { side: "token", ..FileFigures::default() };
        let jwt = ArcSwap::new(read(&options)?);
        Ok(Signing { options, jwt, files: Mutex::new(Files { looked_ms: 0, stamps, stale: None, figures }) })
    }

    /// Returns the most recent valid keys. File changes are noticed within `RELOAD_INTERVAL_MS`.
    pub fn newest(&self, now_ms: u64) -> Arc<Jwt> {
        // Every request with a token runs this, so do not block while another thread checks the files.
        if let Some(mut files) = self.files.try_lock()
            && now_ms >= files.looked_ms + LOOK_EVERY_MS
        {
            files.looked_ms = now_ms;
            self.look(&mut files);
        }
        self.jwt.load_full()
    }

    /// Checks the key files for changes and returns the reload statistics.
    pub fn figures(&self) -> FileFigures {
        let mut files = self.files.lock();
        self.look(&mut files);
        files.figures.clone()
    }

    fn look(&self, files: &mut Files) {
        // Record the metadata before reading, so that the next check detects a concurrent write.
        let stamps = stamps(&self.options);
        let has_changed = stamps != files.stamps;
        // Retry after a failure even if the files are unchanged, because the read error may have been transient.
        if !has_changed && files.stale.is_none() {
            return;
        }
        files.stamps = stamps;
        let outcome = read(&self.options);
        files.figures.stale = outcome.is_err();
        match outcome {
            Ok(jwt) => {
                self.jwt.store(jwt);
                files.stale = None;
                files.figures.reloads += 1;
                info!("reloaded JWT keys; tokens signed with the previous keys are no longer valid");
            }
            Err(error) => {
                if has_changed || files.stale.as_ref() != Some(&error) {
                    files.figures.failures += 1;
                    warn!(
                        error,
                        "failed to reload JWT keys; keeping the previous keys"
                    );
                }
                files.stale = Some(error);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_count_as_a_pair_or_not_at_all() {
        let folder = std::env::temp_dir().join(format!("oxetcd-signing-{}", std::process::id()));
        std::fs::create_dir_all(&folder).unwrap();
        let put = |from: &str, name: &str| {
            let from = format!("{}/../../tests/testdata/jwt/{from}", env!("CARGO_MANIFEST_DIR"));
            std::fs::copy(from, folder.join("new")).unwrap();
            std::fs::rename(folder.join("new"), folder.join(name)).unwrap();
            folder.join(name).display().to_string()
        };
        let options = [
            ("sign-method", "EdDSA".to_owned()),
            ("priv-key", put("ed.key", "key")),
            ("pub-key", put("ed.pub", "pub")),
        ];
        let signing = Signing::new(options.map(|(name, value)| (name.to_owned(), value)).into()).unwrap();
        let old = signing.newest(0).sign("root", 1, 0).unwrap();
        let is_good = |token: &str, now_ms| signing.newest(now_ms).user(token, 0).is_some();
        put("ed2.key", "key");
        assert!(is_good(&old, LOOK_EVERY_MS));
        let figures = signing.figures();
        assert_eq!((figures.reloads, figures.failures, figures.stale), (0, 1, true));
        put("ed2.pub", "pub");
        assert!(is_good(&old, 2 * LOOK_EVERY_MS - 1), "the reload interval has not elapsed yet");
        assert!(!is_good(&old, 2 * LOOK_EVERY_MS));
        let new = signing.newest(0).sign("root", 1, 0).unwrap();
        assert!(is_good(&new, 0));
        let figures = signing.figures();
        assert_eq!((figures.reloads, figures.failures, figures.stale), (1, 1, false));
        std::fs::remove_dir_all(&folder).unwrap();
    }
}
