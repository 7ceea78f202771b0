//! The token providers that `--auth-token` selects: simple tokens stored by each member,
//! self-contained JWTs, or none.

use super::signing::JwtKeys;
use api::pb::etcdserverpb as pb;
use member::{TokenChange, TokenStatus, Tokens};
use metrics::KeyFileStats;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};
use store::Applied;
use tracing::warn;

/// Default lifetime of a simple token in seconds (etcd `simpleTokenTTLDefault`).
const TTL_DEFAULT: u64 = 300;
/// Length of the random prefix of a simple token, as in Go etcd.
const PREFIX_LEN: usize = 16;
/// Maximum length of a token in bytes. A stream's token is checked again for each message, so a few
/// bytes of input could otherwise make the member scan megabytes. A JWT for the longest user name
/// (32 KiB) fits, unless much of that name needs escaping.
const TOKEN_BYTES_MAX: usize = 64 << 10;
const LETTERS: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";

/// Issues and validates auth tokens.
pub enum Provider {
    Simple(Mutex<Tokens>),
    Jwt(Arc<JwtKeys>),
    /// No tokens are issued or accepted, so only client certificates identify callers.
    None,
}

impl Provider {
    /// Creates a provider from the `--auth-token` value `kind[,option=value…]`, whose syntax is
    /// already validated.
    ///
    /// # Errors
    /// An option or key is invalid. The messages match Go etcd's.
    pub fn new(text: &str, ttl_s: u64) -> Result<Provider, String> {
        let mut parts = text.split(',');
        match parts.next().unwrap_or_default() {
            "" => Ok(Provider::None),
            "jwt" => {
                let options = parts
                    .filter_map(|part| part.split_once('='))
                    .map(|(name, value)| (name.to_owned(), value.to_owned()))
                    .collect();
                JwtKeys::new(options).map(Arc::new).map(Provider::Jwt)
            }
            _ => {
                warn!("simple token is not cryptographically signed");

                let ttl_s = if ttl_s == 0 { TTL_DEFAULT } else { ttl_s };
                let tokens = Tokens::new(ttl_s.saturating_mul(1000));
                Ok(Provider::Simple(Mutex::new(tokens)))
            }
        }
    }

    /// Applies a token change from the raft log. Only simple tokens are affected.
    pub fn apply_token_change(&self, change: TokenChange, now_ms: u64) {
        if let Provider::Simple(tokens) = self {
            tokens.lock().apply(change, now_ms);
        }
    }

    /// Checks whether an auth token is valid. `applied` must have been published before this call,
    /// so that all simple tokens assigned up to its index are known.
    pub fn check(&self, token: &str, now_ms: u64, applied: &Applied) -> TokenStatus {
        if token.len() > TOKEN_BYTES_MAX {
            metrics::Limit::HeaderSize.report();
            return TokenStatus::Invalid;
        }

        match self {
            Provider::Simple(tokens) => tokens.lock().check(token, now_ms, applied),
            Provider::Jwt(keys) => {
                keys.current().user(token, now_s()).map_or(TokenStatus::Invalid, TokenStatus::Valid)
            }
            Provider::None => TokenStatus::Invalid,
        }
    }

    /// Returns reload statistics for the JWT key files, or `None` if JWTs are not used.
    pub fn stats(&self) -> Option<KeyFileStats> {
        match self {
            Provider::Jwt(signing) => Some(signing.stats()),
            Provider::Simple(_) | Provider::None => None,
        }
    }

    /// Returns the random prefix for a new simple token, or an empty string for other providers.
    ///
    /// # Errors
    /// The system's random number generator failed.
    pub fn prefix(&self) -> Result<String, api::Error> {
        match self {
            Provider::Simple(_) => random_prefix(),
            Provider::Jwt(_) | Provider::None => Ok(String::new()),
        }
    }

    /// Returns a job that turns the applied login result into the client's response. It may sign a
    /// JWT, which is slow, so run it on the password pool.
    pub fn issue_token(
        &self,
        response: pb::AuthenticateResponse,
        user: String,
        auth_revision: u64,
    ) -> impl FnOnce() -> Result<pb::AuthenticateResponse, api::Error> + Send + 'static {
        let jwt = match self {
            Provider::Simple(_) => Ok(None),
            Provider::Jwt(signing) => Ok(Some(signing.current())),
            Provider::None => Err(api::Error::AuthFailed),
        };

        move || match jwt? {
            None => Ok(response),
            Some(jwt) => {
                let token = jwt.sign(&user, auth_revision, now_s())?;
                Ok(pb::AuthenticateResponse { token, ..response })
            }
        }
    }
}

/// Generates a token prefix of uniformly random letters.
fn random_prefix() -> Result<String, api::Error> {
    let mut prefix = String::with_capacity(PREFIX_LEN);
    let mut bytes = [0; 2 * PREFIX_LEN];

    while prefix.len() < PREFIX_LEN {
        getrandom::fill(&mut bytes).map_err(|e| api::Error::Other(e.to_string().into()))?;

        // Discard byte values of 4 * 52 or more, which would favor the first letters.
        let unbiased = bytes.iter().map(|b| usize::from(*b)).filter(|n| *n < LETTERS.len() * 4);
        let letters = unbiased.map(|n| char::from(LETTERS[n % LETTERS.len()]));
        let missing = PREFIX_LEN - prefix.len();
        prefix.extend(letters.take(missing));
    }

    Ok(prefix)
}

/// Returns the current Unix time in seconds.
fn now_s() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(now.as_secs()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_is_sixteen_random_letters() {
        let prefixes: std::collections::BTreeSet<String> =
            (0..100).map(|_| random_prefix().unwrap()).collect();
        assert_eq!(prefixes.len(), 100);
        assert!(
            prefixes.iter().all(|p| p.len() == 16 && p.bytes().all(|b| b.is_ascii_alphabetic()))
        );
    }
}
