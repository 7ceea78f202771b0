//! Certificate parsing (RFC 5280, section 4.1), following Go's `x509.ParseCertificate`.

use super::der::{self, INTEGER, NULL, Reader, SET, constructed, primitive};
use super::extensions::Extensions;
use super::{CertNames, CertSummary};
use crate::keys::{self, Hash, PublicKey, Scheme};
use std::time::{Duration, SystemTime};

const COMMON_NAME: &[u8] = &[0x55, 4, 3];
const ORGANIZATION: &[u8] = &[0x55, 4, 10];

/// A parsed certificate.
#[derive(Debug)]
pub(crate) struct Certificate {
    /// The certificate's complete DER encoding.
    pub raw: Vec<u8>,
    /// The encoding of `TBSCertificate`, which the signature covers.
    pub signed: Vec<u8>,
    /// The X.509 version: 1, 2 or 3.
    pub version: i64,
    /// The serial number, big-endian and without leading zeros.
    pub serial: Vec<u8>,
    pub issuer: Name,
    pub subject: Name,
    /// Start of the validity period, in seconds since the Unix epoch.
    pub not_before: i64,
    /// End of the validity period, in seconds since the Unix epoch.
    pub not_after: i64,
    /// The encoding of `SubjectPublicKeyInfo`.
    pub raw_key: Vec<u8>,
    /// `None` if the key is not an RSA, ECDSA or Ed25519 key.
    pub key: Option<PublicKey>,
    pub algorithm: SignatureAlgorithm,
    pub signature: Vec<u8>,
    pub extensions: Extensions,
}

/// A distinguished name.
#[derive(Debug, Default)]
pub(crate) struct Name {
    /// The complete encoding. Names are compared byte by byte.
    pub raw: Vec<u8>,
    /// The last common name, or an empty string.
    pub common_name: String,
    /// The first organization attribute in the name.
    pub organization: Option<String>,
}

/// The algorithm with which a certificate was signed.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SignatureAlgorithm {
    Supported(Scheme),
    /// Based on MD5 or SHA-1. Holds Go's name for the algorithm.
    Insecure(&'static str),
    Unknown,
}

impl Certificate {
    /// Parses one DER certificate.
    ///
    /// # Errors
    /// Returns a message that names the malformed field.
    pub fn parse(raw: &[u8]) -> Result<Certificate, String> {
        // A certificate consists of the signed fields (`tbs`), the algorithm and the signature.
        let mut input = Reader(raw);
        let mut outer = input.sequence().ok_or_else(|| malformed("certificate"))?;
        if !input.is_empty() {
            return Err("x509: trailing data".into());
        }

        let signed = outer.element().ok_or_else(|| malformed("tbs certificate"))?;
        let mut tbs = Reader(signed).sequence().ok_or_else(|| malformed("tbs certificate"))?;

        // Read the signed fields in order.
        let version = read_version(&mut tbs).ok_or_else(|| malformed("version"))?;
        let serial = tbs.integer(INTEGER).ok_or_else(|| malformed("serial number"))?;
        if der::is_negative(serial) {
            return Err("x509: negative serial number".into());
        }

        let identifier =
            tbs.sequence().ok_or_else(|| malformed("signature algorithm identifier"))?;
        if outer.sequence().is_none_or(|repeated| repeated.0 != identifier.0) {
            return Err("x509: inner and outer signature algorithm identifiers don't match".into());
        }
        let algorithm = signature_algorithm(identifier)
            .ok_or_else(|| malformed("signature algorithm identifier"))?;

        let issuer = Name::read(&mut tbs).ok_or_else(|| malformed("issuer"))?;
        let validity = tbs.sequence().and_then(|mut times| Some((times.time()?, times.time()?)));
        let (not_before, not_after) = validity.ok_or_else(|| malformed("validity"))?;
        let subject = Name::read(&mut tbs).ok_or_else(|| malformed("subject"))?;

        let raw_key = tbs.element().ok_or_else(|| malformed("spki"))?;
        let key = PublicKey::parse_spki(raw_key)?;
        let extensions = read_extensions(&mut tbs, version)?;

        Ok(Certificate {
            raw: raw.to_vec(),
            signed: signed.to_vec(),
            version,
            serial: der::magnitude(serial).to_vec(),
            issuer,
            subject,
            not_before,
            not_after,
            raw_key: raw_key.to_vec(),
            key,
            algorithm,
            signature: outer.aligned_bits().ok_or_else(|| malformed("signature"))?,
            extensions,
        })
    }

