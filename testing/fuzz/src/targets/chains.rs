//! Fuzzes the certificate chain that an unauthenticated peer presents in a TLS handshake.
//!
//! The certificates in `corpus/chain` were generated for this target with OpenSSL 3.0. Their P-256
//! private keys were discarded, and they expire in 2126. The leaves are unusual but valid: one has
//! version 1, one is for any purpose, and one is itself a CA.

use super::EMPTY;
use crate::Target;
use std::sync::LazyLock;
use tls::decoders::ChainVerifier;

const ROOT: &[u8] = include_bytes!("../../corpus/chain/root.der");
const INTERMEDIATE: &[u8] = include_bytes!("../../corpus/chain/between.der");
const ANY_PURPOSE: &[u8] = include_bytes!("../../corpus/chain/any.der");
const CA_LEAF: &[u8] = include_bytes!("../../corpus/chain/ca.der");
const VERSION_1: &[u8] = include_bytes!("../../corpus/chain/one.der");

/// A Unix time in January 2027, at which all corpus certificates are valid.
const NOW_S: u64 = 1_800_000_000;

pub const CHAINS: Target = Target {
    name: "certificate-chains",
    corpus: || {
        let chains: [&[&[u8]]; 5] = [
            &[VERSION_1],
            &[ANY_PURPOSE],
            &[CA_LEAF, INTERMEDIATE],
            &[ROOT],
            &[CA_LEAF, VERSION_1, ROOT, INTERMEDIATE],
        ];
        // Add a seed chain with `extensions.der`, which is parsed although verifying the leaf does
        // not need it. It exercises the parsers for name constraints, policies and every form of
        // alternative name.
        let extensions =
            encode_chain(&[ANY_PURPOSE, include_bytes!("../../corpus/chain/extensions.der")]);
        chains.iter().map(|chain| encode_chain(chain)).chain([extensions]).collect()
    },
    run: verify_chain,
    ..EMPTY
};

/// Encodes a chain as in TLS 1.2, with a three-byte length before each certificate.
fn encode_chain(chain: &[&[u8]]) -> Vec<u8> {
    let encode = |der: &&[u8]| {
        let length =
            u32::try_from(der.len()).expect("certificate length should fit in u32").to_be_bytes();
        [&length[1..], *der].concat()
    };
    chain.iter().flat_map(encode).collect()
}

/// Removes and returns the next certificate in `rest`, which is prefixed with a three-byte length.
/// If that length exceeds the input, returns all remaining bytes.
fn next_certificate<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let ([a, b, c], tail) = rest.split_first_chunk()?;
    let length = u32::from_be_bytes([0, *a, *b, *c]) as usize;
    let (der, tail) = tail.split_at(length.min(tail.len()));
    *rest = tail;
    Some(der)
}

fn verify_chain(mut input: &[u8]) -> bool {
    static VERIFIER: LazyLock<ChainVerifier> =
        LazyLock::new(|| ChainVerifier::new(ROOT).expect("the corpus root CA should be valid"));
    let Some(leaf) = next_certificate(&mut input) else { return false };
    let intermediates: Vec<_> = std::iter::from_fn(|| next_certificate(&mut input)).collect();
    let is_accepted = VERIFIER.accepts(leaf, &intermediates, NOW_S).contains(&true);
    let known = [ROOT, INTERMEDIATE, ANY_PURPOSE, CA_LEAF, VERSION_1];
    let is_known = || {
        known.iter().any(|der| {
            leaf.windows(tbs_certificate(der).len()).any(|part| part == tbs_certificate(der))
        })
    };
    assert!(!is_accepted || is_known(), "accepted a certificate that the CA did not sign");
    is_accepted
}

/// Returns the signed part (`TBSCertificate`) of a corpus certificate. Assumes that it and the
/// outer sequence both have two-byte DER lengths.
fn tbs_certificate(der: &[u8]) -> &[u8] {
    let length = u16::from_be_bytes([der[6], der[7]]);
    &der[4..8 + usize::from(length)]
}
