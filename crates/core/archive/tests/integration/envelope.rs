//! What the envelope of an object detects, and what it bounds.

use super::{snapshot, timeline};
use archive::Object;
use archive::format::{self, AuthKeys, AuthKeysError, ChangeReader, ReadKeys, WriteKeys};
use std::io;

fn auth(secrets: &[char]) -> AuthKeys {
    let lines = secrets.iter().map(|secret| secret.to_string().repeat(32) + "\n");
    AuthKeys::parse(&lines.collect::<String>()).unwrap_or_default()
}

/// Returns an object with `payload` that the first of `secrets` has signed, and its contents.
fn seal(payload: &[u8], secrets: &[char]) -> (Object, Vec<u8>) {
    let keys = WriteKeys { encryptor: None, auth: auth(secrets) };
    let object = Object { key_id: keys.id(), ..snapshot(timeline(1), 5) };

    let mut stored = Vec::new();
    format::seal(&mut stored, &object, 1, &keys, &mut |out| out.write_all(payload)).unwrap();
    (Object { size: stored.len() as u64, ..object }, stored)
}

/// Returns the size of the payload.
fn unseal(object: &Object, mut stored: &[u8], secrets: &[char]) -> io::Result<u64> {
    let object = Object { size: stored.len() as u64, ..*object };
    let keys = ReadKeys { decryptor: None, auth: auth(secrets) };
    format::unseal(&mut stored, &object, &keys, |payload| io::copy(payload, &mut io::sink()))
        .map(|(size, _)| size)
}

#[test]
fn any_changed_or_missing_byte_is_detected() {
    let (object, stored) = seal(b"payload", &['a']);
    assert_eq!(unseal(&object, &stored, &['a']).unwrap(), 7);

    for at in 0..stored.len() {
        let mut damaged = stored.clone();
        damaged[at] ^= 1;

        assert!(unseal(&object, &damaged, &['a']).is_err(), "byte {at}");
        assert!(format::verify_checksum(&mut &damaged[..], &object, &auth(&['a'])).is_err());
        assert!(unseal(&object, &stored[..at], &['a']).is_err(), "length {at}");
    }
}

#[test]
fn object_is_valid_only_under_its_own_name() {
    let (object, stored) = seal(b"payload", &[]);
    let other = Object { timeline: timeline(2), ..object };

    assert!(unseal(&other, &stored, &[]).unwrap_err().to_string().contains("foreign object"));
    assert!(format::verify_checksum(&mut &stored[..], &other, &auth(&[])).is_err());
}

#[test]
fn any_listed_secret_verifies_and_no_other_does() {
    let (signed, stored) = seal(b"payload", &['a', 'b']);
    assert!(unseal(&signed, &stored, &['c', 'a']).is_ok());
    assert!(unseal(&signed, &stored, &['b']).unwrap_err().to_string().contains("not authentic"));

    let (unsigned, stored) = seal(b"payload", &[]);
    assert!(unseal(&unsigned, &stored, &['a']).unwrap_err().to_string().contains("forged"));
}

#[test]
fn payload_that_compresses_well_is_padded_and_rejected_without_the_padding() {
    let payload = vec![0; 32 << 20];
    let (object, stored) = seal(&payload, &[]);
    assert_eq!(unseal(&object, &stored, &[]).unwrap(), payload.len() as u64);

    // The compressed payload is in the first kilobytes.
    let error = unseal(&object, &stored[..25 << 10], &[]).unwrap_err();
    assert!(error.to_string().contains("expands more than"), "{error}");
}

#[test]
fn huge_record_is_rejected_before_it_is_read() {
    let one_gibibyte = [0x80, 0x80, 0x80, 0x80, 0x04];
    let payload = io::BufReader::new(io::Read::chain(&one_gibibyte[..], io::repeat(0)));

    let error = ChangeReader::new(payload).next_delta().unwrap_err();

    assert!(error.to_string().contains("too long"), "{error}");
}

const SECRET: &str = "0123456789abcdef0123456789abcdef";
const COMMENT: &str = "# the key of the production cluster";

fn key_id(text: &str) -> u32 {
    WriteKeys { encryptor: None, auth: AuthKeys::parse(text).unwrap() }.id()
}

/// Computes the key ID of `secret` as 0.1.0 does, without the parser.
fn released_key_id(secret: &str) -> u32 {
    let key = blake3::derive_key("oxetcd-backup/2 object authentication", secret.as_bytes());
    let hash = blake3::hash(blake3::keyed_hash(&key, b"key ID").as_bytes());
    u32::from_be_bytes(*hash.as_bytes().first_chunk().unwrap())
}

#[test]
fn secrets_keep_their_released_meaning() {
    for (file, signing_secret) in [
        (format!("{COMMENT}\r\n\r\n \t{SECRET}\u{a0} \r\n"), SECRET.to_owned()),
        (format!("\u{feff}{SECRET}\n"), format!("\u{feff}{SECRET}")),
        (format!("{SECRET} # note\n"), format!("{SECRET} # note")),
    ] {
        assert_eq!(key_id(&file), released_key_id(&signing_secret), "{file:?}");
        assert!(AuthKeys::parse_for_writing(&file).is_ok(), "{file:?}");
    }
}

#[test]
fn comment_that_counts_as_a_secret_only_verifies() {
    for prefix in ["\u{feff}", "\u{feff} ", "\0"] {
        let line = format!("{prefix}{COMMENT}");
        assert_eq!(key_id(&format!("{line}\n{SECRET}\n")), released_key_id(&line));

        for file in [format!("{line}\n{SECRET}\n"), format!("{SECRET}\n{line}\n")] {
            let error = AuthKeys::parse_for_writing(&file).err();
            assert_eq!(error, Some(AuthKeysError::CommentAsSecret), "{file:?}");
        }
    }
}

#[test]
fn errors_name_a_byte_order_mark() {
    for line in ["", "# short"] {
        let error = AuthKeys::parse(&format!("\u{feff}{line}\n{SECRET}\n")).err();
        assert_eq!(error, Some(AuthKeysError::Encoding), "{line}");
    }

    let (object, stored) = seal(b"payload", &['a']);
    let auth = AuthKeys::parse(&format!("\u{feff}{}", "a".repeat(32))).unwrap();
    let keys = ReadKeys { decryptor: None, auth };
    let read = format::unseal(&mut &stored[..], &object, &keys, |p| io::copy(p, &mut io::sink()));
    assert!(read.unwrap_err().to_string().contains("byte order mark"));
}
