//! In-memory TLS handshakes with legacy certificates, unusual chains and files that change.

use rcgen::ExtendedKeyUsagePurpose::{self as Purpose, Any, ClientAuth, ServerAuth};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tls::{Client, Live, Names, Pace, Server, Settings, Version};

fn testdata(name: &str) -> String {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/testdata").join(name).display().to_string()
}

fn pair(name: &str) -> Settings {
    Settings {
        cert: testdata(&format!("{name}.crt")),
        key: testdata(&format!("{name}.key")),
        trusted_ca: testdata("ca.crt"),
        ..Settings::default()
    }
}

/// Performs a handshake and returns the client identity that the server verified.
async fn shake(server: &Arc<Live>, client: Settings) -> Result<Option<Names>, String> {
    let server = Server::new(server.clone(), &["h2"])?;
    let client = Client::new(Live::open(client)?, &["h2"])?;
    let (ours, theirs) = tokio::io::duplex(1 << 16);
    let pace = Pace::default();
    let (taken, connected) = tokio::join!(server.handshake(ours, &pace), client.connect("localhost", theirs));
    let taken = taken.map_err(|rejected| rejected.error)?;
    connected?;
    Ok(tls::names_shown(&taken))
}

#[tokio::test]
async fn a_clients_certificate_may_be_of_version_1() {
    for version in [Version::Tls12, Version::Tls13] {
        let server = Live::open(Settings { max: Some(version), ..pair("server") }).expect("failed to load TLS files");
        let names = shake(&server, pair("one")).await.expect("handshake failed").expect("no client certificate");
        assert_eq!(names.common_name, "one", "{version:?}");
    }
}

#[tokio::test]
async fn a_certificate_of_version_1_that_somebody_else_signed_stays_out() {
    let folder = Folder::new();
    // Trust a certificate that did not sign the client's.
    std::fs::copy(testdata("server.crt"), folder.0.join("ca.crt")).expect("temporary directory is writable");
    let trusted_ca = folder.0.join("ca.crt").display().to_string();
    let server = Live::open(Settings { trusted_ca, ..pair("server") }).expect("failed to load TLS files");
    let refusal = shake(&server, pair("one")).await.expect_err("an untrusted client must be rejected");
    assert_eq!(refusal, "tls: failed to verify certificate: x509: certificate signed by unknown authority");
}

struct Folder(PathBuf);

impl Folder {
    fn new() -> Folder {
        static COUNT: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);
        let n = COUNT.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let path = std::env::temp_dir().join(format!("oxetcd-tls-{}-{n}", std::process::id()));
        std::fs::create_dir_all(&path).expect("temporary directory is writable");
        Folder(path)
    }

    fn put(&self, from: &str, name: &str) -> String {
        let new = self.0.join("new");
        std::fs::copy(testdata(from), &new).expect("temporary directory is writable");
        std::fs::rename(&new, self.0.join(name)).expect("temporary directory is writable");
        self.0.join(name).display().to_string()
    }

    fn write(&self, name: &str, text: &str) -> String {
        std::fs::write(self.0.join(name), text).expect("temporary directory is writable");
        self.0.join(name).display().to_string()
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Generates a CA and returns its PEM certificate and an issuer that signs with it.
fn signer(name: &str, purposes: &[Purpose], by: Option<&Issuer<'_, KeyPair>>) -> (String, Issuer<'static, KeyPair>) {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.extended_key_usages = purposes.to_vec();
    let key = KeyPair::generate().expect("failed to generate a key");
    let signed = by.map_or_else(|| params.self_signed(&key), |issuer| params.signed_by(&key, issuer));
    (signed.expect("failed to sign").pem(), Issuer::new(params, key))
}

/// Go checks the extended key usage of every certificate in the chain, including the root.
#[tokio::test]
async fn an_authority_for_servers_vouches_for_no_client() {
    let folder = Folder::new();
    for (root, between, is_let_in) in [
        (&[][..], &[][..], true),
        (&[ClientAuth], &[ServerAuth, ClientAuth], true),
        (&[], &[Any], true),
        (&[], &[ServerAuth], false),
        (&[ServerAuth], &[], false),
    ] {
        let (root, root_signs) = signer("root", root, None);
        let (between, between_signs) = signer("between", between, Some(&root_signs));
        for is_ca in [IsCa::NoCa, IsCa::Ca(BasicConstraints::Unconstrained)] {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, "client");
            params.extended_key_usages = vec![ClientAuth];
            params.is_ca = is_ca;
            let key = KeyPair::generate().expect("failed to generate a key");
            let leaf = params.signed_by(&key, &between_signs).expect("failed to sign").pem();
            let trusted_ca = folder.write("root.crt", &root);
            let client = Settings {
                cert: folder.write("client.crt", &(leaf + &between)),
                key: folder.write("client.key", &key.serialize_pem()),
                ..pair("server")
            };
            let server = Live::open(Settings { trusted_ca, ..pair("server") }).expect("failed to load TLS files");
            match shake(&server, client).await {
                Ok(names) => assert!(is_let_in && names.is_some(), "{is_ca:?} {between}"),
                Err(why) => {
                    let text =
                        "tls: failed to verify certificate: x509: certificate specifies an incompatible key usage";
                    assert!(!is_let_in && why == text, "{is_ca:?}: {why}");
                }
            }
        }
    }
}

