//! Condenses a member's open connections into a list of bounded size, with the urgent ones first.

use api::pb::oxetcdpb::{ClientCertificate, ConnectionGroup, RejectionCause};
use api::usage::NAME_MAX;
use std::collections::BTreeMap;

/// Maximum number of groups in a report. With the longest names, they take 1.4 MB, which a peer
/// can still relay.
const GROUPS_MAX: usize = 1000;
/// Maximum number of ports per group. One is enough to find the client's process on its host.
const PORTS_MAX: usize = 8;

/// One open connection.
#[derive(Clone, Debug, Default)]
pub struct Connection<'a> {
    /// The client's IP address, or an empty string for a Unix socket.
    pub host: String,
    pub port: Option<u16>,
    pub user: String,
    pub watchers: u64,
    /// The client's certificate, and what a new handshake would make of it.
    pub certificate: Option<&'a (ClientCertificate, Verdict)>,
}

/// The result of verifying the certificate of an open connection again.
#[derive(Clone, Debug)]
pub enum Verdict {
    Accepted,
    Refused(RejectionCause),
    Unchecked,
}

/// Groups the `connections` that have the same host, user and certificate. Returns the most urgent
/// groups, and the number of connections in the others.
pub fn group<'a>(connections: impl Iterator<Item = Connection<'a>>) -> (Vec<ConnectionGroup>, u64) {
    let mut groups = BTreeMap::new();
    for connection in connections {
        let certificate = connection.certificate.map(identity);
        let key = (connection.host.clone(), shortened(&connection.user), certificate);
        let group = groups.entry(key).or_insert_with(|| empty_group(&connection));

        group.connections += 1;
        group.watchers += connection.watchers;
        if group.ports.len() < PORTS_MAX {
            group.ports.extend(connection.port.map(u32::from));
        }
    }

    let mut groups = Vec::from_iter(groups.into_values());
    groups.sort_by_key(urgency);

    let omitted = groups.split_off(groups.len().min(GROUPS_MAX));
    (groups, omitted.iter().map(|group| group.connections).sum())
}

/// Returns a sort key that puts refused certificates first, and then those that expire first.
pub fn urgency(group: &ConnectionGroup) -> impl Ord + use<> {
    let not_after = group.certificate.as_ref().map_or(i64::MAX, |cert| cert.not_after);
    (group.refusal.is_none(), !group.is_unchecked, not_after)
}

/// Returns what an operator can see of a certificate. Of two that look alike, one may be revoked.
fn identity((cert, verdict): &(ClientCertificate, Verdict)) -> impl Ord {
    let verdict = match verdict {
        Verdict::Accepted => "",
        Verdict::Refused(cause) => &cause.reason,
        Verdict::Unchecked => "unchecked",
    };
    (&cert.name, &cert.issuer, &cert.issuer_key_id, cert.not_before, cert.not_after, verdict)
}

fn empty_group(connection: &Connection<'_>) -> ConnectionGroup {
    let mut group = ConnectionGroup {
        host: connection.host.clone(),
        user: shortened(&connection.user),
        ..ConnectionGroup::default()
    };
    let Some((certificate, verdict)) = connection.certificate else { return group };

    group.certificate = Some(shortened_certificate(certificate));
    match verdict {
        Verdict::Accepted => {}
        Verdict::Refused(cause) => group.refusal = Some(shortened_cause(cause)),
        Verdict::Unchecked => group.is_unchecked = true,
    }
    group
}

/// Returns a copy of at most the first [`NAME_MAX`] bytes of `text`.
pub(super) fn shortened(text: &str) -> String {
    text[..text.floor_char_boundary(NAME_MAX)].to_owned()
}

pub(super) fn shortened_certificate(certificate: &ClientCertificate) -> ClientCertificate {
    ClientCertificate {
        name: shortened(&certificate.name),
        issuer: shortened(&certificate.issuer),
        issuer_key_id: shortened(&certificate.issuer_key_id),
        ..*certificate
    }
}

pub(super) fn shortened_cause(cause: &RejectionCause) -> RejectionCause {
    RejectionCause { reason: cause.reason.clone(), error: shortened(&cause.error) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn certificate(not_after: i64, verdict: Verdict) -> (ClientCertificate, Verdict) {
        (ClientCertificate { name: "€".repeat(1000), not_after, ..Default::default() }, verdict)
    }

    fn refused() -> Verdict {
        Verdict::Refused(RejectionCause { reason: "revoked".into(), error: String::new() })
    }

    #[test]
    fn connections_of_one_client_are_one_group_unless_their_verdicts_differ() {
        let accepted = certificate(9, Verdict::Accepted);
        let revoked = certificate(9, refused());
        let connection = |port| Connection {
            port: Some(port),
            watchers: 2,
            certificate: Some(if port == 1 { &revoked } else { &accepted }),
            ..Connection::default()
        };

        let (groups, omitted) = group((1..=20).map(connection));
        let sizes = groups.iter().map(|g| (g.refusal.is_some(), g.connections, g.watchers));
        assert_eq!(Vec::from_iter(sizes), [(true, 1, 2), (false, 19, 38)]);
        assert_eq!(groups[1].ports, [2, 3, 4, 5, 6, 7, 8, 9]);
        assert_eq!(omitted, 0);
    }

    #[test]
    fn full_report_keeps_the_urgent_groups_and_counts_the_rest() {
        let certificates = [
            certificate(7, Verdict::Accepted),
            certificate(5, Verdict::Accepted),
            certificate(8, Verdict::Unchecked),
            certificate(9, refused()),
        ];
        let connection = |n: usize| Connection {
            host: format!("{n:05}"),
            certificate: n.checked_sub(GROUPS_MAX).map(|index| &certificates[index]),
            ..Connection::default()
        };

        let (groups, omitted) = group((0..GROUPS_MAX + 4).map(connection));
        assert_eq!((groups.len(), omitted), (GROUPS_MAX, 4));

        let kept = Vec::from_iter(groups.iter().filter_map(|group| group.certificate.as_ref()));
        assert_eq!(Vec::from_iter(kept.iter().map(|cert| cert.not_after)), [9, 8, 5, 7]);
        assert!(kept[0].name.len() <= NAME_MAX);
    }
}
