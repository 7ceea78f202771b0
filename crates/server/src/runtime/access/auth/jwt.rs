//! JSON Web Tokens (RFC 7519), compatible with Go etcd and golang-jwt. The claims are `username`,
//! `revision` and `exp`. Only the configured signing method is accepted, and there is no leeway for
//! clock skew.

use aws_lc_rs::hmac;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{self, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _, ParsedPublicKey};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use member::access::User;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use tls::keys::{Hash, PublicKey, RsaPrivateKey, Scheme};
use tracing::warn;

/// Default JWT lifetime in nanoseconds (etcd `DefaultTTL`).
const TTL_DEFAULT_NS: i64 = 300_000_000_000;
const INVALID_OPTIONS: &str = "auth: invalid auth options";
const MISSING_KEY: &str = "auth: missing key data";
const KEY_MISMATCH: &str = "auth: public and private keys don't match";
/// The usual labels of the PEM blocks that `priv-key` and `pub-key` may begin with.
const PRIVATE_LABELS: [&str; 3] = ["PRIVATE KEY", "RSA PRIVATE KEY", "EC PRIVATE KEY"];
const PUBLIC_LABELS: [&str; 3] = ["PUBLIC KEY", "RSA PUBLIC KEY", "CERTIFICATE"];

/// A JWT signing method.
struct Method {
    name: &'static str,
    kind: Kind,
}

#[derive(Clone, Copy)]
enum Kind {
    Hmac(hmac::Algorithm),
    Rsa(Scheme),
    Ec(&'static signature::EcdsaSigningAlgorithm, &'static signature::EcdsaVerificationAlgorithm),
    Ed,
}

const METHODS: &[Method] = &[
    Method { name: "RS256", kind: Kind::Rsa(Scheme::RsaPkcs1(Hash::Sha256)) },
    Method { name: "RS384", kind: Kind::Rsa(Scheme::RsaPkcs1(Hash::Sha384)) },
    Method { name: "RS512", kind: Kind::Rsa(Scheme::RsaPkcs1(Hash::Sha512)) },
    Method { name: "PS256", kind: Kind::Rsa(Scheme::RsaPss(Hash::Sha256)) },
    Method { name: "PS384", kind: Kind::Rsa(Scheme::RsaPss(Hash::Sha384)) },
    Method { name: "PS512", kind: Kind::Rsa(Scheme::RsaPss(Hash::Sha512)) },
    Method {
        name: "ES256",
        kind: Kind::Ec(
            &signature::ECDSA_P256_SHA256_FIXED_SIGNING,
            &signature::ECDSA_P256_SHA256_FIXED,
        ),
    },
    Method {
        name: "ES384",
        kind: Kind::Ec(
            &signature::ECDSA_P384_SHA384_FIXED_SIGNING,
            &signature::ECDSA_P384_SHA384_FIXED,
        ),
    },
    Method {
        name: "ES512",
        kind: Kind::Ec(
            &signature::ECDSA_P521_SHA512_FIXED_SIGNING,
            &signature::ECDSA_P521_SHA512_FIXED,
        ),
    },
    Method { name: "EdDSA", kind: Kind::Ed },
    Method { name: "HS256", kind: Kind::Hmac(hmac::HMAC_SHA256) },
    Method { name: "HS384", kind: Kind::Hmac(hmac::HMAC_SHA384) },
    Method { name: "HS512", kind: Kind::Hmac(hmac::HMAC_SHA512) },
];

/// A key that signs JWTs.
enum Signer {
    Hmac(Arc<hmac::Key>),
    Rsa(RsaPrivateKey, Scheme),
    Ec(EcdsaKeyPair),
    Ed(Ed25519KeyPair),
}

/// A key that verifies JWT signatures.
enum Verifier {
    Hmac(Arc<hmac::Key>),
    Rsa(PublicKey, Scheme),
    /// ECDSA or Ed25519.
    Curve(ParsedPublicKey),
}

/// Signs and verifies JWTs.
pub struct Jwt {
    method: &'static str,
    ttl_s: i64,
    /// The signing key, or `None` if only a public key is configured.
    signer: Option<Signer>,
    verifier: Verifier,
}

