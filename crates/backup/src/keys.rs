//! Loads the keys of a backup, and implements its encryption with age.

use archive::format::{self, AuthKeys, Decryptor, Encryptor, Invalid, ReadKeys, WriteKeys};
use archive::{Contents, Error};
use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::sync::Arc;

/// Returns the keys of an uploader. `recipients` are public keys as printed by `age-keygen`, with
/// or without `-pq`. Both arguments may be empty.
///
/// # Errors
/// A key is invalid, or the file is unreadable. No message quotes a key, which may be a secret one.
pub fn for_writing(recipients: &[String], auth_key_file: &str) -> Result<WriteKeys, Error> {
    let recipients = Recipients::parse(recipients)?;
    let mut keys = WriteKeys { encryptor: None, auth: load_auth_keys(auth_key_file)? };

    if !recipients.keys.is_empty() {
        // This fails if the two kinds of key are mixed.
        let encrypted = recipients.encrypt(&mut io::sink(), &mut |_| Ok(()));
        encrypted.map_err(|e| Error::Config(format!("age recipients: {e}")))?;
        keys.encryptor = Some(Arc::new(recipients));
    }
    Ok(keys)
}

/// Returns the keys of a restore. `identity_file` has one or more keys from `age-keygen`. Both
/// paths may be empty.
///
/// # Errors
/// A file is unreadable or invalid.
pub fn for_reading(identity_file: &str, auth_key_file: &str) -> Result<ReadKeys, Error> {
    let mut keys = ReadKeys { decryptor: None, auth: load_auth_keys(auth_key_file)? };

    if identity_file.contains("AGE-SECRET-KEY") {
        return Err(Error::Config("pass the path of the age identity file, not the key".into()));
    }
    if !identity_file.is_empty() {
        let identities = std::fs::read(identity_file).and_then(|text| Identities::parse(&text));
        let identities = identities.map_err(|e| {
            Error::Config(format!("cannot read the age identity file {identity_file}: {e}"))
        })?;
        keys.decryptor = Some(Arc::new(identities));
    }
    Ok(keys)
}

fn load_auth_keys(path: &str) -> Result<AuthKeys, Error> {
    if path.is_empty() {
        return Ok(AuthKeys::default());
    }

    // The path is not quoted, because an operator may have passed the secret itself.
    let text = std::fs::read_to_string(path)
        .map_err(|e| Error::Config(format!("cannot read the authentication key file: {e}")))?;
    AuthKeys::parse(&text).map_err(|reason| {
        Error::Config(format!(
            "invalid authentication key file {path}: {reason}; create one with openssl rand -hex 32"
        ))
    })
}

/// The age public keys to which objects are encrypted.
#[derive(Default)]
struct Recipients {
    keys: Vec<Box<dyn age::Recipient + Send + Sync>>,
    texts: BTreeSet<String>,
}

impl Recipients {
    #[expect(deprecated, reason = "age-keygen creates X25519 keys by default")]
    fn parse(texts: &[String]) -> Result<Recipients, Error> {
        let mut recipients = Recipients::default();

        for text in texts.iter().map(|text| text.trim()).filter(|text| !text.is_empty()) {
            if let Ok(key) = text.parse::<age::x25519::Recipient>() {
                recipients.keys.push(Box::new(key));
            } else if let Ok(key) = text.parse::<age::pq::Recipient>() {
                recipients.keys.push(Box::new(key));
            } else {
                return Err(Error::Config(
                    "invalid age recipient: use the public key (age1...) that age-keygen -y prints"
                        .into(),
                ));
            }
            recipients.texts.insert(text.to_ascii_lowercase());
        }
        Ok(recipients)
    }
}

impl Encryptor for Recipients {
    fn id(&self) -> String {
        self.texts.iter().map(String::as_str).collect()
    }

    fn encrypt(&self, out: &mut dyn Write, plaintext: Contents<'_>) -> io::Result<()> {
        let keys = self.keys.iter().map(|key| &**key as _);
        let encryptor = age::Encryptor::with_recipients(keys).map_err(io::Error::other)?;

        let mut encrypted = encryptor.wrap_output(out)?;
        plaintext(&mut encrypted)?;
        encrypted.finish()?;
        Ok(())
    }
}

/// The age secret keys with which objects are decrypted.
pub struct Identities(Vec<Box<dyn age::Identity + Send + Sync>>);

impl Identities {
    /// Parses the contents of an identity file.
    ///
    /// # Errors
    /// A line is neither a key nor a comment, or there is no key.
    pub fn parse(text: &[u8]) -> io::Result<Identities> {
        let file = age::IdentityFile::from_buffer(text)?;
        let keys = file.into_identities().map_err(io::Error::other)?;

        if keys.is_empty() {
            return Err(io::Error::other("it has no key"));
        }
        Ok(Identities(keys))
    }
}

impl Decryptor for Identities {
    fn decrypt<'a>(&self, stored: &'a mut dyn Read) -> io::Result<Box<dyn Read + 'a>> {
        let keys = self.0.iter().map(|key| &**key as _);

        match age::Decryptor::new(stored).and_then(|header| header.decrypt(keys)) {
            Ok(decrypted) => Ok(Box::new(decrypted)),
            Err(age::DecryptError::NoMatchingKeys) => {
                Err(Invalid::Keys("wrong key: no key in the age identity file decrypts it").into())
            }
            Err(age::DecryptError::Io(e)) => Err(e),
            Err(_) => Err(format::invalid("its age header is corrupt")),
        }
    }
}
