//! Simple auth tokens: random strings that identify a user and expire when unused (etcd
//! `auth/simple_token.go`). They are assigned through raft, so all members know them, and are kept
//! only in memory.
//!
//! ```text
//! abcdefghijklmnop.1234
//! └─ random        └─ raft index before the assigning entry; a member that is behind
//!                     does not know the token yet
//! ```

use crate::access::{Client, Principal, User};
use api::LogIndex;
use std::collections::BTreeMap;
use std::sync::Arc;
use store::{Applied, AssignedToken, Effect};

/// Minimum interval between scans for expired tokens (etcd `simpleTokenTTLResolution`).
const SWEEP_MS: u64 = 1000;

/// A change to the set of valid simple tokens. Changes must be applied in raft log order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenChange {
    Assigned(AssignedToken),
    UserInvalidated { user: String },
    AllInvalidated,
}

impl TokenChange {
    /// Returns the token change that an effect of an applied entry describes, if any.
    pub(crate) fn of(effect: &Effect) -> Option<TokenChange> {
        match effect {
            Effect::TokenAssigned(assigned) => Some(TokenChange::Assigned(assigned.clone())),
            Effect::UserTokensInvalidated { user } => {
                Some(TokenChange::UserInvalidated { user: user.clone() })
            }
            Effect::AllTokensInvalidated => Some(TokenChange::AllInvalidated),
            _ => None,
        }
    }
}

/// The result of checking an auth token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenStatus {
    Valid(User),
    /// This member may not have applied the entry that assigned the token. Check again later.
    NotYetApplied,
    Invalid,
}

impl TokenStatus {
    /// Returns the principal of a client that presented `token`. `NotYetApplied` counts as invalid,
    /// so call this only after any wait for the token's raft entry is over.
    pub fn into_principal(self, token: Arc<str>) -> Principal {
        let user = match self {
            TokenStatus::Valid(user) => Ok(user),
            TokenStatus::NotYetApplied | TokenStatus::Invalid => Err(api::Error::InvalidAuthToken),
        };
        Principal::Client(Arc::new(Client { user, token: Some(token) }))
    }
}

/// The set of valid simple auth tokens.
pub struct Tokens {
    ttl_ms: u64,
    next_sweep_ms: u64,
    known: BTreeMap<String, Token>,
}

api::debug_without_secrets!(Tokens { ttl_ms, next_sweep_ms });

#[derive(Debug)]
struct Token {
    user: String,
    auth_revision: u64,
    deadline_ms: u64,
}

impl Tokens {
    /// Creates an empty set whose tokens expire `ttl_ms` after their last use.
    pub fn new(ttl_ms: u64) -> Tokens {
        Tokens { ttl_ms, next_sweep_ms: 0, known: BTreeMap::new() }
    }

    /// Applies a token change from the raft log.
    pub fn apply(&mut self, change: TokenChange, now_ms: u64) {
        match change {
            TokenChange::Assigned(AssignedToken { user, token, auth_revision }) => {
                self.sweep(now_ms);

                let deadline_ms = now_ms.saturating_add(self.ttl_ms);
                self.known.insert(token, Token { user, auth_revision, deadline_ms });
            }
            TokenChange::UserInvalidated { user } => {
                self.known.retain(|_, token| token.user != user)
            }
            TokenChange::AllInvalidated => self.known.clear(),
        }
    }

    /// Returns the user of a valid token, and resets the token's TTL.
    fn user(&mut self, token: &str, now_ms: u64) -> Option<User> {
        let known = self.known.get_mut(token).filter(|known| known.deadline_ms >= now_ms)?;
        known.deadline_ms = now_ms.saturating_add(self.ttl_ms);

        Some(User {
            name: known.user.clone(),
            revision: None,
            login_revision: Some(known.auth_revision),
        })
    }

    /// Checks a token, and extends its lifetime if it is valid. `applied` must have been published
    /// before this call, so that all tokens assigned up to its index are known.
    ///
    /// An unknown token whose raft entry may be unapplied yields `NotYetApplied`, but only while
    /// auth is enabled. Otherwise tokens are ignored, so the caller need not wait.
    pub fn check(&mut self, token: &str, now_ms: u64, applied: &Applied) -> TokenStatus {
        if let Some(user) = self.user(token, now_ms) {
            return TokenStatus::Valid(user);
        }

        if failpoint::mutant!("unappliedTokenRejected") {
            return TokenStatus::Invalid;
        }

        match index(token) {
            Some(index) if applied.auth().is_enabled() && index >= applied.index() => {
                TokenStatus::NotYetApplied
            }
            _ => TokenStatus::Invalid,
        }
    }

    fn sweep(&mut self, now_ms: u64) {
        if now_ms >= self.next_sweep_ms {
            self.next_sweep_ms = now_ms + SWEEP_MS;
            self.known.retain(|_, token| token.deadline_ms >= now_ms);
        }
    }
}

/// Returns the raft index that must be applied before `token` can be validated, or `None` if it is
/// not a simple token.
fn index(token: &str) -> Option<LogIndex> {
    let (_, index) = token.split_once('.')?;
    let is_decimal = !index.is_empty() && index.bytes().all(|byte| byte.is_ascii_digit());
    if !is_decimal {
        return None;
    }

    index.parse().ok().map(LogIndex)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assigned(user: &str, token: &str) -> TokenChange {
        TokenChange::Assigned(AssignedToken {
            user: user.into(),
            token: token.into(),
            auth_revision: 7,
        })
    }

    fn user(name: &str) -> Option<User> {
        Some(User { name: name.into(), revision: None, login_revision: Some(7) })
    }

    #[test]
    fn token_use_extends_ttl() {
        let mut tokens = Tokens::new(100);
        tokens.apply(assigned("alice", "a.1"), 0);

        assert_eq!(tokens.user("a.1", 90), user("alice"));
        assert_eq!(tokens.user("a.1", 190), user("alice"));
        assert_eq!(tokens.user("a.1", 291), None);

        tokens.apply(assigned("bob", "b.2"), 2000);
        assert_eq!(tokens.known.len(), 1, "expired tokens should be removed");
    }

    #[test]
    fn tokens_are_invalidated_per_user_or_all_at_once() {
        let mut tokens = Tokens::new(100);
        for (user, token) in [("alice", "a.1"), ("alice", "b.2"), ("bob", "c.3")] {
            tokens.apply(assigned(user, token), 0);
        }

        tokens.apply(TokenChange::UserInvalidated { user: "alice".into() }, 1);
        let users = ["a.1", "b.2", "c.3"].map(|token| tokens.user(token, 1));
        assert_eq!(users, [None, None, user("bob")]);

        tokens.apply(TokenChange::AllInvalidated, 2);
        assert_eq!(tokens.user("c.3", 2), None);
    }

    #[test]
    fn token_index_must_be_digits_after_single_dot() {
        assert_eq!(index("abc.17"), Some(LogIndex(17)));
        assert_eq!(index(".0"), Some(LogIndex(0)));
        for bad in ["", "abc", "abc.", "abc.+1", "abc.1.2", "abc.x", "abc.18446744073709551616"] {
            assert_eq!(index(bad), None, "{bad}");
        }
    }

    #[test]
    fn token_with_maximum_ttl_never_expires() {
        let mut tokens = Tokens::new(u64::MAX);
        tokens.apply(assigned("a", "t.1"), 5);
        assert_eq!(tokens.user("t.1", u64::MAX), user("a"));
    }
}
