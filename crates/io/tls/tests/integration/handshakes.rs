//! In-memory TLS handshakes with legacy certificates, unusual chains and files that change.

use rcgen::ExtendedKeyUsagePurpose::{self as Purpose, Any, ClientAuth, ServerAuth};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tls::{CertNames, CertStore, Client, HandshakeLimiter, Server, Settings, Version};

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
async fn handshake(server: &Arc<CertStore>, client: Settings) -> Result<Option<CertNames>, String> {
    let server = Server::new(server.clone(), &["h2"])?;
    let client = Client::new(CertStore::open(client)?, &["h2"])?;

    let (ours, theirs) = tokio::io::duplex(1 << 16);
    let limiter = HandshakeLimiter::default();
    let (accepted, connected) = tokio::join!(
        server.handshake(ours, &limiter, |_| Ok(())),
        client.connect("localhost", theirs)
    );

    let accepted = accepted.map_err(|rejected| rejected.error)?;
    connected?;
    Ok(tls::peer_cert_names(&accepted))
}

#[tokio::test]
async fn v1_client_certificate_is_accepted() {
    for version in [Version::Tls12, Version::Tls13] {
        let server = CertStore::open(Settings { max: Some(version), ..pair("server") })
            .expect("failed to load TLS files");
        let names = handshake(&server, pair("one"))
            .await
            .expect("handshake failed")
            .expect("no client certificate");
        assert_eq!(names.common_name, "one", "{version:?}");
    }
}

#[tokio::test]
async fn v1_certificate_from_untrusted_ca_is_rejected() {
    let dir = TempDir::new();
    // Trust a certificate that did not sign the client's.
    std::fs::copy(testdata("server.crt"), dir.0.join("ca.crt"))
        .expect("temporary directory is writable");
    let trusted_ca = dir.0.join("ca.crt").display().to_string();
    let server = CertStore::open(Settings { trusted_ca, ..pair("server") })
        .expect("failed to load TLS files");

    let error =
        handshake(&server, pair("one")).await.expect_err("an untrusted client must be rejected");
    assert_eq!(
        error,
        "tls: failed to verify certificate: x509: certificate signed by unknown authority"
    );
}

#[tokio::test]
async fn file_that_becomes_a_fifo_does_not_block_handshakes() {
    let dir = TempDir::new();
    let trusted_ca = dir.put("ca.crt", "ca.crt");
    let settings = Settings { trusted_ca: trusted_ca.clone(), ..pair("server") };
    let server = CertStore::open(settings).unwrap();

    std::fs::remove_file(&trusted_ca).unwrap();
    assert!(std::process::Command::new("mkfifo").arg(&trusted_ca).status().unwrap().success());

    handshake(&server, pair("one")).await.unwrap();
    assert!(server.reload_error().unwrap().ends_with("is no longer a regular file"));
}

struct TempDir(PathBuf);

impl TempDir {
    fn new() -> TempDir {
        static COUNT: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);
        let n = COUNT.fetch_add(1, std::sync::atomic::Ordering::Relaxed);

        let path = std::env::temp_dir().join(format!("oxetcd-tls-{}-{n}", std::process::id()));
        std::fs::create_dir_all(&path).expect("temporary directory is writable");
        TempDir(path)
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

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Generates a CA and returns its PEM certificate and an issuer that signs with it.
fn generate_ca(
    name: &str,
    purposes: &[Purpose],
    parent: Option<&Issuer<'_, KeyPair>>,
) -> (String, Issuer<'static, KeyPair>) {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.extended_key_usages = purposes.to_vec();

    let key = KeyPair::generate().expect("failed to generate a key");
    let signed =
        parent.map_or_else(|| params.self_signed(&key), |issuer| params.signed_by(&key, issuer));
    (signed.expect("failed to sign").pem(), Issuer::new(params, key))
}

/// Go checks the extended key usage of every certificate in the chain, including the root.
#[tokio::test]
async fn server_only_ca_cannot_issue_client_certificates() {
    let dir = TempDir::new();
    for (root, intermediate, is_accepted) in [
        (&[][..], &[][..], true),
        (&[ClientAuth], &[ServerAuth, ClientAuth], true),
        (&[], &[Any], true),
        (&[], &[ServerAuth], false),
        (&[ServerAuth], &[], false),
    ] {
        let (root, root_issuer) = generate_ca("root", root, None);
        let (intermediate, intermediate_issuer) =
            generate_ca("between", intermediate, Some(&root_issuer));

        for is_ca in [IsCa::NoCa, IsCa::Ca(BasicConstraints::Unconstrained)] {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, "client");
            params.extended_key_usages = vec![ClientAuth];
            params.is_ca = is_ca;
            let key = KeyPair::generate().expect("failed to generate a key");
            let leaf = params.signed_by(&key, &intermediate_issuer).expect("failed to sign").pem();

            let trusted_ca = dir.write("root.crt", &root);
            let client = Settings {
                cert: dir.write("client.crt", &(leaf + &intermediate)),
                key: dir.write("client.key", &key.serialize_pem()),
                ..pair("server")
            };
            let server = CertStore::open(Settings { trusted_ca, ..pair("server") })
                .expect("failed to load TLS files");

            match handshake(&server, client).await {
                Ok(names) => assert!(is_accepted && names.is_some(), "{is_ca:?} {intermediate}"),
                Err(error) => {
                    let text = "tls: failed to verify certificate: x509: certificate specifies an \
                                incompatible key usage";
                    assert!(!is_accepted && error == text, "{is_ca:?}: {error}");
                }
            }
        }
    }
}

