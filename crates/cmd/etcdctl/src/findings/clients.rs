//! The doctor's rules for clients that are locked out, or will be once they reconnect.
//!
//! Only a client that a member has once accepted can make a finding critical. Any host can cause a
//! rejection and choose its names, so those never appear in a remedy, which supplies commands.

use super::finding::Severity::{Critical, Note, Warning};
use super::finding::{Finding, cluster_finding};
use crate::model::clients::{Clients, Connected, List, Rejected, Validity, escaped, host_name};
use crate::model::{Diagnostics, Member};
use crate::output::text::age;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Time after its latest attempt for which a rejected client is reported, in milliseconds. A gRPC
/// client that is still locked out tries again at least every 144 s.
const RECENT_MS: u64 = 300_000;
/// Maximum number of clients that a finding names. `etcdctl clients` lists the rest.
const NAMED_MAX: usize = 3;

/// The check for connections that a new handshake would refuse.
pub(super) const TRUST: &str = "client-trust";
/// The check for clients that were rejected recently.
pub(super) const REJECTED: &str = "client-rejected";

pub(super) fn check(diagnostics: &Diagnostics, findings: &mut Vec<Finding>) {
    let clients = Clients::of(&diagnostics.members);

    findings.extend(untrusted(&clients));
    findings.extend(expiring(&clients));
    findings.extend(outlived(&clients));
    findings.extend(rejected(&clients));
    findings.extend(unchecked(&clients));
}

/// Returns whether a connected client has a certificate that has expired and was not short-lived.
pub(super) fn has_expired_certificate(diagnostics: &Diagnostics) -> bool {
    let clients = Clients::of(&diagnostics.members);
    clients.connected.iter().any(|row| row.validity() == Some(Validity::Expired))
}

/// Reports the connections that would be refused for another reason than their own expiry.
fn untrusted(clients: &Clients<'_>) -> Option<Finding> {
    let describe = |row: &Connected<'_>| {
        let cause = row.group.refusal.as_ref()?;
        row.is_untrusted().then(|| format!("{} ({})", holder(row), escaped(&cause.reason)))
    };
    let list = list(clients.connected.iter().filter_map(describe))?;

    let problem = format!(
        "the members' current TLS files would refuse these connected clients: {list}. Their \
         connections still work, but a restart of a member locks them out"
    );
    let remedy = "restart no member yet. Give each client a certificate that the members accept and \
                  restart that client, or add its CA to --trusted-ca-file again. To cut such a \
                  client off instead, restart its member. To see the members, run: etcdctl clients";
    Some(cluster_finding(Critical, TRUST, problem, remedy))
}

/// Reports the certificates that expire soon or have expired. That is never critical, because the
/// client may have loaded a new one since it connected.
fn expiring(clients: &Clients<'_>) -> Option<Finding> {
    let describe = |row: &Connected<'_>| {
        let distance = age(Duration::from_secs(row.seconds_left()?.unsigned_abs()));
        match row.validity()? {
            Validity::Expiring => Some(format!("{} (expires in {distance})", holder(row))),
            Validity::Expired => Some(format!("{} (expired {distance} ago)", holder(row))),
            Validity::Valid | Validity::Outlived => None,
        }
    };
    let list = list(clients.connected.iter().filter_map(describe))?;

    let problem =
        format!("these clients have certificates that expire soon or have expired: {list}");
    let remedy = "renew each certificate and restart its client, because a connection shows the \
                  certificate with which it was opened. For details, run: etcdctl clients";
    Some(cluster_finding(Warning, "client-certificate", problem, remedy))
}

fn outlived(clients: &Clients<'_>) -> Option<Finding> {
    let trusted = clients.connected.iter().filter(|row| !row.is_untrusted());
    let rows = trusted.filter(|row| row.validity() == Some(Validity::Outlived));
    let list = list(rows.map(holder))?;

    let problem = format!("these connections have outlived a short-lived certificate: {list}");
    let remedy = "none is needed if the clients renew their certificates automatically";
    Some(cluster_finding(Note, "client-certificate", problem, remedy))
}

