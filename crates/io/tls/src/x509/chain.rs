//! Chain building and validation, following Go's `Certificate.Verify`.
//!
//! A trusted root is an ordinary certificate: its dates, CA flag, path length, key usages and name
//! constraints all apply. It does not have to be self-signed, and a leaf that is itself trusted
//! needs no issuer.

use super::certificate::SignatureAlgorithm;
use super::{Certificate, constraints, policy};
use crate::errors::rfc3339;
use std::collections::BTreeMap;
use std::fmt;

/// Maximum number of candidate issuers examined for one leaf, as in Go. It bounds the CPU time and
/// the recursion depth that an unauthenticated peer can cause.
const CANDIDATES_MAX: usize = 100;

/// The extended key usage that every certificate in a chain must allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Usage {
    Server,
    Client,
}

impl Usage {
    fn is_allowed_by(self, certificate: &Certificate) -> bool {
        const ANY: &[u8] = &[0x55, 29, 37, 0];
        let wanted: &[u8] = match self {
            Usage::Server => &[0x2b, 6, 1, 5, 5, 7, 3, 1],
            Usage::Client => &[0x2b, 6, 1, 5, 5, 7, 3, 2],
        };

        let usages = &certificate.extensions.extended_key_usage;
        usages.is_empty() || usages.iter().any(|usage| usage == ANY || usage == wanted)
    }
}

/// A set of certificates, indexed by subject.
#[derive(Debug)]
pub(crate) struct Pool(BTreeMap<Vec<u8>, Vec<Certificate>>);

impl FromIterator<Certificate> for Pool {
    fn from_iter<I: IntoIterator<Item = Certificate>>(certificates: I) -> Pool {
        let mut pool = Pool(BTreeMap::new());
        for certificate in certificates {
            pool.0.entry(certificate.subject.raw.clone()).or_default().push(certificate);
        }
        pool
    }
}

impl Pool {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the distinct subjects in DER.
    pub fn subjects(&self) -> impl Iterator<Item = &[u8]> {
        self.0.keys().map(Vec::as_slice)
    }

    pub fn certificates(&self) -> impl Iterator<Item = &Certificate> {
        self.0.values().flatten()
    }

    fn with_subject(&self, subject: &[u8]) -> &[Certificate] {
        self.0.get(subject).map_or(&[], Vec::as_slice)
    }
}

/// Why a chain was rejected. `Display` gives Go's message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum VerifyError {
    /// A certificate has expired or is not yet valid. Holds the current time and the violated
    /// limit, in seconds since the Unix epoch.
    OutsideValidity {
        now: i64,
        limit: i64,
    },
    /// No trusted CA signed the chain. Holds the reason and name of the first rejected candidate,
    /// if any certificate had the issuer's name.
    UnknownAuthority(Option<(String, String)>),
    /// The certificate is not valid for the host. Holds the complete message.
    Hostname(String),
    UnhandledCriticalExtension,
    NotAuthorizedToSign,
    TooManyIntermediates,
    TooManyCandidates,
    IncompatibleUsage,
    NameConstraint(String),
    /// No chain satisfies its policy constraints. Holds the numbers of chains rejected for key
    /// usage and for policies.
    InvalidPolicies {
        usage: usize,
        policies: usize,
    },
}

/// Verifies that `leaf` chains to one of `roots` through any of `intermediates`, and that it is
/// valid for `host` if one is given. `now` is in seconds since the Unix epoch.
///
/// # Errors
/// No valid chain exists.
pub(crate) fn verify(
    leaf: &Certificate,
    intermediates: &[Certificate],
    roots: &Pool,
    usage: Usage,
    host: Option<&str>,
    now: i64,
) -> Result<(), VerifyError> {
    check_usable(leaf, now)?;
    if let Some(host) = host {
        leaf.verify_hostname(host).map_err(VerifyError::Hostname)?;
    }

    let mut builder =
        Builder { roots, intermediates, now, candidates: 0, path: vec![leaf], chains: Vec::new() };
    let is_leaf_trusted =
        roots.with_subject(&leaf.subject.raw).iter().any(|root| root.raw == leaf.raw);
    if is_leaf_trusted {
        builder.chains.push(vec![leaf]);
    } else {
        builder.extend(leaf)?;
    }

    // One acceptable chain is enough. If there is none, the failures select the error.
    let mut bad_usage = 0;
    let mut bad_policies = 0;
    let mut violation = None;
    for chain in &builder.chains {
        if !policy::is_satisfied(chain) {
            bad_policies += 1;
        } else if !chain.iter().all(|certificate| usage.is_allowed_by(certificate)) {
            bad_usage += 1;
        } else if let Err(error) = constraints::check_chain(chain) {
            violation.get_or_insert(error);
        } else {
            return Ok(());
        }
    }

    Err(match violation {
        Some(violation) => VerifyError::NameConstraint(violation),
        None if bad_policies == 0 => VerifyError::IncompatibleUsage,
        None => VerifyError::InvalidPolicies { usage: bad_usage, policies: bad_policies },
    })
}

