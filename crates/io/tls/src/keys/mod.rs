//! Public keys and RSA private keys in the forms and sizes that Go accepts. Used for TLS and for
//! JWTs.

mod evp;
mod handshake;

pub(crate) use handshake::{SCHEMES, signing_key};

use crate::x509::Certificate;
use crate::x509::der::{
    self, BIT_STRING, INTEGER, NULL, OCTET_STRING, OID, Reader, SEQUENCE, encode,
};

/// The PKCS #1 OID arc, 1.2.840.113549.1.1.
pub(crate) const PKCS1_ARC: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1];
/// The ANSI X9.62 OID arc, 1.2.840.10045.
pub(crate) const X962_ARC: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d];
/// The OID of Ed25519, 1.3.101.112.
pub(crate) const ED25519: &[u8] = &[0x2b, 0x65, 0x70];
/// The OID of RSA public keys, 1.2.840.113549.1.1.1.
const RSA: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 1];
/// The OID of elliptic curve public keys, 1.2.840.10045.2.1.
const ECDSA: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 2, 1];
/// The OID of the curve P-224, 1.3.132.0.33.
const P224: &[u8] = &[0x2b, 0x81, 4, 0, 33];
/// The OID of the curve P-256, 1.2.840.10045.3.1.7.
const P256: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 7];
/// The OID of the curve P-384, 1.3.132.0.34.
const P384: &[u8] = &[0x2b, 0x81, 4, 0, 34];
/// The OID of the curve P-521, 1.3.132.0.35.
const P521: &[u8] = &[0x2b, 0x81, 4, 0, 35];

/// The first byte of an uncompressed elliptic curve point.
const UNCOMPRESSED_POINT: u8 = 4;

/// Minimum RSA key size in bits, as enforced by Go's `crypto/rsa`.
const RSA_BITS_MIN: usize = 1024;

/// The hash function of a signature.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hash {
    Sha256,
    Sha384,
    Sha512,
}

impl Hash {
    /// Returns the output size in bytes.
    pub(crate) fn size(self) -> usize {
        match self {
            Hash::Sha256 => 32,
            Hash::Sha384 => 48,
            Hash::Sha512 => 64,
        }
    }
}

/// A signature scheme.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheme {
    RsaPkcs1(Hash),
    /// RSA-PSS with a salt as long as the hash.
    RsaPss(Hash),
    /// RSA-PSS with a salt of any length.
    RsaPssAnySalt(Hash),
    /// ECDSA with a DER signature.
    Ecdsa(Hash),
    Ed25519,
}

/// The type of a key and its size in bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyType {
    Rsa(usize),
    Ecdsa(usize),
    Ed25519,
}

/// An RSA, ECDSA or Ed25519 public key.
#[derive(Debug)]
pub struct PublicKey {
    pub(crate) kind: KeyType,
    spki: Vec<u8>,
    /// `None` for an RSA key that Go parses but cannot use, such as one with an even exponent.
    key: Option<evp::Key>,
}

impl PublicKey {
    /// Parses a DER `SubjectPublicKeyInfo`, certificate or PKCS #1 `RSAPublicKey`.
    ///
    /// # Errors
    /// The input is none of these, or holds a key of another type.
    pub fn parse(der: &[u8]) -> Result<PublicKey, String> {
        let parsed = PublicKey::parse_spki(der)
            .or_else(|_| Certificate::parse(der).map(|certificate| certificate.key));

        let key = match parsed {
            Ok(key) => key,
            Err(e) => {
                let pkcs1_key = Reader(der).sequence().and_then(PublicKey::rsa);
                return pkcs1_key
                    .ok_or_else(|| format!("expected a public key or a certificate: {e}"));
            }
        };
        key.ok_or_else(|| "x509: unknown public key algorithm".into())
    }