    pub fn names(&self) -> CertNames {
        let alt_names = self.extensions.alt_names.iter();
        let uris = alt_names.clone().flat_map(|names| &names.uris);

        CertNames {
            uris: uris.map(|uri| uri.text.clone()).collect(),
            common_name: self.subject.common_name.clone(),
            dns: alt_names.clone().flat_map(|names| names.dns.clone()).collect(),
            ips: alt_names.flat_map(|names| names.ips.clone()).collect(),
        }
    }

    pub fn summary(&self) -> CertSummary {
        CertSummary {
            names: self.names(),
            issuer: self.issuer.common_name.clone(),
            issuer_key_id: self.extensions.authority_key_id.clone(),
            not_before: system_time(self.not_before),
            not_after: system_time(self.not_after),
        }
    }
}

fn malformed(field: &str) -> String {
    format!("x509: malformed {field}")
}

/// Reads the X.509 version: 1, 2 or 3.
fn read_version(tbs: &mut Reader<'_>) -> Option<i64> {
    // The field holds the version minus one, and is omitted for version 1.
    let Some(mut field) = tbs.optional(constructed(0))? else { return Some(1) };
    match field.int64(INTEGER)? {
        encoded @ 0..3 => Some(encoded + 1),
        _ => None,
    }
}

/// Skips the unique IDs that versions 2 and 3 may have, and reads the extensions of version 3.
fn read_extensions(tbs: &mut Reader<'_>, version: i64) -> Result<Extensions, String> {
    if version > 1 {
        let _issuer_id = tbs.optional(primitive(1)).ok_or_else(|| malformed("unique ID"))?;
        let _subject_id = tbs.optional(primitive(2)).ok_or_else(|| malformed("unique ID"))?;
    }
    if version < 3 {
        return Ok(Extensions::default());
    }

    let field = tbs.optional(constructed(3)).ok_or_else(|| malformed("extensions"))?;
    let Some(mut field) = field else { return Ok(Extensions::default()) };
    let list = field.sequence().ok_or_else(|| malformed("extensions"))?;
    Extensions::parse(list)
}

fn system_time(seconds: i64) -> SystemTime {
    let distance = Duration::from_secs(seconds.unsigned_abs());
    if seconds < 0 { SystemTime::UNIX_EPOCH - distance } else { SystemTime::UNIX_EPOCH + distance }
}

// The tags of the string types. Go ignores an attribute of any other type.
const UTF8: u8 = 12;
const NUMERIC: u8 = 18;
const PRINTABLE: u8 = 19;
const T61: u8 = 20;
const IA5: u8 = 22;
const BMP: u8 = 30;

impl Name {
    fn read(input: &mut Reader<'_>) -> Option<Name> {
        let raw = input.element()?;
        let mut name = Name { raw: raw.to_vec(), ..Name::default() };

        let mut sets = Reader(raw).sequence()?;
        while !sets.is_empty() {
            let mut set = sets.expect(SET)?;
            while !set.is_empty() {
                let mut attribute = set.sequence()?;
                let oid = attribute.oid()?;
                let (tag, value) = attribute.any()?;
                if ![UTF8, NUMERIC, PRINTABLE, T61, IA5, BMP].contains(&tag) {
                    continue;
                }
                let value = decode_string(tag, value)?;

                match oid {
                    COMMON_NAME => name.common_name = value,
                    ORGANIZATION if name.organization.is_none() => name.organization = Some(value),
                    _ => {}
                }
            }
        }
        Some(name)
    }
}

/// Decodes an attribute value according to its string type. The common name becomes an etcd user
/// name, so the same bytes must not mean one name to the CA and another here.
fn decode_string(tag: u8, bytes: &[u8]) -> Option<String> {
    let latin1 = |is_allowed: fn(&u8) -> bool| {
        if !bytes.iter().all(is_allowed) {
            return None;
        }
        Some(bytes.iter().copied().map(char::from).collect())
    };

    match tag {
        UTF8 => String::from_utf8(bytes.to_vec()).ok(),
        NUMERIC => latin1(|byte| byte.is_ascii_digit() || *byte == b' '),
        // `*` and `&` are not printable characters in ASN.1, but CAs have issued them and Go
        // accepts them.
        PRINTABLE => {
            latin1(|byte| byte.is_ascii_alphanumeric() || b" '()+,-./:=?*&".contains(byte))
        }
        T61 => latin1(|_| true),
        IA5 => latin1(u8::is_ascii),
        BMP => {
            let unterminated = bytes.strip_suffix(&[0, 0]).unwrap_or(bytes);
            let (units, []) = unterminated.as_chunks::<2>() else { return None };

            let character = |unit: &[u8; 2]| match u16::from_be_bytes(*unit) {
                0xfdd0..=0xfdef | 0xfffe.. => None,
                unit => char::from_u32(unit.into()),
            };
            units.iter().map(character).collect()
        }
        _ => None,
    }
}