/// Performs a handshake with a client certificate signed by `issuer`, sent along with
/// `intermediates`, against a server that trusts `trusted`.
async fn handshake_with_issuer(
    dir: &TempDir,
    issuer: &Issuer<'_, KeyPair>,
    intermediates: &str,
    trusted: &str,
) -> Result<Option<CertNames>, String> {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "client");
    let key = KeyPair::generate().expect("failed to generate a key");
    let leaf = params.signed_by(&key, issuer).expect("failed to sign").pem();

    let client = Settings {
        cert: dir.write("client.crt", &(leaf + intermediates)),
        key: dir.write("client.key", &key.serialize_pem()),
        ..pair("server")
    };
    let trusted_ca = dir.write("root.crt", trusted);
    let server = CertStore::open(Settings { trusted_ca, ..pair("server") })
        .expect("failed to load TLS files");

    handshake(&server, client).await
}

/// Some clients send every certificate they have. Unrelated ones must not use up the limit on chain
/// building.
#[tokio::test]
async fn issuer_is_found_among_unrelated_certificates() {
    let dir = TempDir::new();
    let (root, root_issuer) = generate_ca("root", &[], None);
    let (intermediate, intermediate_issuer) = generate_ca("between", &[], Some(&root_issuer));
    let others: String = (0..20).map(|n| generate_ca(&format!("other {n}"), &[], None).0).collect();

    for (intermediates, is_accepted) in [(others.clone() + &intermediate, true), (others, false)] {
        let result = handshake_with_issuer(&dir, &intermediate_issuer, &intermediates, &root).await;
        assert_eq!(result.is_ok(), is_accepted, "{result:?}");
    }
}

/// Go also checks the validity period of CAs, so that the key of an expired CA cannot issue
/// accepted certificates.
#[tokio::test]
async fn expired_ca_is_not_trusted() {
    let dir = TempDir::new();
    let make_ca = |name: &str, expiry_year: i32| {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_before = rcgen::date_time_ymd(2000, 1, 1);
        params.not_after = rcgen::date_time_ymd(expiry_year, 1, 1);

        let key = KeyPair::generate().expect("failed to generate a key");
        (params.self_signed(&key).expect("failed to sign").pem(), Issuer::new(params, key))
    };
    let (old, old_issuer) = make_ca("old", 2020);
    let (new, new_issuer) = make_ca("new", 4000);

    for (issuer, trusted, is_accepted) in [
        (&old_issuer, old.clone(), false),
        (&new_issuer, old.clone() + &new, true),
        (&old_issuer, old + &new, false),
    ] {
        let result = handshake_with_issuer(&dir, issuer, "", &trusted).await;
        assert_eq!(result.is_ok(), is_accepted, "{result:?}");
    }
}

#[test]
fn empty_self_signed_file_is_generated_again() {
    let dir = TempDir::new();
    let generate = || tls::self_signed_cert(&dir.0, &["localhost".into()], 1).unwrap();
    let files = generate();

    for path in [&files.cert, &files.key] {
        std::fs::write(path, "").unwrap();
        generate();
        let generated = std::fs::read(path).unwrap();
        assert!(!generated.is_empty());

        generate();
        assert_eq!(std::fs::read(path).unwrap(), generated);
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
            let server =
                CertStore::open(Settings { max: Some(version), ..self_signed(name) }).unwrap();
            let names = handshake(&server, self_signed(name))
                .await
                .unwrap_or_else(|e| panic!("{name} {version:?}: {e}"));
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
        let key = provider
            .key_provider
            .load_private_key(PrivateKeyDer::from_pem_file(testdata("server.key")).unwrap());
        let chain = vec![CertificateDer::from_pem_file(testdata("one.crt")).unwrap()];
        let stolen = rustls::sign::SingleCertAndKey::from(rustls::sign::CertifiedKey::new(
            chain,
            key.unwrap(),
        ));

        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(testdata("ca.crt")).unwrap()).unwrap();
        let config = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[version])
            .unwrap();
        let config =
            config.with_root_certificates(roots).with_client_cert_resolver(Arc::new(stolen));
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config));

        let server = Server::new(CertStore::open(pair("server")).unwrap(), &[]).unwrap();
        let (ours, theirs) = tokio::io::duplex(1 << 16);
        let limiter = HandshakeLimiter::default();
        let name = "localhost".try_into().unwrap();
        let (accepted, _client) = tokio::join!(
            server.handshake(ours, &limiter, |_| Ok(())),
            connector.connect(name, theirs)
        );

        let error = accepted.unwrap_err().error;
        assert!(
            error.starts_with("tls: invalid signature by the client certificate"),
            "{version:?}: {error}"
        );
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
        let error = CertStore::open(Settings { key: testdata(key), ..pair("server") }).unwrap_err();
        assert!(error.contains(cause) && error.contains(key), "{error}");
    }
}