/// Performs a handshake with a client certificate signed by `issuer`, sent along with `intermediates`, against a server that trusts `trusted`.
async fn shows_itself(
    folder: &Folder,
    issuer: &Issuer<'_, KeyPair>,
    above: &str,
    trusted: &str,
) -> Result<Option<Names>, String> {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "client");
    let key = KeyPair::generate().expect("failed to generate a key");
    let leaf = params.signed_by(&key, issuer).expect("failed to sign").pem();
    let client = Settings {
        cert: folder.write("client.crt", &(leaf + above)),
        key: folder.write("client.key", &key.serialize_pem()),
        ..pair("server")
    };
    let trusted_ca = folder.write("root.crt", trusted);
    let server = Live::open(Settings { trusted_ca, ..pair("server") }).expect("failed to load TLS files");
    shake(&server, client).await
}

/// Some clients send every certificate they have. Unrelated ones must not use up the limit on chain building.
#[tokio::test]
async fn an_issuer_is_found_behind_many_certificates_of_others() {
    let folder = Folder::new();
    let (root, root_signs) = signer("root", &[], None);
    let (between, between_signs) = signer("between", &[], Some(&root_signs));
    let others: String = (0..20).map(|n| signer(&format!("other {n}"), &[], None).0).collect();
    for (above, is_let_in) in [(others.clone() + &between, true), (others, false)] {
        let outcome = shows_itself(&folder, &between_signs, &above, &root).await;
        assert_eq!(outcome.is_ok(), is_let_in, "{outcome:?}");
    }
}

/// Go also checks the validity period of CAs, so that the key of an expired CA cannot issue accepted certificates.
#[tokio::test]
async fn an_authority_that_has_ended_vouches_for_nobody() {
    let folder = Folder::new();
    let authority = |name: &str, ends: i32| {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        (params.not_before, params.not_after) = (rcgen::date_time_ymd(2000, 1, 1), rcgen::date_time_ymd(ends, 1, 1));
        let key = KeyPair::generate().expect("failed to generate a key");
        (params.self_signed(&key).expect("failed to sign").pem(), Issuer::new(params, key))
    };
    let ((old, old_signs), (new, new_signs)) = (authority("old", 2020), authority("new", 4000));
    for (issuer, trusted, is_let_in) in
        [(&old_signs, old.clone(), false), (&new_signs, old.clone() + &new, true), (&old_signs, old + &new, false)]
    {
        let outcome = shows_itself(&folder, issuer, "", &trusted).await;
        assert_eq!(outcome.is_ok(), is_let_in, "{outcome:?}");
    }
}

/// Returns settings that present the self-signed pair `name` and trust only its certificate.
fn self_signed(name: &str) -> Settings {
    Settings { trusted_ca: testdata(&format!("{name}.crt")), ..pair(name) }
}