/// Classifies the contents of an `AlgorithmIdentifier`. Returns `None` if they are malformed.
fn signature_algorithm(identifier: Reader<'_>) -> Option<SignatureAlgorithm> {
    use SignatureAlgorithm::{Insecure, Supported, Unknown};
    let (oid, parameters) = keys::algorithm_identifier(identifier)?;
    Some(match (oid.strip_prefix(keys::PKCS1_ARC), oid.strip_prefix(keys::X962_ARC)) {
        (Some([4]), _) => Insecure("MD5-RSA"),
        (Some([5]), _) => Insecure("SHA1-RSA"),
        (Some([10]), _) => {
            pss_hash(parameters).map_or(Unknown, |hash| Supported(Scheme::RsaPss(hash)))
        }
        (Some([11]), _) => Supported(Scheme::RsaPkcs1(Hash::Sha256)),
        (Some([12]), _) => Supported(Scheme::RsaPkcs1(Hash::Sha384)),
        (Some([13]), _) => Supported(Scheme::RsaPkcs1(Hash::Sha512)),
        (_, Some([4, 1])) => Insecure("ECDSA-SHA1"),
        (_, Some([4, 3, 2])) => Supported(Scheme::Ecdsa(Hash::Sha256)),
        (_, Some([4, 3, 3])) => Supported(Scheme::Ecdsa(Hash::Sha384)),
        (_, Some([4, 3, 4])) => Supported(Scheme::Ecdsa(Hash::Sha512)),
        _ if oid == keys::ED25519 && parameters.is_empty() => Supported(Scheme::Ed25519),
        _ => Unknown,
    })
}

/// Returns the hash of `RSASSA-PSS-params` (RFC 4055) if the mask uses the same hash and the salt
/// is as long as it.
fn pss_hash(parameters: &[u8]) -> Option<Hash> {
    /// The last arc of the OID of the mask generation function MGF1.
    const MGF1: u8 = 8;
    /// The only trailer field that RFC 4055 allows, and the default.
    const TRAILER: i64 = 1;

    let mut fields = Reader(parameters).sequence()?;
    let hash = sha2_hash(fields.expect(constructed(0))?)?;
    let mask_field = fields.expect(constructed(1))?.sequence()?;
    let (mask, mask_hash) = keys::algorithm_identifier(mask_field)?;
    let salt_length = fields.expect(constructed(2))?.int64(INTEGER)?;
    let trailer = match fields.optional(constructed(3))? {
        Some(mut field) => field.int64(INTEGER)?,
        None => TRAILER,
    };

    let is_mgf1 = mask.strip_prefix(keys::PKCS1_ARC) == Some(&[MGF1]);
    let mask_matches = is_mgf1 && sha2_hash(Reader(mask_hash)) == Some(hash);
    let salt_matches = usize::try_from(salt_length) == Ok(hash.size());
    (mask_matches && salt_matches && trailer == TRAILER).then_some(hash)
}

/// Reads the `AlgorithmIdentifier` of SHA-256, SHA-384 or SHA-512.
fn sha2_hash(mut field: Reader<'_>) -> Option<Hash> {
    /// The OID arc of the SHA-2 hash functions, 2.16.840.1.101.3.4.2.
    const SHA2_ARC: &[u8] = &[0x60, 0x86, 0x48, 1, 0x65, 3, 4, 2];

    let (oid, parameters) = keys::algorithm_identifier(field.sequence()?)?;
    match (oid.strip_prefix(SHA2_ARC)?, parameters) {
        ([1], [] | NULL) => Some(Hash::Sha256),
        ([2], [] | NULL) => Some(Hash::Sha384),
        ([3], [] | NULL) => Some(Hash::Sha512),
        _ => None,
    }
}
