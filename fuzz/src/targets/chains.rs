//! Fuzzes the certificate chain that an unauthenticated peer presents in a TLS handshake.
//!
//! The certificates in `corpus/chain` were generated for this target with OpenSSL 3.0. Their P-256 private keys were discarded, and they expire in 2126. The leaves are unusual but valid: one has version 1, one is for any purpose, and one is itself a CA.

use super::EMPTY;
use crate::Target;
use std::sync::LazyLock;
use tls::decoders::ChainVerifier;

const ROOT: &[u8] = include_bytes!("../../corpus/chain/root.der");
const BETWEEN: &[u8] = include_bytes!("../../corpus/chain/between.der");
const ANY_PURPOSE: &[u8] = include_bytes!("../../corpus/chain/any.der");
const AUTHORITY: &[u8] = include_bytes!("../../corpus/chain/ca.der");
const VERSION_1: &[u8] = include_bytes!("../../corpus/chain/one.der");

/// A Unix time in January 2027, at which all corpus certificates are valid.
const NOW_S: u64 = 1_800_000_000;

pub const CHAINS: Target = Target {
    name: "certificate-chains",
    covers: &[
        "tls/verify.rs::parse",
        "tls/keys/mod.rs::parse_spki",
        "tls/x509/certificate.rs::decode_string",
        "tls/x509/extensions.rs::parse",
        "tls/x509/constraints.rs::parse",
        "tls/x509/uri.rs::parse",
    ],
    corpus: || {
        let chains: [&[&[u8]]; 5] =
            [&[VERSION_1], &[ANY_PURPOSE], &[AUTHORITY, BETWEEN], &[ROOT], &[AUTHORITY, VERSION_1, ROOT, BETWEEN]];
        // The second certificate is parsed but not needed. It has name constraints, policies and every form of
        // alternative name.
        let extensions = shown(&[ANY_PURPOSE, include_bytes!("../../corpus/chain/extensions.der")]);
        chains.iter().map(|chain| shown(chain)).chain([extensions]).collect()
    },
    run: judge,
    ..EMPTY
};

/// Encodes a chain as in TLS 1.2, with a three-byte length before each certificate.
fn shown(chain: &[&[u8]]) -> Vec<u8> {
    let one = |der: &&[u8]| {
        let length = u32::try_from(der.len()).expect("certificate length should fit in u32").to_be_bytes();
        [&length[1..], *der].concat()
    };
    chain.iter().flat_map(one).collect()
}

/// Splits off the next certificate. A length beyond the end of the input is clamped.
fn next<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let ([a, b, c], behind) = rest.split_first_chunk()?;
    let length = u32::from_be_bytes([0, *a, *b, *c]) as usize;
    let (der, behind) = behind.split_at(length.min(behind.len()));
    *rest = behind;
    Some(der)
}

fn judge(mut input: &[u8]) -> bool {
    static VERIFIER: LazyLock<ChainVerifier> = LazyLock::new(|| ChainVerifier::new(ROOT).expect("the corpus root CA should be valid"));
    let Some(leaf) = next(&mut input) else { return false };
    let others: Vec<_> = std::iter::from_fn(|| next(&mut input)).collect();
    let is_let_in = VERIFIER.accepts(leaf, &others, NOW_S).contains(&true);
    let known = [ROOT, BETWEEN, ANY_PURPOSE, AUTHORITY, VERSION_1];
    let is_known = || known.iter().any(|der| leaf.windows(signed(der).len()).any(|part| part == signed(der)));
    assert!(!is_let_in || is_known(), "accepted a certificate that the CA did not sign");
    is_let_in
}

/// Returns the signed part (`TBSCertificate`) of a corpus certificate. Assumes that it and the outer sequence both have two-byte DER lengths.
fn signed(der: &[u8]) -> &[u8] {
    let length = u16::from_be_bytes([der[6], der[7]]);
    &der[4..8 + usize::from(length)]
}