    /// Parses a DER `SubjectPublicKeyInfo`. Returns `None` for other algorithms than RSA, ECDSA and
    /// Ed25519.
    pub(crate) fn parse_spki(spki: &[u8]) -> Result<Option<PublicKey>, String> {
        let fields = Reader(spki).sequence().and_then(|mut fields| {
            let identifier = algorithm_identifier(fields.sequence()?)?;
            let bits = fields.aligned_bits()?;
            Some((identifier, bits))
        });
        let ((algorithm, parameters), bits) = fields.ok_or("x509: malformed spki")?;

        let kind = match (algorithm, parameters) {
            (RSA, NULL) => {
                let key = Reader(&bits).sequence().and_then(PublicKey::rsa);
                return Ok(Some(key.ok_or("x509: invalid RSA public key")?));
            }
            (RSA, _) => return Err("x509: RSA key missing NULL parameters".into()),
            (ECDSA, _) if bits.first() != Some(&UNCOMPRESSED_POINT) => {
                return Err("x509: ECDSA key is not an uncompressed point".into());
            }
            (ECDSA, _) => KeyType::Ecdsa(match Reader(parameters).oid() {
                Some(P224) => 224,
                Some(P256) => 256,
                Some(P384) => 384,
                Some(P521) => 521,
                _ => return Err("x509: unsupported elliptic curve".into()),
            }),
            (ED25519, []) => KeyType::Ed25519,
            (ED25519, _) => return Err("x509: Ed25519 key encoded with illegal parameters".into()),
            _ => return Ok(None),
        };

        let spki = encode_spki(algorithm, parameters, &bits);
        let key = evp::Key::public(&spki).ok_or("x509: invalid public key")?;
        Ok(Some(PublicKey { kind, spki, key: Some(key) }))
    }

    /// Reads the modulus and the public exponent of an RSA key.
    fn rsa(mut fields: Reader<'_>) -> Option<PublicKey> {
        let modulus = fields.positive()?;
        let exponent = fields.positive().filter(|exponent| exponent.len() <= 8)?;

        let magnitude = der::magnitude(modulus);
        let bits = magnitude.len() * 8 - magnitude.first()?.leading_zeros() as usize;

        let pkcs1 =
            encode(SEQUENCE, &[&encode(INTEGER, &[modulus]), &encode(INTEGER, &[exponent])]);
        let spki = encode_spki(RSA, NULL, &pkcs1);

        // Go limits the exponent to 31 bits.
        let key = if exponent.len() <= 4 { evp::Key::public(&spki) } else { None };
        Some(PublicKey { kind: KeyType::Rsa(bits), spki, key })
    }

    /// Returns the key as a canonical DER `SubjectPublicKeyInfo`.
    pub fn spki(&self) -> &[u8] {
        &self.spki
    }

    /// Checks that the key can be used with `scheme`.
    ///
    /// # Errors
    /// The key has another type, or is an RSA key of fewer than 1024 bits.
    pub fn check_scheme(&self, scheme: Scheme) -> Result<(), String> {
        let expected = match scheme {
            Scheme::RsaPkcs1(_) | Scheme::RsaPss(_) | Scheme::RsaPssAnySalt(_) => "RSA",
            Scheme::Ecdsa(_) => "ECDSA",
            Scheme::Ed25519 => "Ed25519",
        };
        let (actual, go_type) = match self.kind {
            KeyType::Rsa(_) => ("RSA", "*rsa.PublicKey"),
            KeyType::Ecdsa(_) => ("ECDSA", "*ecdsa.PublicKey"),
            KeyType::Ed25519 => ("Ed25519", "ed25519.PublicKey"),
        };

        match self.kind {
            _ if actual != expected => Err(format!(
                "x509: signature algorithm specifies an {expected} public key, but have public key of type {go_type}"
            )),
            KeyType::Rsa(bits @ ..RSA_BITS_MIN) => Err(format!(
                "crypto/rsa: {bits}-bit keys are insecure (see https://go.dev/pkg/crypto/rsa#hdr-Minimum_key_size)"
            )),
            _ => Ok(()),
        }
    }

