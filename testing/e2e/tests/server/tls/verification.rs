//! End-to-end tests of certificate verification. Every test also runs against Go etcd if it is
//! installed. `crates/io/tls/tests/corpus` has an exhaustive comparison with Go's verifier.

use super::*;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, DnValue, IsCa, Issuer, KeyPair,
};

/// A certificate and key that tests use to sign other certificates. It need not be a CA, so that
/// tests can build invalid chains.
struct Signer {
    /// The certificate followed by those of its issuers.
    chain: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Signer {
    fn new(common_name: impl Into<DnValue>, is_ca: IsCa, parent: Option<&Signer>) -> Signer {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, common_name);
        params.is_ca = is_ca;
        let key = KeyPair::generate().unwrap();
        let chain = match parent {
            Some(parent) => params.signed_by(&key, &parent.issuer).unwrap().pem() + &parent.chain,
            None => params.self_signed(&key).unwrap().pem(),
        };
        Signer { chain, issuer: Issuer::new(params, key) }
    }

    /// Issues a client certificate and writes it to `file.crt` and `file.key`.
    fn issue(&self, pki: &Pki, file: &str, common_name: impl Into<DnValue>) -> CertPair {
        let leaf = Signer::new(common_name, IsCa::NoCa, Some(self));
        let [cert, key] =
            ["crt", "key"].map(|extension| pki.dir.join(&format!("{file}.{extension}")));
        std::fs::write(&cert, &leaf.chain).unwrap();
        std::fs::write(&key, leaf.issuer.key().serialize_pem()).unwrap();
        CertPair { cert, key, serial: 0 }
    }
}

/// Returns an iterator that starts oxetcd and then, if available, Go etcd. Their
/// `--trusted-ca-file` contains both the certificate `trusted` and the CA of `pki`.
fn servers_trusting<'a>(pki: &'a Pki, trusted: &Signer) -> impl Iterator<Item = Server> + use<'a> {
    let bundle = pki.dir.join("bundle.crt");
    std::fs::write(&bundle, std::fs::read_to_string(pki.ca.file()).unwrap() + &trusted.chain)
        .unwrap();
    servers(
        pki,
        [pki.server_flags(), vec![format!("--trusted-ca-file={}", bundle.display())]].concat(),
    )
}

fn assert_admitted(pki: &Pki, server: &Server, flags: &[String]) {
    assert_eq!(
        ctl_ok(&our_etcdctl(), pki.dir.path(), &server.client_url(), flags, "put a b"),
        "OK\n"
    );
}

fn assert_rejected(pki: &Pki, server: &Server, pair: &CertPair, logged: &str) {
    assert_connection_fails(
        &our_etcdctl(),
        pki.dir.path(),
        &server.client_url(),
        &pki.client_flags(pair),
        "get a",
    );
    assert_logged(server, logged);
}

#[test]
fn a_trusted_certificate_that_is_not_a_ca_cannot_issue_root() {
    let pki = Pki::new("tls-not-ca");
    let user = Signer::new("user", IsCa::ExplicitNoCa, None);
    let forged = user.issue(&pki, "forged", "root");
    for server in servers_trusting(&pki, &user) {
        assert_rejected(
            &pki,
            &server,
            &forged,
            "parent certificate cannot sign this kind of certificate",
        );
    }
}

#[test]
fn the_path_length_of_a_trusted_ca_is_enforced() {
    let pki = Pki::new("tls-pathlen");
    let ca = Signer::new("ca", IsCa::Ca(BasicConstraints::Constrained(0)), None);
    let intermediate =
        Signer::new("intermediate", IsCa::Ca(BasicConstraints::Unconstrained), Some(&ca));
    let (direct, indirect) =
        (ca.issue(&pki, "direct", "root"), intermediate.issue(&pki, "indirect", "root"));
    for server in servers_trusting(&pki, &ca) {
        assert_admitted(&pki, &server, &pki.client_flags(&direct));
        assert_rejected(
            &pki,
            &server,
            &indirect,
            "x509: too many intermediates for path length constraint",
        );
    }
}