/// A depth-first search for all chains from a leaf to a root.
struct Builder<'a> {
    roots: &'a Pool,
    intermediates: &'a [Certificate],
    now: i64,
    /// The number of candidate issuers examined so far.
    candidates: usize,
    /// The chain under construction, starting with the leaf.
    path: Vec<&'a Certificate>,
    chains: Vec<Vec<&'a Certificate>>,
}

impl<'a> Builder<'a> {
    /// Adds the chains that continue `self.path`, whose last element is `child`. Fails if there are
    /// none.
    fn extend(&mut self, child: &'a Certificate) -> Result<(), VerifyError> {
        let chains_before = self.chains.len();
        let roots = issuer_candidates(child, self.roots.with_subject(&child.issuer.raw))
            .map(|ca| (ca, true));
        let intermediates = issuer_candidates(child, self.intermediates).map(|ca| (ca, false));

        // Go reports the outcome for the last candidate whose signature was valid, and otherwise
        // the first rejection.
        let mut last_error = None;
        let mut first_rejection = None;
        for (issuer, is_root) in roots.chain(intermediates) {
            self.candidates += 1;
            if self.candidates > CANDIDATES_MAX {
                last_error = Some(VerifyError::TooManyCandidates);
                break;
            }

            if issuer.key.is_none() {
                continue;
            }
            if self.path.iter().any(|member| is_same_entity(member, issuer)) {
                continue;
            }
            if let Err(reason) = check_signature(child, issuer) {
                first_rejection.get_or_insert_with(|| (reason, display_name(issuer)));
                continue;
            }

            last_error = self.follow(issuer, is_root).err();
        }

        if self.chains.len() > chains_before {
            return Ok(());
        }
        Err(last_error.unwrap_or(VerifyError::UnknownAuthority(first_rejection)))
    }

    /// Adds the chains that continue `self.path` with `issuer`.
    fn follow(&mut self, issuer: &'a Certificate, is_root: bool) -> Result<(), VerifyError> {
        check_usable(issuer, self.now)?;

        let constraints = issuer.extensions.basic_constraints;
        if !is_root && !constraints.is_some_and(|constraints| constraints.is_ca) {
            return Err(VerifyError::NotAuthorizedToSign);
        }

        // Unlike RFC 5280, Go counts self-issued intermediates too.
        let intermediates_below = self.path.len() - 1;
        let max_path_len = constraints.and_then(|constraints| constraints.max_path_len);
        if max_path_len.is_some_and(|max| intermediates_below > max) {
            return Err(VerifyError::TooManyIntermediates);
        }

        self.path.push(issuer);
        let outcome = if is_root {
            self.chains.push(self.path.clone());
            Ok(())
        } else {
            self.extend(issuer)
        };
        self.path.pop();
        outcome
    }
}

/// Returns the distinct certificates that have the name of `child`'s issuer, those with a matching
/// key ID first.
fn issuer_candidates<'a>(
    child: &Certificate,
    certificates: &'a [Certificate],
) -> impl Iterator<Item = &'a Certificate> + use<'a> {
    let named =
        certificates.iter().filter(|certificate| certificate.subject.raw == child.issuer.raw);
    let mut candidates: Vec<&Certificate> = Vec::new();
    for certificate in named {
        if candidates.iter().all(|known| known.raw != certificate.raw) {
            candidates.push(certificate);
        }
    }

    // Equal key IDs come first, then those where one side has no ID, then conflicting ones.
    let wanted = &child.extensions.authority_key_id;
    candidates.sort_by_key(|candidate| {
        let id = &candidate.extensions.subject_key_id;
        let differs = id != wanted;
        let conflicts = differs && !id.is_empty() && !wanted.is_empty();
        (differs, conflicts)
    });
    candidates.into_iter()
}

