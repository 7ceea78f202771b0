//! Certificate policy validation (RFC 5280, section 6.1).
//!
//! etcd accepts any policy, so a chain fails only if a CA requires an explicit policy and no policy
//! is valid from the top of the chain to the leaf. Deciding that takes only the deepest level of
//! the RFC's policy tree.

use super::Certificate;
use std::collections::{BTreeMap, BTreeSet};

/// The OID of `anyPolicy`, 2.5.29.32.0.
const ANY_POLICY: &[u8] = &[0x55, 29, 32, 0];

/// Returns whether `chain`, which starts with the leaf and ends with the root, satisfies its policy
/// constraints.
pub(super) fn is_satisfied(chain: &[&Certificate]) -> bool {
    // The root's own policies and policy constraints are ignored.
    let [leaf, intermediates @ .., _root] = chain else { return true };

    // RFC 5280's policy counters: how many more certificates may follow before an explicit policy
    // is required, policy mapping is forbidden, and `anyPolicy` stops matching, respectively.
    let mut require_explicit = chain.len();
    let mut inhibit_mapping = chain.len();
    let mut inhibit_any = chain.len();

    // The policies that the next certificate may assert. `None` after a certificate without
    // policies.
    let mut expected = Some(BTreeSet::from([ANY_POLICY]));

    for ca in intermediates.iter().rev() {
        let extensions = &ca.extensions;
        let is_self_issued = ca.issuer.raw == ca.subject.raw;
        let may_assert_any = inhibit_any > 0 || is_self_issued;
        expected = expected.and_then(|expected| valid_policies(ca, expected, may_assert_any));

        if let Some(policies) = &mut expected {
            let may_map = inhibit_mapping > 0;
            if may_map && maps_any_policy(ca) {
                return false;
            }
            apply_mappings(ca, policies, may_map);
        }

        // Count this CA unless it is self-issued, then apply its own limits.
        for (counter, limit) in [
            (&mut require_explicit, extensions.require_explicit_policy),
            (&mut inhibit_mapping, extensions.inhibit_policy_mapping),
            (&mut inhibit_any, extensions.inhibit_any_policy),
        ] {
            let limit = limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX);
            *counter = counter.saturating_sub(usize::from(!is_self_issued)).min(limit);
        }
    }

    // The leaf needs a valid policy only if an explicit one is required by now.
    let is_required = require_explicit <= 1 || leaf.extensions.require_explicit_policy == Some(0);
    let valid = expected.and_then(|expected| valid_policies(leaf, expected, inhibit_any > 0));
    !is_required || valid.is_some_and(|policies| !policies.is_empty())
}

/// Returns whether `ca` maps from or to `anyPolicy`, which RFC 5280 forbids.
fn maps_any_policy(ca: &Certificate) -> bool {
    ca.extensions.policy_mappings.iter().any(|(from, to)| from == ANY_POLICY || to == ANY_POLICY)
}

/// Removes each policy that `ca` maps from `policies`, and adds what it maps to if `may_map`.
fn apply_mappings<'a>(ca: &'a Certificate, policies: &mut BTreeSet<&'a [u8]>, may_map: bool) {
    let mut mappings = BTreeMap::<&[u8], Vec<&[u8]>>::new();
    for (from, to) in &ca.extensions.policy_mappings {
        mappings.entry(from).or_default().push(to);
    }

    // A mapping applies only if the policy that it replaces was valid.
    mappings.retain(|from, _| {
        let was_valid = policies.remove(from);
        was_valid || policies.contains(ANY_POLICY)
    });
    if may_map {
        policies.extend(mappings.into_values().flatten());
    }
}

/// Returns the policies that remain valid after `certificate`, or `None` if it asserts no policy.
fn valid_policies<'a>(
    certificate: &'a Certificate,
    mut expected: BTreeSet<&'a [u8]>,
    may_assert_any: bool,
) -> Option<BTreeSet<&'a [u8]>> {
    let asserted = &certificate.extensions.policies;
    if asserted.is_empty() {
        return None;
    }

    let specific = asserted.iter().map(Vec::as_slice).filter(|policy| *policy != ANY_POLICY);
    let mut valid: BTreeSet<_> = specific
        .filter(|policy| expected.contains(policy) || expected.contains(ANY_POLICY))
        .collect();

    if may_assert_any && asserted.contains(ANY_POLICY) {
        valid.append(&mut expected);
    }
    Some(valid)
}
