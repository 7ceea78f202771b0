//! Creating and verifying the signatures in a TLS handshake.

use super::{Hash, KeyType, PublicKey, RsaPrivateKey, Scheme};
use rustls::crypto::aws_lc_rs::sign::{any_ecdsa_type, any_eddsa_type};
use rustls::pki_types::{PrivateKeyDer, SubjectPublicKeyInfoDer};
use rustls::sign::{Signer, SigningKey};
use rustls::{Error, SignatureAlgorithm, SignatureScheme};
use std::sync::Arc;

/// The signature schemes that Go's `crypto/tls` enables by default, in its order of preference.
pub(crate) const SCHEMES: [(SignatureScheme, Scheme); 10] = [
    (SignatureScheme::RSA_PSS_SHA256, Scheme::RsaPss(Hash::Sha256)),
    (SignatureScheme::ECDSA_NISTP256_SHA256, Scheme::Ecdsa(Hash::Sha256)),
    (SignatureScheme::ED25519, Scheme::Ed25519),
    (SignatureScheme::RSA_PSS_SHA384, Scheme::RsaPss(Hash::Sha384)),
    (SignatureScheme::RSA_PSS_SHA512, Scheme::RsaPss(Hash::Sha512)),
    (SignatureScheme::RSA_PKCS1_SHA256, Scheme::RsaPkcs1(Hash::Sha256)),
    (SignatureScheme::RSA_PKCS1_SHA384, Scheme::RsaPkcs1(Hash::Sha384)),
    (SignatureScheme::RSA_PKCS1_SHA512, Scheme::RsaPkcs1(Hash::Sha512)),
    (SignatureScheme::ECDSA_NISTP384_SHA384, Scheme::Ecdsa(Hash::Sha384)),
    (SignatureScheme::ECDSA_NISTP521_SHA512, Scheme::Ecdsa(Hash::Sha512)),
];

impl PublicKey {
    /// Returns whether the key may sign a handshake with `scheme`. TLS 1.3 forbids PKCS #1
    /// signatures and ties each ECDSA hash to one curve (RFC 8446, section 4.2.3).
    pub(crate) fn supports(&self, scheme: Scheme, is_tls13: bool) -> bool {
        match (self.kind, scheme) {
            (KeyType::Rsa(bits), Scheme::RsaPss(hash)) => bits.div_ceil(8) >= 2 * hash.size() + 2,
            (KeyType::Ecdsa(256), Scheme::Ecdsa(Hash::Sha256))
            | (KeyType::Ecdsa(384), Scheme::Ecdsa(Hash::Sha384))
            | (KeyType::Ecdsa(521), Scheme::Ecdsa(Hash::Sha512))
            | (KeyType::Ed25519, Scheme::Ed25519) => true,
            (KeyType::Rsa(_), Scheme::RsaPkcs1(_)) | (KeyType::Ecdsa(_), Scheme::Ecdsa(_)) => {
                !is_tls13
            }
            _ => false,
        }
    }
}

/// Loads a DER private key in PKCS #1, PKCS #8 or SEC 1 form. As in Go, the PEM label does not
/// select the form.
///
/// # Errors
/// The key is malformed or of an unsupported type.
pub(crate) fn signing_key(der: &[u8]) -> Result<Arc<dyn SigningKey>, String> {
    if let Some(key) = RsaPrivateKey::parse(der)? {
        return Ok(Arc::new(RsaSigningKey(Arc::new(key))));
    }

    any_ecdsa_type(&PrivateKeyDer::Pkcs8(der.into()))
        .or_else(|_| any_ecdsa_type(&PrivateKeyDer::Sec1(der.into())))
        .or_else(|_| any_eddsa_type(&der.into()))
        .map_err(|_| {
            "expected an unencrypted RSA, ECDSA (P-256, P-384, P-521) or Ed25519 key".into()
        })
}

#[derive(Debug)]
struct RsaSigningKey(Arc<RsaPrivateKey>);

impl SigningKey for RsaSigningKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        // rustls has already removed the schemes that the negotiated version forbids.
        let (id, scheme) = SCHEMES
            .into_iter()
            .find(|(id, scheme)| offered.contains(id) && self.0.public.supports(*scheme, false))?;
        Some(Box::new(RsaSigner { key: self.0.clone(), id, scheme }))
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        Some(self.0.public.spki().into())
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::RSA
    }
}

#[derive(Debug)]
struct RsaSigner {
    key: Arc<RsaPrivateKey>,
    id: SignatureScheme,
    scheme: Scheme,
}

impl Signer for RsaSigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        self.key
            .sign(self.scheme, message)
            .ok_or_else(|| Error::General("RSA signing failed".into()))
    }

    fn scheme(&self) -> SignatureScheme {
        self.id
    }
}