/// Returns whether two certificates have the same subject, key and SANs, as cross-signed copies do.
/// Chain building skips such repeats so that it cannot loop.
fn is_same_entity(a: &Certificate, b: &Certificate) -> bool {
    let a_names = a.extensions.alt_names.as_ref().map(|names| &names.raw);
    let b_names = b.extensions.alt_names.as_ref().map(|names| &names.raw);
    a.subject.raw == b.subject.raw && a.raw_key == b.raw_key && a_names == b_names
}

/// Checks that a certificate is within its validity period and has no unhandled critical extension.
/// This applies to leaves, intermediates and roots.
fn check_usable(certificate: &Certificate, now: i64) -> Result<(), VerifyError> {
    if certificate.extensions.has_unhandled_critical {
        Err(VerifyError::UnhandledCriticalExtension)
    } else if now < certificate.not_before {
        Err(VerifyError::OutsideValidity { now, limit: certificate.not_before })
    } else if now > certificate.not_after {
        Err(VerifyError::OutsideValidity { now, limit: certificate.not_after })
    } else {
        Ok(())
    }
}

/// Checks that `issuer` may sign certificates and that it signed `child`.
pub(super) fn check_signature(child: &Certificate, issuer: &Certificate) -> Result<(), String> {
    // Certificates before version 3 have no extensions, so they cannot say that they are CAs.
    let is_ca = match issuer.extensions.basic_constraints {
        Some(constraints) => constraints.is_ca,
        None => issuer.version < 3,
    };
    if !is_ca || issuer.extensions.forbids_cert_sign {
        return Err("x509: invalid signature: parent certificate cannot sign this kind of \
                    certificate"
            .into());
    }

    match (child.algorithm, &issuer.key) {
        (SignatureAlgorithm::Supported(scheme), Some(key)) => {
            key.verify(scheme, &child.signed, &child.signature)
        }
        (SignatureAlgorithm::Insecure(name), _) => {
            Err(format!("x509: cannot verify signature: insecure algorithm {name}"))
        }
        _ => Err("x509: cannot verify signature: algorithm unimplemented".into()),
    }
}

fn display_name(certificate: &Certificate) -> String {
    let subject = &certificate.subject;
    if !subject.common_name.is_empty() {
        return subject.common_name.clone();
    }

    subject.organization.clone().unwrap_or_else(|| {
        let hex: String = certificate.serial.iter().map(|byte| format!("{byte:02x}")).collect();
        format!("serial:0x{hex}")
    })
}

impl fmt::Display for VerifyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            VerifyError::OutsideValidity { now, limit } => write!(
                f,
                "x509: certificate has expired or is not yet valid: current time {} is {} {}",
                rfc3339(*now),
                if now < limit { "before" } else { "after" },
                rfc3339(*limit)
            ),
            VerifyError::UnknownAuthority(None) => {
                f.write_str("x509: certificate signed by unknown authority")
            }
            VerifyError::UnknownAuthority(Some((reason, name))) => write!(
                f,
                "x509: certificate signed by unknown authority (possibly because of {} while \
                 trying to verify candidate authority certificate {})",
                gocompat::quote(reason),
                gocompat::quote(name)
            ),
            VerifyError::Hostname(message) => f.write_str(message),
            VerifyError::UnhandledCriticalExtension => {
                f.write_str("x509: unhandled critical extension")
            }
            VerifyError::NotAuthorizedToSign => {
                f.write_str("x509: certificate is not authorized to sign other certificates")
            }
            VerifyError::TooManyIntermediates => {
                f.write_str("x509: too many intermediates for path length constraint")
            }
            VerifyError::TooManyCandidates => f.write_str(
                "x509: signature check attempts limit reached while verifying certificate chain",
            ),
            VerifyError::IncompatibleUsage => {
                f.write_str("x509: certificate specifies an incompatible key usage")
            }
            VerifyError::NameConstraint(detail) => {
                write!(
                    f,
                    "x509: a root or intermediate certificate is not authorized to sign for this \
                     name: {detail}"
                )
            }
            VerifyError::InvalidPolicies { usage, policies } => {
                f.write_str("x509: no valid chains built: ")?;
                if *usage > 0 {
                    write!(f, "{usage} candidate chains with incompatible key usage, ")?;
                }
                write!(f, "{policies} candidate chains with invalid policies")
            }
        }
    }
}