#[test]
fn a_bmp_common_name_is_decoded_before_it_names_a_user() {
    let pki = Pki::new("tls-bmp");
    let ca = Signer::new("ca", IsCa::Ca(BasicConstraints::Unconstrained), None);
    let bmp = |file, name: &str| ca.issue(&pki, file, DnValue::BmpString(name.try_into().unwrap()));
    // Encoded as an ASN.1 BMPString (UTF-16BE), U+726F U+6F74 has the same bytes as ASCII "root". A
    // certificate with that common name must not authenticate as root.
    let (lookalike, root) = (bmp("lookalike", "\u{726f}\u{6f74}"), bmp("root", "root"));
    for server in servers_trusting(&pki, &ca) {
        let (etcdctl, dir, url) = (our_etcdctl(), pki.dir.path(), server.client_url());
        for line in ["user add root --no-password", "user grant-role root root", "auth enable"] {
            ctl_ok(&etcdctl, dir, &url, &pki.client_flags(&pki.client), line);
        }
        let output = retry_on_election(|| {
            ctl(&etcdctl, dir, &url, &pki.client_flags(&lookalike), "put a b")
        });
        assert!(output.err.contains("etcdserver: permission denied"), "{output:?}");
        assert_admitted(&pki, &server, &pki.client_flags(&root));
    }
}

#[test]
fn a_wildcard_matches_below_a_single_label() {
    let pki = Pki::new("tls-wildcard");
    let wildcard = pki.ca.issue(&CertSpec::both("wildcard", "etcd", &["*.etcd"]));
    // Listen on a Unix socket named `etcd-2.etcd:1`. Clients verify the server certificate against
    // the socket's file name, so `*.etcd` can be tested without DNS.
    let url = format!("unixs://{}", pki.dir.join("etcd-2.etcd:1").display());
    let own = [
        format!("--listen-client-urls={url}"),
        "--client-cert-allowed-hostname=etcd-1.etcd".to_owned(),
    ];
    let flags =
        [pki.server_flags(), wildcard.flags("cert-file", "key-file").into(), own.into()].concat();
    for _server in servers(&pki, flags) {
        for etcdctl in &programs("etcdctl") {
            assert_eq!(
                ctl_ok(etcdctl, pki.dir.path(), &url, &pki.client_flags(&wildcard), "put a b"),
                "OK\n"
            );
        }
    }
}

#[test]
fn a_leaf_can_be_trusted_without_its_issuer() {
    let pki = Pki::new("tls-pinned");
    let trust_client = format!("--trusted-ca-file={}", pki.client.cert.display());
    let trust_server = format!("--cacert={}", pki.server.cert.display());
    for server in servers(&pki, [pki.server_flags(), vec![trust_client]].concat()) {
        assert_admitted(
            &pki,
            &server,
            &[pki.client_flags(&pki.client), vec![trust_server.clone()]].concat(),
        );
        assert_rejected(
            &pki,
            &server,
            &pki.server,
            "x509: certificate signed by unknown authority",
        );
    }
}

#[test]
fn rsa_1024_works_on_both_sides() {
    let pki = Pki::new("tls-rsa1024");
    let [cert, key] = ["crt", "key"]
        .map(|extension| source(&format!("crates/io/tls/tests/testdata/rsa1024.{extension}")));
    let pair = CertPair { cert, key, serial: 0 };
    let with_trust = |flags: [String; 2], flag| {
        [flags.into(), vec![format!("--{flag}={}", pair.cert.display())]].concat()
    };
    for server in servers(&pki, with_trust(pair.flags("cert-file", "key-file"), "trusted-ca-file"))
    {
        for etcdctl in &programs("etcdctl") {
            let flags = with_trust(pair.flags("cert", "key"), "cacert");
            assert_eq!(
                ctl_ok(etcdctl, pki.dir.path(), &server.client_url(), &flags, "put a b"),
                "OK\n"
            );
        }
    }
}
