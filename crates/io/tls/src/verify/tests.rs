//! Replays the verification results of Go's `crypto/tls` that `tests/corpus/main.go` recorded.

use super::*;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use std::collections::BTreeSet;
use std::time::Duration;

/// The time at which Go verified the chains: 2030-01-01T00:00:00Z.
const NOW: UnixTime = UnixTime::since_unix_epoch(Duration::from_secs(1_893_456_000));

fn corpus() -> String {
    let checked_in = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/testdata/verdicts.txt");
    let path = std::env::var("OXETCD_X509_CORPUS").unwrap_or_else(|_| checked_in.to_owned());
    String::from_utf8_lossy(&std::fs::read(path).unwrap()).into_owned()
}

fn records<'a>(corpus: &'a str, kind: &'a str) -> impl Iterator<Item = Vec<&'a str>> {
    corpus
        .lines()
        .filter_map(move |line| Some(line.strip_prefix(kind)?.split('\t').skip(1).collect()))
}

/// Verifies a chain and returns the result in the corpus format. Certificates are given in base64.
fn verify_case(roots: &[&str], chain: &[&str], host: &str, allow: &str) -> String {
    let pem =
        |root: &&str| format!("-----BEGIN CERTIFICATE-----\n{root}\n-----END CERTIFICATE-----\n");
    let Ok(roots) = Roots::parse(roots.iter().map(pem).collect::<String>().as_bytes()) else {
        return "invalid CA file".into();
    };

    let allowed = |kind| allow.strip_prefix(kind).into_iter().map(str::to_owned).collect();
    let verifier = Verifier {
        settings: Settings {
            allowed_cns: allowed("cn="),
            allowed_hostnames: allowed("host="),
            ..Settings::default()
        },
        material: Arc::default(),
        roots: Some(Arc::new(roots)),
        host: Some(host.to_owned()).filter(|host| !host.is_empty()),
        is_masked: false,
        report: Arc::default(),
    };

    let chain: Vec<CertificateDer<'_>> =
        chain.iter().map(|der| STANDARD.decode(der).unwrap().into()).collect();
    let outcome = verifier.verify(&chain[0], &chain[1..], NOW);
    let details = verifier.report.take();

    match outcome {
        Ok(()) => {
            let common_name = details.peer_cert.unwrap().names.common_name;
            let hex: String = common_name.bytes().map(|b| format!("{b:02x}")).collect();
            format!("ok {hex}")
        }
        Err(_) => details
            .error
            .unwrap()
            .replace('\n', "\\n")
            .replace('\t', "\\t")
            .replace('\r', "\\r")
            .replace('\0', "\\0"),
    }
}

/// Returns the part of a verification result that must equal Go's. It leaves out the description of
/// a syntax error and the serial number of a nameless CA.
fn comparable(result: &str) -> &str {
    let separator = if result.starts_with("tls: failed to parse") { ": x509" } else { "\"serial:" };
    result.split(separator).next().unwrap()
}

#[test]
fn chain_verification_matches_go() {
    let corpus = corpus();
    let certificates: Vec<_> = records(&corpus, "cert").map(|fields| fields[0]).collect();
    let list = |numbers: &str| {
        numbers.split(',').map(|n| certificates[n.parse::<usize>().unwrap()]).collect::<Vec<_>>()
    };

    let mut accepted = BTreeSet::new();
    let mut rejected = BTreeSet::new();
    let mut differences = Vec::new();

    for fields in records(&corpus, "case") {
        let [name, roots, chain, host, allow, go] = fields[..] else {
            panic!("malformed record {fields:?}")
        };

        let ours = verify_case(&list(roots), &list(chain), host, allow);
        let agrees = comparable(&ours) == comparable(go);
        if !agrees {
            differences.push(format!(
                "{name} (host {host:?}, allow {allow:?})\n    Go: {go}\n  ours: {ours}"
            ));
        }

        if go.starts_with("ok") {
            accepted.insert((roots, chain));
        } else {
            rejected.insert((roots, chain));
        }
    }

    assert!(
        differences.is_empty(),
        "{} differences:\n{}",
        differences.len(),
        differences.join("\n")
    );
    assert!(
        accepted.len() >= 200 && rejected.len() >= 200,
        "{} and {} chains",
        accepted.len(),
        rejected.len()
    );
}

#[test]
fn ca_files_are_read_as_in_go() {
    let corpus = corpus();
    assert!(records(&corpus, "pem").count() >= 15);

    for fields in records(&corpus, "pem") {
        let [name, text, go] = fields[..] else { panic!("malformed record {fields:?}") };
        let count = Roots::parse(&STANDARD.decode(text).unwrap())
            .map(|roots| roots.pool.certificates().count());
        assert_eq!(count.map_or("error".to_owned(), |count| count.to_string()), go, "{name}");
    }
}