impl Jwt {
    /// Loads the keys named by the options of `--auth-token=jwt,…`.
    ///
    /// # Errors
    /// An option or key is invalid.
    pub fn new(options: &BTreeMap<&str, &str>) -> Result<Jwt, String> {
        let unknown: Vec<_> = options
            .keys()
            .filter(|key| !["sign-method", "pub-key", "priv-key", "ttl"].contains(key))
            .collect();
        if !unknown.is_empty() {
            warn!(keys = ?unknown, "unknown JWT options");
        }

        let invalid = |reason: &str| {
            warn!(error = reason, "problem loading JWT options");
            INVALID_OPTIONS.to_owned()
        };
        let option = |name: &str| options.get(name).copied().filter(|value| !value.is_empty());

        let ttl_ns = option("ttl")
            .map_or(Ok(TTL_DEFAULT_NS), cli::units::parse_duration)
            .map_err(|e| invalid(&e))?;

        let read = |path: &str| tls::read_file(path).map_err(|e| invalid(&e));
        let public = option("pub-key").map(read).transpose()?.filter(|key| !key.is_empty());
        let private = option("priv-key").map(read).transpose()?.filter(|key| !key.is_empty());

        let method = option("sign-method")
            .and_then(|name| METHODS.iter().find(|method| method.name == name))
            .ok_or_else(|| invalid("auth: invalid auth signature method"))?;

        let ttl_s = ttl_ns / 1_000_000_000;
        Jwt::with_keys(method, ttl_s, private.as_deref(), public.as_deref())
    }

    fn with_keys(
        method: &Method,
        ttl_s: i64,
        private: Option<&[u8]>,
        public: Option<&[u8]>,
    ) -> Result<Jwt, String> {
        let signer = private.map(|key| signer(method.kind, key)).transpose()?;
        let verifier = match (&signer, public) {
            (None, None) => return Err(MISSING_KEY.into()),
            (Some(signer @ Signer::Hmac(_)), _) | (Some(signer), None) => {
                signer.verifier(method.kind)?
            }
            (_, Some(public)) => public_key(method.kind, public)?,
        };

        let jwt = Jwt { method: method.name, ttl_s, signer, verifier };
        jwt.check_pair()?;
        Ok(jwt)
    }

    /// Checks that the public and private keys match by signing and verifying a test message.
    fn check_pair(&self) -> Result<(), String> {
        let Some(signer) = &self.signer else { return Ok(()) };

        let probe = b"oxetcd";
        let signature = signer.sign(probe)?;
        if self.verifier.verifies(probe, &signature) { Ok(()) } else { Err(KEY_MISMATCH.into()) }
    }

    /// Returns a JWT for `user` at auth revision `revision`.
    ///
    /// # Errors
    /// There is no private key, or signing failed.
    pub fn sign(&self, user: &str, revision: u64, now_s: i64) -> Result<String, api::Error> {
        let exp = now_s.saturating_add(self.ttl_s);
        let claims = json!({"exp": exp, "revision": revision, "username": user});
        self.sign_claims(&claims.to_string())
    }

    /// Returns a JWT with the given JSON claims.
    ///
    /// # Errors
    /// See [`Jwt::sign`].
    pub fn sign_claims(&self, claims: &str) -> Result<String, api::Error> {
        let verify_only =
            || api::Error::Other("auth: token signing attempted with verify-only key".into());
        let signer = self.signer.as_ref().ok_or_else(verify_only)?;

        let header = json!({"alg": self.method, "typ": "JWT"}).to_string();
        let signed = format!("{}.{}", BASE64.encode(header), BASE64.encode(claims));
        let signature = signer.sign(signed.as_bytes()).map_err(|e| api::Error::Other(e.into()))?;
        Ok(format!("{signed}.{}", BASE64.encode(signature)))
    }

