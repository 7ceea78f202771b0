//! The keys that encrypt and authenticate objects.

use super::Invalid;
use crate::{Contents, Object};
use std::fmt;
use std::io::{self, Read, Write};
use std::sync::Arc;

/// Minimum length of an authentication secret, in bytes.
const MIN_SECRET_BYTES: usize = 32;
/// The BLAKE3 key derivation context of authentication keys.
const AUTH_CONTEXT: &str = "oxetcd-backup/2 object authentication";

/// Encrypts objects to a set of public keys.
pub trait Encryptor: Send + Sync {
    /// Returns a text that is equal for equal sets of keys.
    fn id(&self) -> String;

    /// Writes to `out` the encrypted form of what `plaintext` writes.
    ///
    /// # Errors
    /// Returns the errors of `out` and `plaintext`.
    fn encrypt(&self, out: &mut dyn Write, plaintext: Contents<'_>) -> io::Result<()>;
}

/// Decrypts objects with a set of secret keys.
pub trait Decryptor: Send + Sync {
    /// Returns a reader of the plaintext.
    ///
    /// # Errors
    /// Fails with [`Invalid::Keys`] if no key fits.
    fn decrypt<'a>(&self, stored: &'a mut dyn Read) -> io::Result<Box<dyn Read + 'a>>;
}

/// The secrets that prove who wrote an object. The first one signs, and each one verifies.
#[derive(Clone, Default)]
pub struct AuthKeys(Vec<[u8; blake3::KEY_LEN]>);

impl AuthKeys {
    /// Parses a file with one secret per line. Empty lines and lines that start with `#` are
    /// ignored.
    ///
    /// # Errors
    /// There is no secret, or one is shorter than 32 bytes.
    pub fn parse(text: &str) -> Result<AuthKeys, AuthKeysError> {
        let mut keys = Vec::new();
        for secret in text.lines().map(str::trim) {
            if secret.is_empty() || secret.starts_with('#') {
                continue;
            }
            if secret.len() < MIN_SECRET_BYTES {
                return Err(AuthKeysError::ShortSecret);
            }
            keys.push(blake3::derive_key(AUTH_CONTEXT, secret.as_bytes()));
        }

        if keys.is_empty() {
            return Err(AuthKeysError::NoSecret);
        }
        Ok(AuthKeys(keys))
    }

    /// Returns the MAC of an object's `checksum`, or zeros if there is no key.
    pub(super) fn sign(&self, checksum: &[u8]) -> [u8; blake3::OUT_LEN] {
        self.0.first().map(|key| blake3::keyed_hash(key, checksum).into()).unwrap_or_default()
    }

    /// Returns whether one of the keys has made `mac`, or there is no key.
    pub(super) fn accepts(&self, checksum: &[u8], mac: &[u8]) -> bool {
        // Comparing a `blake3::Hash` takes constant time.
        self.0.is_empty() || self.0.iter().any(|key| blake3::keyed_hash(key, checksum) == *mac)
    }
}

/// The reason why [`AuthKeys::parse`] rejected a key file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuthKeysError {
    /// A secret is shorter than 32 bytes.
    ShortSecret,
    /// The file has only empty lines and comments.
    NoSecret,
}

impl fmt::Display for AuthKeysError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            AuthKeysError::ShortSecret => "a secret has fewer than 32 characters",
            AuthKeysError::NoSecret => "it has no secret",
        })
    }
}

impl std::error::Error for AuthKeysError {}

/// The keys of an uploader.
#[derive(Clone, Default)]
pub struct WriteKeys {
    pub encryptor: Option<Arc<dyn Encryptor>>,
    pub auth: AuthKeys,
}

impl WriteKeys {
    /// Returns the value of [`Object::key_id`] for these keys. It reveals nothing about them.
    pub fn id(&self) -> u32 {
        if self.encryptor.is_none() && self.auth.0.is_empty() {
            return 0;
        }

        let mut hasher = blake3::Hasher::new();
        hasher.update(&self.auth.sign(b"key ID"));
        if let Some(encryptor) = &self.encryptor {
            hasher.update(encryptor.id().as_bytes());
        }

        let hash = hasher.finalize();
        let id = hash.as_bytes().first_chunk().expect("a hash has 32 bytes");
        u32::from_be_bytes(*id).max(1)
    }
}

/// The keys of a restore. Each one that is given must have protected every object that is used.
#[derive(Clone, Default)]
pub struct ReadKeys {
    pub decryptor: Option<Arc<dyn Decryptor>>,
    pub auth: AuthKeys,
}

impl ReadKeys {
    /// Checks what the name of `object` says about its protection.
    ///
    /// # Errors
    /// It is encrypted and there is no key, or it lacks a protection for which a key was given.
    pub(crate) fn admit(&self, object: &Object) -> Result<(), Invalid> {
        let reason = match (object.is_encrypted, self.decryptor.is_some()) {
            (true, false) => "it is encrypted, and no age identity file was given",
            (false, true) if !failpoint::mutant!("backupAcceptsPlaintext") => {
                "it is not encrypted, although an age identity file was given, so it is forged or \
                 from a time without encryption"
            }
            _ if object.key_id == 0 && !self.auth.0.is_empty() => {
                "it is not authenticated, although an authentication key was given, so it is \
                 forged or from a time without authentication"
            }
            _ => return Ok(()),
        };
        Err(Invalid::Keys(reason))
    }
}
