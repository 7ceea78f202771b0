//! The doctor's rules for the links between members, their TLS files and their settings.
//!
//! Members keep their connections for months, so a bad certificate has no effect until a restart.
//! Each oxetcd member therefore opens a new connection to each peer when it is inspected.

use super::finding::Severity::{Critical, Note, Warning};
use super::finding::{Finding, cluster_finding, names};
use crate::model::links::{GUESSED_REASON, links, rejections};
use crate::model::{Diagnostics, Member, texts};
use api::pb::oxetcdpb::DialFailure;
use std::collections::{BTreeMap, BTreeSet};

/// A certificate that expires in fewer than this many days is reported as a warning.
pub(super) const DAYS_WARNING: i64 = 30;
/// A certificate that expires in fewer than this many days is reported as critical.
pub(super) const DAYS_CRITICAL: i64 = 3;

pub(super) fn check(diagnostics: &Diagnostics, findings: &mut Vec<Finding>) {
    findings.extend(untrusted_certificates(diagnostics));
    findings.extend(unchecked_members(diagnostics));
    check_links(diagnostics, findings);

    for member in &diagnostics.members {
        check_files(member, findings);
        check_settings(member, findings);
    }
}

/// Names the members with peer TLS that have not tested their links.
fn unchecked_members(diagnostics: &Diagnostics) -> Option<Finding> {
    let unchecked = names(diagnostics.members.iter().filter(|member| {
        let uses_tls = member.peer_urls.iter().any(|url| url.starts_with("https:"));
        uses_tls && member.is_running() && member.inspection.is_none()
    }));
    if unchecked.is_empty() || diagnostics.members.len() == 1 {
        return None;
    }

    let problem = format!("new peer connections from {unchecked} were not tested");
    let remedy = "none for Go etcd, which lacks this test; for oxetcd, run the check again, as \
                  root if auth is enabled";
    Some(cluster_finding(Note, "peer-trust", problem, remedy))
}

fn untrusted_certificates(diagnostics: &Diagnostics) -> Option<Finding> {
    let rejections = Vec::from_iter(rejections(diagnostics));
    // The verifier's own reason is longer and more exact than the alert that it sends.
    let reasons = rejections.iter().map(|rejection| rejection.reason);
    let reason = reasons.max_by_key(|reason| (*reason != GUESSED_REASON, reason.len()))?;

    let mut verifiers_of = BTreeMap::<String, BTreeSet<String>>::new();
    for rejection in &rejections {
        let verifiers = verifiers_of.entry(diagnostics.name_of(rejection.holder)).or_default();
        verifiers.insert(diagnostics.name_of(rejection.verifier));
    }

    let clauses = verifiers_of.into_iter().map(|(holder, verifiers)| {
        format!("of {holder} is rejected by {}", Vec::from_iter(verifiers).join(", "))
    });
    let clauses = Vec::from_iter(clauses).join("; that ");

    let effect = match rejections.iter().all(|rejection| rejection.is_latent) {
        true => "Old connections still work, but a member that restarts cannot rejoin",
        false => "These members cannot replicate to each other",
    };
    let problem = format!("the peer certificate {clauses} ({reason}). {effect}");
    let remedy = "restart no member yet. Install a --peer-cert-file that is valid for the peer URL, \
                  from a CA in every member's --peer-trusted-ca-file, or correct that CA file \
                  or --peer-cert-allowed-*. Files are reloaded, except for Go etcd's CA file";
    Some(cluster_finding(Critical, "peer-trust", problem, remedy))
}

/// Reports running members between which a new connection fails for another reason.
fn check_links(diagnostics: &Diagnostics, findings: &mut Vec<Finding>) {
    for (dialer, link) in links(diagnostics).filter(|(_, link)| !link.dial_error.is_empty()) {
        let Some(peer) = diagnostics.members.iter().find(|m| m.id == link.member_id) else {
            continue;
        };

        // Other findings cover a member that is down or cut off, and a rejected certificate. The
        // dialer may see only a reset in place of the alert.
        let follows_leader = |m: &Member| m.is_running() && m.role() != "no leader";
        let pair = [dialer.id, peer.id];
        let is_untrusted =
            rejections(diagnostics).any(|r| pair.contains(&r.holder) && pair.contains(&r.verifier));
        let is_only_slow =
            link.outage.is_none() && texts::dial_failure(link) == Some(DialFailure::TimedOut);
        if !follows_leader(dialer) || !follows_leader(peer) || is_untrusted || is_only_slow {
            continue;
        }

        let name = peer.display_name();
        let problem = format!("a new connection to {name} fails ({})", link.dial_error);
        let remedy = format!(
            "restart neither member yet. Check the network and the peer URL, and look for \
             \"rejected connection\" in the log of {name}"
        );
        findings.push(dialer.finding(Warning, "peer-link", problem, remedy));
    }
}

/// Checks the TLS files that this host does not see in its own handshake with `member`.
fn check_files(member: &Member, findings: &mut Vec<Finding>) {
    const EXPIRY: &str = "oxetcd_tls_certificate_expiry_days";
    let Ok(scrape) = &member.scrape else { return };

    let sides = scrape.metrics.by_label(EXPIRY, "side");
    for ((file, days), (side, _)) in scrape.metrics.by_label(EXPIRY, "file").zip(sides) {
        let days = days as i64;
        let is_reported = side == "client" && scrape.certificate_days == Some(days);
        if days >= DAYS_WARNING || is_reported {
            continue;
        }

        let severity = if days < DAYS_CRITICAL { Critical } else { Warning };
        let when = if days < 0 { "has expired".into() } else { format!("expires in {days} days") };
        let problem = format!("a certificate in the {side} TLS file {file} {when}");
        let remedy = "renew it; the file is reloaded without a restart";
        findings.push(member.finding(severity, "certificate", problem, remedy));
    }

    let stale = scrape.metrics.by_label("oxetcd_tls_files_stale", "side");
    for (side, _) in stale.filter(|(_, is_stale)| *is_stale == 1.0) {
        let problem = format!(
            "its {side} certificate, key or CA files have changed but are unusable, so it would not restart"
        );
        let remedy = "correct the file that the error in the member's log names";
        findings.push(member.finding(Warning, "certificate", problem, remedy));
    }
}

/// Passes on what `member` has found in its own configuration.
fn check_settings(member: &Member, findings: &mut Vec<Finding>) {
    for warning in member.inspection.iter().flat_map(|inspection| &inspection.setting_warnings) {
        findings.push(member.finding(Warning, "settings", &warning.problem, &warning.remedy));
    }
}