    /// Verifies a JWT and returns its user, or `None` if it is invalid or expired.
    pub fn user(&self, token: &str, now_s: i64) -> Option<User> {
        let (signed, signature) = token.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;

        let header = decode_object(header)?;
        if header.get("alg")?.as_str()? != self.method {
            return None;
        }

        let signature = BASE64.decode(signature).ok()?;
        if !self.verifier.verifies(signed.as_bytes(), &signature) {
            return None;
        }

        let claims = decode_object(claims)?;
        check_time_claims(&claims, now_s)?;

        let name = claims.get("username")?.as_str()?.to_owned();
        // Go decodes JSON numbers as floats. The cast saturates values that are out of range.
        let revision = claims.get("revision")?.as_f64()? as u64;
        Some(User { name, revision: Some(revision), login_revision: Some(revision) })
    }
}

/// Returns a JWT signer with a fixed, public HMAC key, for fuzzing.
#[doc(hidden)]
pub fn with_known_key() -> Jwt {
    let method =
        METHODS.iter().find(|method| method.name == "HS256").expect("HS256 is a supported method");
    Jwt::with_keys(method, 300, Some(b"known"), None).expect("HMAC accepts any key")
}

fn decode_object(text: &str) -> Option<serde_json::Map<String, Value>> {
    let json = BASE64.decode(text).ok()?;
    serde_json::from_slice(&json).ok()
}

/// Checks the optional `exp` and `nbf` claims at one-second resolution. Returns `None` if the token
/// is not valid at `now_s`.
fn check_time_claims(claims: &serde_json::Map<String, Value>, now_s: i64) -> Option<()> {
    let number = |name: &str| match claims.get(name) {
        None => Some(None),
        Some(value) => value.as_f64().map(|seconds| Some(seconds.floor())),
    };

    let now = now_s as f64;
    let is_expired = number("exp")?.is_some_and(|exp| now >= exp);
    let is_early = number("nbf")?.is_some_and(|nbf| now < nbf);
    if is_expired || is_early { None } else { Some(()) }
}

/// Returns the contents of the first PEM block. Like golang-jwt, callers ignore its label and try
/// each form of key.
fn pem(text: &[u8]) -> Result<Vec<u8>, String> {
    let block = tls::pem::blocks(text).next();
    block
        .map(|block| block.der)
        .ok_or_else(|| "invalid key: Key must be a PEM encoded PKCS1 or PKCS8 key".into())
}

/// Loads `priv-key`: an HMAC secret, or a PEM key in PKCS #1, PKCS #8 or SEC 1 form.
fn signer(kind: Kind, key: &[u8]) -> Result<Signer, String> {
    let signer = match kind {
        Kind::Hmac(algorithm) => Ok(Signer::Hmac(Arc::new(hmac::Key::new(algorithm, key)))),
        Kind::Rsa(scheme) => RsaPrivateKey::parse(&pem(key)?).and_then(|key| {
            let key = key.ok_or("key is not a valid RSA private key")?;
            Ok(Signer::Rsa(key, scheme))
        }),
        Kind::Ec(algorithm, _) => EcdsaKeyPair::from_private_key_der(algorithm, &pem(key)?)
            .map(Signer::Ec)
            .map_err(|e| e.to_string()),
        Kind::Ed => Ed25519KeyPair::from_pkcs8_maybe_unchecked(&pem(key)?)
            .map(Signer::Ed)
            .map_err(|e| e.to_string()),
    };

    signer.map_err(|e| {
        let cause = wrong_block(key, &PRIVATE_LABELS, "").unwrap_or(e);
        format!("auth: priv-key cannot be used with this sign-method: {cause}")
    })
}

/// Explains an unusable key file whose first PEM block has none of the `labels`. For example,
/// `openssl ecparam -genkey` writes `EC PARAMETERS` first. `flags` make openssl extract the key.
fn wrong_block(file: &[u8], labels: &[&str], flags: &str) -> Option<String> {
    let block = tls::pem::blocks(file).next().filter(|block| !labels.contains(&&*block.label))?;
    Some(format!(
        "the file begins with a PEM block of type {}, and only the first block is read; extract \
         the key with: openssl pkey {flags}-in FILE -out NEW-FILE",
        block.label
    ))
}

