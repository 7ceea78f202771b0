//! The requests of the console's page. They are private to it, and may change in any release.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::Deserialize;

/// The JSON body of `POST /api`. A paged response has `items`, and `next` for the following `from`.
#[derive(Debug, Deserialize)]
#[serde(tag = "action", rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum Action {
    Overview,
    Doctor,
    Sizes {
        prefix: Base64,
    },
    Children(Scan),
    Search {
        #[serde(flatten)]
        scan: Scan,
        text: Base64,
    },
    Export {
        #[serde(flatten)]
        scan: Scan,
        #[serde(flatten)]
        read: Read,
    },
    Get {
        key: Base64,
        #[serde(flatten)]
        read: Read,
    },
    History {
        key: Base64,
        #[serde(flatten)]
        read: Read,
        from: Option<Decimal>,
    },
    Watch {
        key: Base64,
        is_prefix: bool,
    },
    Put {
        key: Base64,
        value: Base64,
        mod_revision: Decimal,
    },
    Delete {
        key: Base64,
        mod_revision: Decimal,
    },
    Import {
        pairs: Vec<(Base64, Base64)>,
        overwrite: bool,
    },
    Leases {
        from: Option<Decimal>,
    },
    Users {
        from: Option<String>,
    },
    Roles {
        from: Option<String>,
    },
}

impl Action {
    /// Parses a request body.
    ///
    /// # Errors
    /// The body is not a valid action.
    pub fn parse(body: &[u8]) -> serde_json::Result<Action> {
        serde_json::from_slice(body)
    }
}

/// The keys under `prefix`, starting at `from`.
#[derive(Debug, Deserialize)]
pub struct Scan {
    pub prefix: Base64,
    pub from: Option<Base64>,
}

/// How to read values.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Read {
    /// 0 selects the latest revision.
    pub revision: Decimal,
    /// Whether to include values that may be secrets.
    pub reveal: bool,
}

/// A key or value, which need not be UTF-8.
#[derive(Debug, Deserialize)]
#[serde(try_from = "String")]
pub struct Base64(pub Bytes);

impl TryFrom<String> for Base64 {
    type Error = base64::DecodeError;

    fn try_from(text: String) -> Result<Base64, Self::Error> {
        Ok(Base64(STANDARD.decode(text)?.into()))
    }
}

pub fn base64(bytes: impl AsRef<[u8]>) -> String {
    STANDARD.encode(bytes)
}

/// A 64-bit integer as a string, because JavaScript would round a number.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(try_from = "String")]
pub struct Decimal(pub i64);

impl TryFrom<String> for Decimal {
    type Error = std::num::ParseIntError;

    fn try_from(text: String) -> Result<Decimal, Self::Error> {
        text.parse().map(Decimal)
    }
}