/// Reports the recent rejections. A single attempt, such as a mistyped password, is only a note.
///
/// The reason does not show whether a client is locked out. For example, a Go client presents no
/// certificate once the member has stopped naming its CA.
fn rejected(clients: &Clients<'_>) -> Option<Finding> {
    let recent = || clients.rejected.iter().filter(|row| row.rejection.age_ms < RECENT_MS);

    // A client's attempts may be spread over the members.
    let mut attempts = BTreeMap::<String, u64>::new();
    for row in recent() {
        let sum = attempts.entry(describe_rejection(row)).or_default();
        *sum = sum.saturating_add(row.rejection.attempts);
    }

    let (repeated, single): (Vec<_>, Vec<_>) =
        recent().map(describe_rejection).partition(|client| attempts[client] > 1);
    let severity = if repeated.is_empty() { Note } else { Warning };
    let list = list(repeated.into_iter().chain(single))?;

    let window = age(Duration::from_millis(RECENT_MS));
    let problem = format!("these clients have failed to connect in the last {window}: {list}");
    let remedy = "if a client is yours, correct its certificate, its CA file or its password; \
                  otherwise restrict access to the client port. For the errors, run: etcdctl \
                  clients -w json";
    Some(cluster_finding(severity, REJECTED, problem, remedy))
}

/// Says whose clients were not checked, where those may have certificates. Other findings cover a
/// member that is down.
fn unchecked(clients: &Clients<'_>) -> Option<Finding> {
    let may_have_certificates = |member: &Member| member.is_running() && member.serves_tls();

    let gaps = clients
        .gaps_in(List::Connected)
        .filter(|gap| gap.member.is_some_and(may_have_certificates));
    let gaps = Vec::from_iter(gaps.map(|gap| gap.text.as_str()));
    if gaps.is_empty() {
        return None;
    }

    let problem =
        format!("not all clients and their certificates were checked: {}", gaps.join(". "));
    let remedy = "before you remove a CA, check the certificates of those clients on their hosts";
    Some(cluster_finding(Note, "clients", problem, remedy))
}

impl Member {
    /// Returns whether the member advertises a client URL with TLS, or was contacted at one.
    fn serves_tls(&self) -> bool {
        let listed = self.state.iter().flat_map(|state| &state.members);
        let advertised = listed.filter(|own| own.id == self.id).flat_map(|own| &own.client_ur_ls);

        let is_tls = |url: &String| url.starts_with("https:") || url.starts_with("unixs:");
        advertised.chain([&self.endpoint]).any(is_tls)
    }
}

/// Names a connected client by its certificate and its host.
fn holder(row: &Connected<'_>) -> String {
    let name = row.group.certificate.as_ref().map_or("", |certificate| &certificate.name);
    format!("\"{}\" at {}", escaped(name), host_name(&row.group.host))
}

fn describe_rejection(row: &Rejected<'_>) -> String {
    let rejection = row.rejection;
    let host = host_name(&rejection.host);
    let reason = escaped(rejection.cause.as_ref().map_or("", |cause| &cause.reason));

    let name = match &rejection.certificate {
        Some(certificate) if rejection.user.is_empty() => &certificate.name,
        _ => &rejection.user,
    };

    if name.is_empty() {
        return format!("{host} ({reason})");
    }
    format!("\"{}\" at {host} ({reason})", escaped(name))
}

/// Joins the first distinct `clients`, and counts the others. Returns `None` if there are none.
fn list(clients: impl Iterator<Item = String>) -> Option<String> {
    let mut seen = BTreeSet::new();
    let mut named = Vec::from_iter(clients.filter(|client| seen.insert(client.clone())));

    if named.len() > NAMED_MAX {
        named.truncate(NAMED_MAX);
        named.push(format!("and {} more", seen.len() - NAMED_MAX));
    }
    (!named.is_empty()).then(|| named.join(", "))
}

#[cfg(test)]
mod tests {
    use super::super::availability::with_working_members;
    use super::*;
    use crate::findings::Severity;
    use crate::model::State;
    use api::pb::oxetcdpb::{
        ClientCertificate, ClientRejection, ClientReport, ConnectionGroup, Inspection,
        RejectionCause,
    };

    const DAY_S: i64 = 86_400;

    fn findings(endpoint: &str, clients: Option<ClientReport>) -> Vec<Finding> {
        let member = Member {
            endpoint: endpoint.into(),
            is_listed: true,
            state: Ok(State::default()),
            inspection: Some(Inspection { clients, ..Inspection::default() }),
            ..Member::default()
        };

        let mut findings = Vec::new();
        check(&Diagnostics { members: vec![member], ..Diagnostics::default() }, &mut findings);
        findings
    }

    fn keys(report: ClientReport) -> Vec<(Severity, &'static str)> {
        Vec::from_iter(findings("", Some(report)).iter().map(|f| (f.severity, f.check)))
    }