/// Loads `pub-key`: a PEM `SubjectPublicKeyInfo`, certificate or PKCS #1 public key.
fn public_key(kind: Kind, key: &[u8]) -> Result<Verifier, String> {
    match kind {
        // HMAC has no public key.
        Kind::Hmac(_) => Err(MISSING_KEY.into()),
        _ => {
            let key = PublicKey::parse(&pem(key)?).map_err(|e| {
                let cause = wrong_block(key, &PUBLIC_LABELS, "-pubout ");
                unusable_public_key(cause.unwrap_or(e))
            })?;
            parse_verifier(kind, key.spki())
        }
    }
}

/// Makes a verifier from a DER `SubjectPublicKeyInfo` or the raw form of an elliptic curve key.
fn parse_verifier(kind: Kind, key: &[u8]) -> Result<Verifier, String> {
    let curve = |algorithm| {
        ParsedPublicKey::new(algorithm, key).map(Verifier::Curve).map_err(unusable_public_key)
    };

    match kind {
        Kind::Rsa(scheme) => {
            let key = PublicKey::parse(key).map_err(unusable_public_key)?;
            key.check_scheme(scheme).map_err(unusable_public_key)?;

            // golang-jwt signs with a salt as long as the hash, but accepts any length.
            let scheme = match scheme {
                Scheme::RsaPss(hash) => Scheme::RsaPssAnySalt(hash),
                other => other,
            };
            Ok(Verifier::Rsa(key, scheme))
        }
        Kind::Ec(_, algorithm) => curve(algorithm as &dyn signature::VerificationAlgorithm),
        Kind::Ed | Kind::Hmac(_) => curve(&signature::ED25519),
    }
}

fn unusable_public_key(cause: impl std::fmt::Display) -> String {
    format!("auth: pub-key cannot be used with this sign-method: {cause}")
}

impl Signer {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, String> {
        let failed = |_| "auth: failed to sign with priv-key".to_owned();
        Ok(match self {
            Signer::Hmac(key) => hmac::sign(key, message).as_ref().to_vec(),
            Signer::Rsa(key, scheme) => key
                .sign(*scheme, message)
                .ok_or("auth: priv-key is too small for this sign-method")?,
            Signer::Ec(pair) => {
                pair.sign(&SystemRandom::new(), message).map_err(failed)?.as_ref().to_vec()
            }
            Signer::Ed(pair) => pair.sign(message).as_ref().to_vec(),
        })
    }

    /// Returns the verification key that matches this signing key.
    fn verifier(&self, kind: Kind) -> Result<Verifier, String> {
        match self {
            Signer::Hmac(key) => Ok(Verifier::Hmac(key.clone())),
            Signer::Rsa(key, _) => parse_verifier(kind, key.public_key().spki()),
            Signer::Ec(pair) => parse_verifier(kind, pair.public_key().as_ref()),
            Signer::Ed(pair) => parse_verifier(kind, pair.public_key().as_ref()),
        }
    }
}

