//! Remembers whom the member has authenticated for a call, for logs and reports.
//!
//! Checking the token again later would cost a signature, and fail if it has expired meanwhile.

use crate::accounting::owner::Owner;
use member::Principal;
use std::sync::{Arc, OnceLock};

/// The user of one call's token, once the member has accepted it.
#[derive(Debug)]
pub struct TokenUser {
    principal: OnceLock<Principal>,
    connection: Owner,
}

impl TokenUser {
    pub(crate) fn new(connection: &Owner) -> Arc<TokenUser> {
        Arc::new(TokenUser { principal: OnceLock::new(), connection: connection.clone() })
    }

    /// Makes `principal` the user of the call and of its connection, if it is a valid user.
    pub fn set(&self, principal: &Principal) {
        let Some(name) = principal.user_name() else { return };

        // A stream is authenticated again for each message.
        self.principal.get_or_init(|| {
            let mut latest = self.connection.token_user().lock();
            if latest.as_deref() != Some(name) {
                *latest = Some(name.to_owned());
            }
            principal.clone()
        });
    }
}

/// What names the user of a call.
#[derive(Debug)]
pub(crate) enum CallUser {
    Token(Arc<TokenUser>),
    CommonName(Arc<String>),
}

impl CallUser {
    /// Returns the user's name, unless the member has not accepted the token.
    pub fn name(&self) -> Option<&str> {
        match self {
            CallUser::Token(user) => user.principal.get()?.user_name(),
            CallUser::CommonName(name) => Some(name),
        }
    }
}
