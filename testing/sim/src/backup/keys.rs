//! A stand-in for age, whose encryption needs randomness.

use archive::Contents;
use archive::format::{AuthKeys, Decryptor, Encryptor, Invalid, ReadKeys, WriteKeys};
use std::io::{self, Read, Write};
use std::sync::Arc;

/// A key pair. It only puts its number before the plaintext.
struct Key(u8);

impl Encryptor for Key {
    fn id(&self) -> String {
        self.0.to_string()
    }

    fn encrypt(&self, out: &mut dyn Write, plaintext: Contents<'_>) -> io::Result<()> {
        out.write_all(&[self.0])?;
        plaintext(out)
    }
}

impl Decryptor for Key {
    fn decrypt<'a>(&self, stored: &'a mut dyn Read) -> io::Result<Box<dyn Read + 'a>> {
        let mut number = [0];
        stored.read_exact(&mut number)?;

        if number != [self.0] {
            return Err(Invalid::Keys("wrong key").into());
        }
        Ok(Box::new(stored))
    }
}

/// The keys that an operator has configured.
#[derive(Clone, Copy, Debug, Default)]
pub struct Keys {
    /// The number of the encryption key, or 0 for none.
    pub encryption: u8,
    pub is_authenticated: bool,
}

impl Keys {
    fn auth(self) -> AuthKeys {
        if !self.is_authenticated {
            return AuthKeys::default();
        }
        AuthKeys::parse(&"secret".repeat(6)).expect("the secret is long enough")
    }

    fn key(self) -> Option<Arc<Key>> {
        (self.encryption != 0).then(|| Arc::new(Key(self.encryption)))
    }

    pub fn for_writing(self) -> WriteKeys {
        WriteKeys { encryptor: self.key().map(|key| key as _), auth: self.auth() }
    }

    pub fn for_reading(self) -> ReadKeys {
        ReadKeys { decryptor: self.key().map(|key| key as _), auth: self.auth() }
    }
}