    /// Verifies a signature of `message`.
    ///
    /// # Errors
    /// Returns Go's message if the key does not fit `scheme` or the signature is invalid.
    pub fn verify(&self, scheme: Scheme, message: &[u8], signature: &[u8]) -> Result<(), String> {
        self.check_scheme(scheme)?;
        if self.key.as_ref().is_some_and(|key| key.verify(scheme, message, signature)) {
            return Ok(());
        }

        let error = match self.kind {
            KeyType::Rsa(_) => "crypto/rsa: verification error",
            KeyType::Ecdsa(_) => "x509: ECDSA verification failure",
            KeyType::Ed25519 => "x509: Ed25519 verification failure",
        };
        Err(error.into())
    }
}

/// An RSA private key of at least 1024 bits.
#[derive(Debug)]
pub struct RsaPrivateKey {
    key: evp::Key,
    public: PublicKey,
}

impl RsaPrivateKey {
    /// Parses a DER key in PKCS #1 or PKCS #8 form. Returns `None` if the input is not an RSA key.
    ///
    /// # Errors
    /// The key is too small, has more than two primes, or is inconsistent.
    pub fn parse(der: &[u8]) -> Result<Option<RsaPrivateKey>, String> {
        let mut input = Reader(unwrap_rsa_pkcs8(der).unwrap_or(der));
        let Some(pkcs1) = input.element() else { return Ok(None) };

        let Some(mut fields) = Reader(pkcs1).sequence() else { return Ok(None) };
        let Some(version) = fields.int64(INTEGER) else { return Ok(None) };
        let Some(public) = PublicKey::rsa(fields) else { return Ok(None) };

        public.check_scheme(Scheme::RsaPkcs1(Hash::Sha256))?;
        if version != 0 {
            return Err("RSA keys with more than two primes are not supported; generate a \
                        two-prime key"
                .into());
        }

        // Wrap the key in PKCS #8, the form that `evp::Key` imports.
        let pkcs8_version = encode(INTEGER, &[&[0]]);
        let algorithm = encode(SEQUENCE, &[&encode(OID, &[RSA]), NULL]);
        let private_key = encode(OCTET_STRING, &[pkcs1]);
        let pkcs8 = encode(SEQUENCE, &[&pkcs8_version, &algorithm, &private_key]);

        let key = evp::Key::private(&pkcs8)
            .ok_or("the RSA key is inconsistent or larger than 16384 bits")?;
        Ok(Some(RsaPrivateKey { key, public }))
    }

    pub fn public_key(&self) -> &PublicKey {
        &self.public
    }

    /// Signs `message`. Returns `None` if `scheme` is not an RSA scheme or the key is too small for
    /// it.
    pub fn sign(&self, scheme: Scheme, message: &[u8]) -> Option<Vec<u8>> {
        self.public.check_scheme(scheme).ok()?;
        self.key.sign(scheme, message)
    }
}

/// Returns the PKCS #1 key inside a PKCS #8 `PrivateKeyInfo`.
fn unwrap_rsa_pkcs8(der: &[u8]) -> Option<&[u8]> {
    let mut fields = Reader(der).sequence()?;
    let _version = fields.integer(INTEGER)?;
    let algorithm = fields.sequence()?.oid()?;
    let Reader(key) = fields.expect(OCTET_STRING)?;

    if algorithm == RSA { Some(key) } else { None }
}

/// Splits the contents of an `AlgorithmIdentifier` into the OID and the encoded parameters, which
/// may be empty.
pub(crate) fn algorithm_identifier(mut fields: Reader<'_>) -> Option<(&[u8], &[u8])> {
    let oid = fields.oid()?;
    let parameters = if fields.is_empty() { &[] } else { fields.element()? };
    Some((oid, parameters))
}

fn encode_spki(algorithm: &[u8], parameters: &[u8], key: &[u8]) -> Vec<u8> {
    let identifier = encode(SEQUENCE, &[&encode(OID, &[algorithm]), parameters]);
    encode(SEQUENCE, &[&identifier, &encode(BIT_STRING, &[&[0], key])])
}