impl Verifier {
    fn verifies(&self, message: &[u8], signature: &[u8]) -> bool {
        match self {
            Verifier::Hmac(key) => hmac::verify(key, message, signature).is_ok(),
            Verifier::Rsa(key, scheme) => key.verify(*scheme, message, signature).is_ok(),
            Verifier::Curve(key) => key.verify_sig(message, signature).is_ok(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: i64 = 1_800_000_000;

    fn file(name: &str) -> String {
        format!("{}/../../testing/e2e/testdata/jwt/{name}", env!("CARGO_MANIFEST_DIR"))
    }

    fn jwt(method: &str, private: Option<&str>, public: Option<&str>) -> Result<Jwt, String> {
        let private = private.map(file);
        let public = public.map(file);

        let mut options = BTreeMap::from([("sign-method", method), ("ttl", "1m")]);
        options.extend(private.as_deref().map(|path| ("priv-key", path)));
        options.extend(public.as_deref().map(|path| ("pub-key", path)));
        Jwt::new(&options)
    }

    const KEYS: [(&str, &str, Option<&str>); 19] = [
        ("RS256", "rsa.key", Some("rsa.crt")),
        ("RS256", "rsa.key", Some("rsa1.pub")),
        ("RS384", "rsa1024.key", Some("rsa1024.crt")),
        ("PS256", "rsa1024.key", Some("rsa1024.crt")),
        ("ES256", "ec256.key", Some("ec256.crt")),
        ("RS256", "rsa.key", Some("rsa.pub")),
        ("RS256", "rsa8.key", Some("rsa.pub")),
        ("RS384", "rsa.key", Some("rsa.pub")),
        ("RS512", "rsa.key", Some("rsa.pub")),
        ("PS256", "rsa.key", Some("rsa.pub")),
        ("PS384", "rsa.key", Some("rsa.pub")),
        ("PS512", "rsa.key", Some("rsa.pub")),
        ("ES256", "ec256.key", Some("ec256.pub")),
        ("ES384", "ec384.key", Some("ec384.pub")),
        ("ES512", "ec521.key", Some("ec521.pub")),
        ("EdDSA", "ed.key", Some("ed.pub")),
        ("HS256", "hmac.key", None),
        ("HS384", "hmac.key", None),
        ("HS512", "hmac.key", None),
    ];

    #[test]
    fn token_verifies_with_either_key_until_expiry() {
        for (method, private, public) in KEYS {
            let signer = jwt(method, Some(private), None).unwrap();
            let token = signer.sign("al\"ice", 7, NOW).unwrap();
            let user =
                Some(User { name: "al\"ice".into(), revision: Some(7), login_revision: Some(7) });
            let both = jwt(method, Some(private), public).unwrap();

            for reader in [
                Some(&signer),
                Some(&both),
                public.map(|p| jwt(method, None, Some(p)).unwrap()).as_ref(),
            ] {
                let Some(reader) = reader else { continue };
                assert_eq!(reader.user(&token, NOW + 59), user, "{method}");
                assert_eq!(reader.user(&token, NOW + 60), None, "{method}");

                let (signed, signature) = token.rsplit_once('.').unwrap();
                assert_eq!(reader.user(&format!("{signed}.A{signature}"), NOW), None, "{method}");
                assert_eq!(reader.user(&token.replacen('.', "..", 1), NOW), None, "{method}");
            }
        }
    }

    #[test]
    fn token_with_other_algorithm_is_rejected() {
        let small = jwt("RS256", Some("rsa.key"), None).unwrap();
        let large = jwt("RS512", Some("rsa.key"), None).unwrap();
        assert_eq!(large.user(&small.sign("root", 1, NOW).unwrap(), NOW), None);

        let none = format!(
            "{}.{}.",
            BASE64.encode(r#"{"alg":"none"}"#),
            BASE64.encode(r#"{"username":"root","revision":1}"#)
        );
        assert_eq!(small.user(&none, NOW), None);
    }

    /// Missing or mistyped JWT claims used to crash Go etcd (etcd #15676).
    #[test]
    fn missing_or_malformed_claims_are_rejected() {
        let jwt = jwt("HS256", Some("hmac.key"), None).unwrap();
        let forge = |claims: &str| {
            let signed = format!(
                "{}.{}",
                BASE64.encode(r#"{"alg":"HS256","typ":"JWT"}"#),
                BASE64.encode(claims)
            );
            let signature = jwt.signer.as_ref().unwrap().sign(signed.as_bytes()).unwrap();
            format!("{signed}.{}", BASE64.encode(signature))
        };
        let user = |claims: &str| jwt.user(&forge(claims), NOW);
        let root = |revision| {
            Some(User {
                name: "root".into(),
                revision: Some(revision),
                login_revision: Some(revision),
            })
        };

        assert_eq!(
            user(r#"{"username":"root","revision":3}"#),
            root(3),
            "the exp claim is optional"
        );
        assert_eq!(user(r#"{"username":"root","revision":3.9,"nbf":1800000000}"#), root(3));
        assert_eq!(user(r#"{"username":"root","revision":-1}"#), root(0));

        for claims in [
            "{}",
            "[]",
            "x",
            r#"{"username":"root"}"#,
            r#"{"revision":3}"#,
            r#"{"username":7,"revision":3}"#,
            r#"{"username":"root","revision":"3"}"#,
            r#"{"username":"root","revision":3,"exp":"soon"}"#,
            r#"{"username":"root","revision":3,"exp":1800000000}"#,
            r#"{"username":"root","revision":3,"nbf":1800000001}"#,
        ] {
            assert_eq!(user(claims), None, "{claims}");
        }

        for token in ["", ".", "..", "a.b.c", "....", "\u{e9}.\u{e9}.\u{e9}"] {
            assert_eq!(jwt.user(token, NOW), None, "{token}");
        }
    }

    #[test]
    fn invalid_keys_and_options_are_rejected() {
        let error = |method, private, public| jwt(method, private, public).err();
        assert_eq!(
            error("RS256", Some("rsa.key"), Some("ec256.pub")).map(|e| e.len() > 10),
            Some(true)
        );
        assert_eq!(error("ES256", Some("ec384.key"), None).map(|e| e.len() > 10), Some(true));
        assert_eq!(error("ES256", None, None).as_deref(), Some(MISSING_KEY));
        assert_eq!(error("HS256", None, Some("rsa.pub")).as_deref(), Some(MISSING_KEY));
        assert_eq!(error("none", Some("rsa.key"), None).as_deref(), Some(INVALID_OPTIONS));
        assert_eq!(error("RS256", Some("no such file"), None).as_deref(), Some(INVALID_OPTIONS));
        assert_eq!(
            Jwt::new(&BTreeMap::from([("ttl", "x")])).err().as_deref(),
            Some(INVALID_OPTIONS)
        );

        let other = Ed25519KeyPair::generate().unwrap();
        let verifier = parse_verifier(Kind::Ed, other.public_key().as_ref()).unwrap();
        let pair = Jwt { verifier, ..jwt("EdDSA", Some("ed.key"), None).unwrap() };
        assert_eq!(pair.check_pair().err().as_deref(), Some(KEY_MISMATCH));
    }

    #[test]
    fn unusable_rsa_keys_are_refused_with_the_cause() {
        for (method, private, public, cause) in [
            ("RS256", Some("rsa768.key"), None, "768-bit keys are insecure"),
            ("PS512", Some("rsa1024.key"), None, "too small"),
            ("RS256", Some("ec256.key"), None, "not a valid RSA private key"),
            ("RS256", None, Some("ec256.crt"), "*ecdsa.PublicKey"),
            ("RS256", Some("rsa.key"), Some("rsa1024.crt"), KEY_MISMATCH),
            ("RS256", Some("hmac.key"), None, "must be a PEM encoded"),
        ] {
            let error = jwt(method, private, public).err().unwrap();
            assert!(error.contains(cause), "{error}");
        }
    }

    /// Go etcd refuses these files too.
    #[test]
    fn block_before_the_key_is_named_as_the_cause() {
        let with_parameters = "../../../../crates/io/tls/tests/testdata/p521.key";
        for (private, public, label) in [
            (Some(with_parameters), None, "EC PARAMETERS"),
            (None, Some(with_parameters), "EC PARAMETERS"),
            (Some("ec256.crt"), None, "CERTIFICATE"),
        ] {
            let error = jwt("ES512", private, public).err().unwrap();
            assert!(
                error.contains(&format!("begins with a PEM block of type {label},")),
                "{error}"
            );
        }
    }

    /// The token was signed by `openssl dgst -sigopt rsa_pss_saltlen:max`, as golang-jwt did before
    /// version 4.
    #[test]
    fn pss_signatures_may_have_any_salt_length() {
        let token = std::fs::read_to_string(file("max-salt.token")).unwrap();
        let user = jwt("PS256", None, Some("rsa1024.crt")).unwrap().user(token.trim(), NOW);
        assert_eq!(
            user,
            Some(User { name: "root".into(), revision: Some(1), login_revision: Some(1) })
        );
    }

    #[test]
    fn only_a_private_key_signs() {
        let reader = jwt("RS256", None, Some("rsa.pub")).unwrap();
        let text = "auth: token signing attempted with verify-only key";
        assert_eq!(reader.sign("root", 1, NOW), Err(api::Error::Other(text.into())));
    }
}
