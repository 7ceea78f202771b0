//! Loads the keys of a backup, and implements its encryption with age.

use archive::format::{
    self, AuthKeys, AuthKeysError, Decryptor, Encryptor, Invalid, ReadKeys, WriteKeys,
};
use archive::{Contents, Error};
use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::sync::Arc;

/// The path that turns the authentication of an existing backup off.
const NO_FILE: &str = "none";

/// Returns the keys of an uploader. `recipients` are public keys as printed by `age-keygen`, with
/// or without `-pq`. Both arguments may be empty.
///
/// # Errors
/// A key is blank or invalid, or the file is unreadable. No message quotes a key, which may be a
/// secret one.
pub fn for_writing(recipients: &[String], auth_key_file: &str) -> Result<WriteKeys, Error> {
    let recipients = Recipients::parse(recipients)?;
    let auth = load_auth_keys(auth_key_file, AuthKeys::parse_for_writing)?;
    let mut keys = WriteKeys { encryptor: None, auth };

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
    let auth = load_auth_keys(auth_key_file, AuthKeys::parse)?;
    let mut keys = ReadKeys { decryptor: None, auth };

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

fn load_auth_keys(
    path: &str,
    parse: fn(&str) -> Result<AuthKeys, AuthKeysError>,
) -> Result<AuthKeys, Error> {
    if path.is_empty() || path == NO_FILE {
        return Ok(AuthKeys::default());
    }

    // The path is not quoted, because an operator may have passed the secret itself.
    let text = std::fs::read_to_string(path)
        .map_err(|e| Error::Config(format!("cannot read the authentication key file: {e}")))?;
    parse(&text).map_err(|e| Error::Config(format!("invalid authentication key file {path}: {e}")))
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

        for text in texts.iter().map(|text| text.trim()) {
            // Skipping it would drop a key, or turn encryption off.
            if text.is_empty() {
                return Err(Error::Config(
                    "invalid age recipient: an item of the list is blank; check for an unset \
                     variable or a stray comma"
                        .into(),
                ));
            }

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
        let lines: Vec<&str> = crate::utf8(text)?.lines().map(str::trim).collect();
        let file = age::IdentityFile::from_buffer(lines.join("\n").as_bytes())?;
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

#[cfg(test)]
mod tests {
    use super::*;
    use age::secrecy::ExposeSecret as _;

    #[test]
    #[expect(deprecated, reason = "age-keygen creates X25519 keys by default")]
    fn blank_recipient_is_an_error() {
        let key = age::x25519::Identity::generate().to_public().to_string();
        let load = |list: &str| for_writing(&Vec::from_iter(list.split(',').map(String::from)), "");

        for list in [" ", ",", &format!("{key},"), &format!(" ,{key}")] {
            let error = load(list).err().unwrap().to_string();
            assert!(error.contains("is blank"), "{list:?}: {error}");
        }

        assert!(load(&format!(" {key}\r\n")).unwrap().encryptor.is_some());
        assert!(for_writing(&[], "").unwrap().encryptor.is_none());
    }

    #[test]
    #[expect(deprecated, reason = "age-keygen creates X25519 keys by default")]
    fn identity_file_from_windows_is_read_or_its_encoding_is_named() {
        let key = age::x25519::Identity::generate().to_string();
        let text = format!("\u{feff}# created: today\r\n \r\n{} \r\n", key.expose_secret());
        assert_eq!(Identities::parse(text.as_bytes()).unwrap().0.len(), 1);

        let utf16 = Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
        for bytes in [&utf16[..], &utf16[2..]] {
            let error = Identities::parse(bytes).err().unwrap().to_string();
            assert!(error.contains("save it as UTF-8"), "{error}");
        }
    }

    #[test]
    fn key_file_whose_comment_is_a_secret_serves_only_restores() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        writeln!(file, "\u{feff}# the key of the production cluster\n{}", "a".repeat(32)).unwrap();
        let path = file.path().to_str().unwrap();

        let error = for_writing(&[], path).err().unwrap().to_string();
        assert!(error.contains("keep a copy of the file"), "{error}");
        assert!(for_reading("", path).is_ok());
    }
}
