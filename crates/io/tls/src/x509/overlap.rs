//! Detects whether trusting one set of CAs also admits the certificates of another.

use super::Certificate;
use super::chain::check_signature;
use crate::pem;

/// Returns whether a CA in `others` has the key of one in `trusted`, or was signed by one. Both are
/// PEM text. A chain through an intermediate that is in neither cannot be detected.
pub fn trusts_any_ca(trusted: &[u8], others: &[u8]) -> bool {
    let roots = parse_all(trusted);
    parse_all(others).iter().any(|ca| roots.iter().any(|root| covers(root, ca)))
}

fn covers(root: &Certificate, ca: &Certificate) -> bool {
    let is_issuer = ca.issuer.raw == root.subject.raw && check_signature(ca, root).is_ok();
    is_issuer || ca.raw_key == root.raw_key
}

fn parse_all(text: &[u8]) -> Vec<Certificate> {
    pem::blocks(text).filter_map(|block| Certificate::parse(&block.der).ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};

    #[test]
    fn root_covers_its_intermediate_but_not_another_ca_with_its_name() {
        let mut params = CertificateParams::new(Vec::<String>::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let root_key = KeyPair::generate().unwrap();
        let other_key = KeyPair::generate().unwrap();

        let root = params.self_signed(&root_key).unwrap().pem();
        let unrelated = params.self_signed(&other_key).unwrap().pem();
        let issuer = Issuer::new(params.clone(), root_key);
        let intermediate = params.signed_by(&other_key, &issuer).unwrap().pem();

        assert!(trusts_any_ca(root.as_bytes(), intermediate.as_bytes()));
        assert!(trusts_any_ca(intermediate.as_bytes(), intermediate.as_bytes()));
        assert!(!trusts_any_ca(intermediate.as_bytes(), root.as_bytes()));
        assert!(!trusts_any_ca(root.as_bytes(), unrelated.as_bytes()));
    }
}