#[tokio::test]
async fn every_key_type_completes_a_mutual_handshake() {
    for name in ["rsa1024", "p521", "ed25519"] {
        for version in [Version::Tls12, Version::Tls13] {
            let server = Live::open(Settings { max: Some(version), ..self_signed(name) }).unwrap();
            let names = shake(&server, self_signed(name)).await.unwrap_or_else(|e| panic!("{name} {version:?}: {e}"));
            assert_eq!(names.unwrap().common_name, "root");
        }
    }
}

/// A client that presents a trusted certificate, but signs the handshake with another key.
#[tokio::test]
async fn a_certificate_without_its_key_is_rejected() {
    use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};
    for version in rustls::ALL_VERSIONS {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let key = provider.key_provider.load_private_key(PrivateKeyDer::from_pem_file(testdata("server.key")).unwrap());
        let chain = vec![CertificateDer::from_pem_file(testdata("one.crt")).unwrap()];
        let stolen = rustls::sign::SingleCertAndKey::from(rustls::sign::CertifiedKey::new(chain, key.unwrap()));
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(testdata("ca.crt")).unwrap()).unwrap();
        let config = rustls::ClientConfig::builder_with_provider(provider).with_protocol_versions(&[version]).unwrap();
        let config = config.with_root_certificates(roots).with_client_cert_resolver(Arc::new(stolen));
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
        let server = Server::new(Live::open(pair("server")).unwrap(), &[]).unwrap();
        let (ours, theirs) = tokio::io::duplex(1 << 16);
        let (pace, name) = (Pace::default(), "localhost".try_into().unwrap());
        let (taken, _client) = tokio::join!(server.handshake(ours, &pace), connector.connect(name, theirs));
        let error = taken.unwrap_err().error;
        assert!(error.starts_with("tls: invalid signature by the client certificate"), "{version:?}: {error}");
    }
}

#[test]
fn unsupported_keys_are_refused_when_loaded() {
    for (key, cause) in [
        ("rsa768.key", "768-bit keys are insecure"),
        ("three-primes.key", "more than two primes"),
        ("p224.key", "expected an unencrypted RSA, ECDSA (P-256, P-384, P-521) or Ed25519 key"),
        ("ca.crt", "found a certificate rather than a key"),
    ] {
        let error = Live::open(Settings { key: testdata(key), ..pair("server") }).unwrap_err();
        assert!(error.contains(cause) && error.contains(key), "{error}");
    }
}

#[tokio::test]
async fn an_empty_ca_file_is_an_error_only_where_it_is_needed() {
    let folder = Folder::new();
    let empty = Settings { trusted_ca: folder.write("empty", ""), ..pair("one") };
    let trusted_ca = folder.put("ca.crt", "ca");
    let server = Live::open(Settings { trusted_ca, ..pair("server") }).unwrap();
    assert!(shake(&server, empty.clone()).await.unwrap_err().contains("failed to find any PEM data"));
    // The server keeps its CA while the file is being rewritten.
    folder.write("ca", "");
    shake(&server, Settings { skip_verify: true, ..empty }).await.unwrap();
    assert_eq!((server.reloads(), server.failures()), (0, 1));
}

#[tokio::test]
async fn files_count_as_a_set_or_not_at_all() {
    let folder = Folder::new();
    let settings = Settings {
        cert: folder.put("server.crt", "cert"),
        key: folder.put("server.key", "key"),
        trusted_ca: folder.put("ca.crt", "ca"),
        ..Settings::default()
    };
    let server = Live::open(settings).expect("failed to load TLS files");
    assert!(server.expiries().iter().all(|expiry| expiry.days > 10_000), "{:?}", server.expiries());
    assert_eq!(server.expiries().len(), 2);
    folder.put("one.key", "key");
    for _ in 0..3 {
        shake(&server, pair("one")).await.expect("the old files are in use");
    }
    assert_eq!((server.reloads(), server.failures()), (0, 1));
    assert!(server.stale().is_some_and(|why| why.starts_with("tls: private key does not match")));
    folder.put("one.crt", "cert");
    let refusal = shake(&server, pair("one")).await.expect_err("the client must reject the reloaded v1 server certificate");
    assert!(!refusal.is_empty());
    folder.put("server.key", "key");
    folder.put("server.crt", "cert");
    shake(&server, pair("one")).await.expect("handshake must succeed with the restored files");
    assert_eq!(server.stale(), None);
}
