//! Passwords in raft entries. Entries carry a hash since etcd 3.5, and carried the plaintext
//! password before.

use super::AuthInfo;
use api::LogIndex;
use base64::engine::general_purpose::{GeneralPurpose, PAD};
use base64::{Engine as _, alphabet};
use bytes::Bytes;
use sha2::{Digest as _, Sha256};

/// The default bcrypt cost, as in Go etcd.
const COST: u32 = 10;
/// Maximum password length that bcrypt accepts, in bytes.
const PASSWORD_MAX: usize = 72;
/// Standard base64 that requires padding and ignores unused trailing bits.
const BASE64: GeneralPurpose =
    GeneralPurpose::new(&alphabet::STANDARD, PAD.with_decode_allow_trailing_bits(true));

/// Returns the password hash to store for the entry at raft `index`.
///
/// # Errors
/// Fails if the hash is not valid base64. Like Go etcd, the error then says that a password was
/// given for a user without one.
pub fn password_hash(
    name: &str,
    password: &str,
    hashed: &str,
    index: LogIndex,
) -> Result<Bytes, api::Error> {
    if !password.is_empty() && hashed.is_empty() {
        return hash(name, password, index);
    }
    base64(hashed).map(Bytes::from).ok_or_else(no_password_user)
}

/// Hashes a plaintext password with a salt derived from the entry, so that applying it is
/// deterministic. Go etcd uses a random salt, so each member stores a different hash.
fn hash(name: &str, password: &str, index: LogIndex) -> Result<Bytes, api::Error> {
    if password.len() > PASSWORD_MAX {
        return Err(no_password_user());
    }

    let digest = Sha256::new().chain_update(index.0.to_be_bytes()).chain_update(name).finalize();
    let mut salt = [0; 16];
    salt.copy_from_slice(&digest[..16]);

    let hashed = bcrypt::hash_with_salt(password, COST, salt).map_err(|_| no_password_user())?;
    Ok(hashed.format_for_version(bcrypt::Version::TwoA).into_bytes().into())
}

pub fn no_password_user() -> api::Error {
    api::Error::Other("auth: authentication failed, password was given for no password user".into())
}

/// Decodes like Go's `base64.StdEncoding`: padding is required, and line breaks and unused trailing
/// bits are ignored.
fn base64(text: &str) -> Option<Vec<u8>> {
    let digits: Vec<u8> = text.bytes().filter(|b| !matches!(b, b'\r' | b'\n')).collect();
    BASE64.decode(digits).ok()
}

impl AuthInfo {
    /// Returns the identity in the header of a raft request.
    pub(crate) fn from_header(header: Option<&api::pb::etcdserverpb::RequestHeader>) -> AuthInfo {
        header.map_or_else(AuthInfo::default, |h| AuthInfo {
            user: h.username.clone(),
            revision: h.auth_revision,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base64_requires_valid_padding() {
        for (text, bytes) in [
            ("", &b""[..]),
            ("YQ==", b"a"),
            ("YR==", b"a"),
            ("YQ=\r\n=\n", b"a"),
            ("YWI=", b"ab"),
            ("YW\nJj", b"abc"),
            ("JDJh+/8A", b"$2a\xfb\xff\0"),
        ] {
            assert_eq!(base64(text).as_deref(), Some(bytes), "{text}");
        }

        for bad in ["Y", "YQ", "YQ=", "YQ===", "Y===", "YQ==YQ==", "Y*==", "===="] {
            assert_eq!(base64(bad), None, "{bad}");
        }
    }

    #[test]
    fn plaintext_password_is_hashed_deterministically() {
        let hash = password_hash("alice", "secret", "", LogIndex(7)).unwrap();
        assert_eq!(password_hash("alice", "secret", "", LogIndex(7)).unwrap(), hash);
        assert_ne!(password_hash("alice", "secret", "", LogIndex(8)).unwrap(), hash);
        let text = std::str::from_utf8(&hash).unwrap();
        assert!(text.starts_with("$2a$10$") && bcrypt::verify("secret", text).unwrap());
    }
}
