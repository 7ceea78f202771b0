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
/// Characters that an editor's encoding adds to a line: a byte order mark, and half of UTF-16.
const INVISIBLE: [char; 2] = ['\u{feff}', '\0'];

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
pub struct AuthKeys {
    keys: Vec<[u8; blake3::KEY_LEN]>,
    /// Whether a secret contains one of [`INVISIBLE`].
    has_invisible: bool,
}

impl AuthKeys {
    /// Parses a file with one secret per line. Empty lines and lines that start with `#` are
    /// ignored, as is white space around a line. Everything else belongs to the secret, even a byte
    /// order mark or a later `#`, because existing backups are signed that way.
    ///
    /// # Errors
    /// There is no secret, or one is shorter than 32 bytes.
    pub fn parse(text: &str) -> Result<AuthKeys, AuthKeysError> {
        let mut auth = AuthKeys::default();
        for secret in text.lines().map(str::trim) {
            if secret.is_empty() || secret.starts_with('#') {
                continue;
            }

            let has_invisible = secret.contains(INVISIBLE);
            if secret.len() < MIN_SECRET_BYTES && has_invisible {
                return Err(AuthKeysError::Encoding);
            }
            if secret.len() < MIN_SECRET_BYTES {
                return Err(AuthKeysError::ShortSecret);
            }

            auth.keys.push(blake3::derive_key(AUTH_CONTEXT, secret.as_bytes()));
            auth.has_invisible |= has_invisible;
        }

        if auth.keys.is_empty() {
            return Err(AuthKeysError::NoSecret);
        }
        Ok(auth)
    }

    /// Parses the file of an uploader.
    ///
    /// # Errors
    /// As [`AuthKeys::parse`], or a line that looks like a comment would be a secret.
    pub fn parse_for_writing(text: &str) -> Result<AuthKeys, AuthKeysError> {
        let auth = AuthKeys::parse(text)?;

        for line in text.lines().map(str::trim) {
            let visible = line.replace(INVISIBLE, "");
            if !line.starts_with('#') && visible.trim_start().starts_with('#') {
                return Err(AuthKeysError::CommentAsSecret);
            }
        }
        Ok(auth)
    }

    /// Returns whether there is a key.
    pub fn can_sign(&self) -> bool {
        !self.keys.is_empty()
    }

    /// Explains why [`AuthKeys::accepts`] has refused an object.
    pub(super) fn refusal(&self) -> &'static str {
        if self.has_invisible {
            "it is not authentic: no key in the authentication key file has signed it; that file \
             has a byte order mark or is UTF-16, which changes a secret, so try it as plain UTF-8"
        } else {
            "it is not authentic: no key in the authentication key file has signed it"
        }
    }

    /// Returns the MAC of an object's `checksum`, or zeros if there is no key.
    pub(super) fn sign(&self, checksum: &[u8]) -> [u8; blake3::OUT_LEN] {
        self.keys.first().map(|key| blake3::keyed_hash(key, checksum).into()).unwrap_or_default()
    }

    /// Returns whether one of the keys has made `mac`, or there is no key.
    pub(super) fn accepts(&self, checksum: &[u8], mac: &[u8]) -> bool {
        // Comparing a `blake3::Hash` takes constant time.
        self.keys.is_empty()
            || self.keys.iter().any(|key| blake3::keyed_hash(key, checksum) == *mac)
    }
}

/// The reason why an authentication key file was rejected, with its remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuthKeysError {
    /// A secret is shorter than 32 bytes.
    ShortSecret,
    /// The file has only empty lines and comments.
    NoSecret,
    /// A byte order mark or UTF-16 has turned a comment or an empty line into a short secret.
    Encoding,
    /// A byte order mark or UTF-16 has turned a comment into a valid secret.
    CommentAsSecret,
}

impl fmt::Display for AuthKeysError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            AuthKeysError::ShortSecret => {
                "a secret has fewer than 32 characters; create one with openssl rand -hex 32"
            }
            AuthKeysError::NoSecret => "it has no secret; create one with openssl rand -hex 32",
            AuthKeysError::Encoding => {
                "it has a byte order mark or is UTF-16; save it as UTF-8 without a byte order mark"
            }
            AuthKeysError::CommentAsSecret => {
                "a byte order mark or UTF-16 makes a comment count as a secret; keep a copy of the \
                 file to restore what it has signed, and save it as UTF-8 without a byte order mark"
            }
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
        if self.encryptor.is_none() && self.auth.keys.is_empty() {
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
            _ if object.key_id == 0 && !self.auth.keys.is_empty() => {
                "it is not authenticated, although an authentication key was given, so it is \
                 forged or from a time without authentication"
            }
            _ => return Ok(()),
        };
        Err(Invalid::Keys(reason))
    }
}
