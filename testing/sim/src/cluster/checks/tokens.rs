//! Checks simple auth tokens: a member never rejects the token of a committed login, even if it has
//! not applied the login yet, and never accepts one that it has seen revoked.

use crate::cluster::history::History;
use crate::ops::Op;
use member::{Request, Response, TokenChange, TokenStatus, Tokens};
use store::Applied;

/// Checks one member process's production auth token store against the logins that it has applied.
pub struct TokenChecker {
    tokens: Tokens,
    /// The user and token of each login that the process has applied, and whether it is still
    /// valid.
    expected: Vec<(String, String, bool)>,
}

/// Returns the request and response of the entry at `index` if it is a successful auth request.
fn auth_entry(history: &History, index: u64) -> Option<(&Request, &Response)> {
    let entry = history.at(index)?;
    match (&entry.op, &entry.outcome) {
        (Some(Op::Auth(request)), Some(Ok(response))) => Some((request, response)),
        _ => None,
    }
}

impl TokenChecker {
    /// Creates a checker with an empty token store. The store's clock stays at 0, so tokens do not
    /// expire.
    pub fn new() -> TokenChecker {
        TokenChecker { tokens: Tokens::new(1), expected: Vec::new() }
    }

    pub fn apply(&mut self, change: TokenChange) {
        self.tokens.apply(change, 0);
    }

    /// Forgets the expected tokens when a database snapshot is installed, because it may invalidate
    /// any of them.
    pub fn on_state_replaced(&mut self) {
        self.expected.clear();
    }

    /// Checks the auth tokens when the member publishes the state `applied`. `first` is the index
    /// of the first entry applied since the previously published state.
    ///
    /// # Errors
    /// A valid token would be rejected, or a revoked one accepted.
    pub fn check(
        &mut self,
        history: &History,
        first: u64,
        applied: &Applied,
    ) -> Result<(), String> {
        for entry in (first..=applied.index().0).filter_map(|index| auth_entry(history, index)) {
            match entry {
                (Request::AssignToken(r), Response::TokenAssigned { response, .. }) => {
                    self.expected.push((r.name.clone(), response.token.clone(), true))
                }
                (Request::UserDelete(r), _) => self.revoke(|user| user == r.name),
                (Request::UserChangePassword(r), _) => self.revoke(|user| user == r.name),
                (Request::AuthDisable(_), _) => self.revoke(|_| true),
                _ => {}
            }
        }

        for (user, token, is_valid) in &self.expected {
            match (self.tokens.check(token, 0, applied), is_valid) {
                (TokenStatus::Valid(owner), true) if owner.name == *user => {}
                (TokenStatus::Invalid, false) => {}
                (status, _) => {
                    return Err(format!(
                        "token {token} of {user} is {status:?}, expected valid: {is_valid}"
                    ));
                }
            }
        }

        // Another member may already have issued the token of a login that is not applied here yet.
        let next_entry = auth_entry(history, (applied.index() + 1).0);
        if let Some((_, Response::TokenAssigned { response, .. })) = next_entry
            && self.tokens.check(&response.token, 0, applied) == TokenStatus::Invalid
        {
            return Err(format!("token {} of the next entry is rejected", response.token));
        }
        Ok(())
    }

    fn revoke(&mut self, is_revoked: impl Fn(&str) -> bool) {
        for (user, _, is_valid) in &mut self.expected {
            *is_valid &= !is_revoked(user);
        }
    }
}