#[tokio::test]
async fn an_empty_ca_file_is_an_error_only_where_it_is_needed() {
    let dir = TempDir::new();
    let empty = Settings { trusted_ca: dir.write("empty", ""), ..pair("one") };
    let trusted_ca = dir.put("ca.crt", "ca");
    let server = CertStore::open(Settings { trusted_ca, ..pair("server") }).unwrap();

    assert!(
        handshake(&server, empty.clone())
            .await
            .unwrap_err()
            .contains("failed to find any PEM data")
    );

    // The server keeps its CA while the file is being rewritten.
    dir.write("ca", "");
    handshake(&server, Settings { skip_verify: true, ..empty }).await.unwrap();
    assert_eq!((server.reloads(), server.failed_reloads()), (0, 1));
}

#[tokio::test]
async fn certificate_and_key_are_reloaded_only_if_they_match() {
    let dir = TempDir::new();
    let settings = Settings {
        cert: dir.put("server.crt", "cert"),
        key: dir.put("server.key", "key"),
        trusted_ca: dir.put("ca.crt", "ca"),
        ..Settings::default()
    };
    let server = CertStore::open(settings).expect("failed to load TLS files");

    assert!(server.expiries().iter().all(|expiry| expiry.days > 10_000), "{:?}", server.expiries());
    assert_eq!(server.expiries().len(), 2);

    dir.put("one.key", "key");
    for _ in 0..3 {
        handshake(&server, pair("one")).await.expect("the old files are in use");
    }
    assert_eq!((server.reloads(), server.failed_reloads()), (0, 1));
    assert!(
        server
            .reload_error()
            .is_some_and(|error| error.starts_with("tls: private key does not match"))
    );

    dir.put("one.crt", "cert");
    let error = handshake(&server, pair("one"))
        .await
        .expect_err("the client must reject the reloaded v1 server certificate");
    assert!(!error.is_empty());

    dir.put("server.key", "key");
    dir.put("server.crt", "cert");
    handshake(&server, pair("one")).await.expect("handshake must succeed with the restored files");
    assert_eq!(server.reload_error(), None);
}

#[tokio::test]
async fn expiry_of_an_open_connection_does_not_hide_a_removed_ca() {
    let dir = TempDir::new();
    let (ca, issuer) = generate_ca("ca", &[], None);
    let mut params = CertificateParams::default();
    params.not_after = rcgen::date_time_ymd(3000, 1, 1);
    let key = KeyPair::generate().unwrap();
    let client = Settings {
        cert: dir.write("client.crt", &params.signed_by(&key, &issuer).unwrap().pem()),
        key: dir.write("client.key", &key.serialize_pem()),
        ..pair("one")
    };

    let trusted_ca = dir.write("trusted.crt", &ca);
    let store = CertStore::open(Settings { trusted_ca, ..pair("server") }).unwrap();
    let server = Server::new(store.clone(), &["h2"]).unwrap();
    let client = Client::new(CertStore::open(client).unwrap(), &["h2"]).unwrap();

    let (ours, theirs) = tokio::io::duplex(1 << 16);
    let limiter = HandshakeLimiter::default();
    let (accepted, _connected) = tokio::join!(
        server.handshake(ours, &limiter, |_| Ok(())),
        client.connect("localhost", theirs)
    );
    let chain = server.client_chain(&accepted.unwrap()).unwrap();
    assert_eq!(chain.verified_at(), None);

    let later = chain.summary().not_after + std::time::Duration::from_secs(1);
    assert_eq!(chain.verify(later).unwrap_err().kind, tls::RejectionKind::Expired);
    assert_eq!(chain.verified_at(), Some(later));

    dir.put("ca.crt", "trusted.crt");
    store.reload();
    assert_eq!(chain.verify(later).unwrap_err().kind, tls::RejectionKind::UnknownAuthority);
}