    fn cause(reason: &str) -> Option<RejectionCause> {
        (!reason.is_empty()).then(|| RejectionCause { reason: reason.into(), error: String::new() })
    }

    #[test]
    fn connection_is_critical_only_if_more_than_its_own_expiry_would_refuse_it() {
        for (days, reason, expected) in [
            ((-100, 265), "", None),
            ((-100, 265), "unknown_authority", Some((Critical, TRUST))),
            ((-100, 265), "revoked", Some((Critical, TRUST))),
            // The CA has expired.
            ((-100, 265), "expired", Some((Critical, TRUST))),
            ((-364, 1), "", Some((Warning, "client-certificate"))),
            ((-366, -1), "expired", Some((Warning, "client-certificate"))),
            ((-2, -1), "expired", Some((Note, "client-certificate"))),
            ((-2, -1), "unknown_authority", Some((Critical, TRUST))),
            ((-2, -1), "revoked", Some((Critical, TRUST))),
        ] {
            let certificate = Some(ClientCertificate {
                not_before: days.0 * DAY_S,
                not_after: days.1 * DAY_S,
                ..ClientCertificate::default()
            });
            let group =
                ConnectionGroup { certificate, refusal: cause(reason), ..Default::default() };

            let report = ClientReport { groups: vec![group], ..ClientReport::default() };
            assert_eq!(keys(report), Vec::from_iter(expected), "{days:?} {reason}");
        }
    }

    #[test]
    fn expired_certificate_changes_the_headline_unless_it_was_short_lived() {
        for (days, is_healthy) in [((-366, -1), false), ((-364, 1), true), ((-2, -1), true)] {
            let certificate = Some(ClientCertificate {
                not_before: days.0 * DAY_S,
                not_after: days.1 * DAY_S,
                ..ClientCertificate::default()
            });
            let groups = vec![ConnectionGroup { certificate, ..Default::default() }];
            let clients = Some(ClientReport { groups, ..ClientReport::default() });
            let inspection = Some(Inspection { clients, ..Inspection::default() });
            let members = vec![Member { inspection, ..Member::default() }];

            let diagnostics = Diagnostics { members, ..Diagnostics::default() };
            let (text, severity) = with_working_members(&diagnostics, &[]);
            assert_eq!(text == "Clients can read and write.", is_healthy, "{days:?}");
            assert_eq!(severity, (!is_healthy).then_some(Warning), "{days:?}");
        }
    }

    #[test]
    fn recent_rejection_is_a_warning_if_it_is_repeated_whatever_its_reason() {
        for reason in ["unknown_authority", "no_certificate", "handshake", "login"] {
            for (attempts_by_member, age_ms, expected) in [
                (&[1][..], 0, Some(Note)),
                (&[2], 0, Some(Warning)),
                (&[1, 1], 0, Some(Warning)),
                (&[u64::MAX, 1], 0, Some(Warning)),
                (&[2], RECENT_MS, None),
            ] {
                let rejection = |&attempts| ClientRejection {
                    certificate: (reason == "unknown_authority").then(ClientCertificate::default),
                    cause: cause(reason),
                    attempts,
                    age_ms,
                    ..ClientRejection::default()
                };
                let rejections = attempts_by_member.iter().map(rejection).collect();

                let report = ClientReport { rejections, ..ClientReport::default() };
                let expected = Vec::from_iter(expected.map(|severity| (severity, REJECTED)));
                assert_eq!(keys(report), expected, "{reason} {attempts_by_member:?}");
            }
        }
    }

    #[test]
    fn strangers_cause_one_short_finding_and_no_command() {
        let rejection = |n| ClientRejection {
            user: format!("{n}\"; etcdctl del --prefix /\n"),
            cause: cause("login"),
            ..ClientRejection::default()
        };
        let rejections = (0..100).map(rejection).collect();

        let findings = findings("", Some(ClientReport { rejections, ..ClientReport::default() }));
        let [finding] = &findings[..] else { panic!("{findings:?}") };
        assert!(finding.problem.contains(r#""0\"; etcdctl del --prefix /\n" at"#), "{finding:?}");
        assert!(finding.problem.ends_with("and 97 more"), "{finding:?}");
        assert_eq!(finding.commands(), ["etcdctl clients -w json"]);
    }

    #[test]
    fn member_that_lists_no_clients_is_reported_if_it_uses_tls() {
        assert!(findings("http://a:1", None).is_empty());
        assert!(findings("https://a:1", None)[0].problem.contains("did not list its clients"));
    }
}
