//! Merges the members' reports on their clients, and says what is missing from them.

use super::{Member, is_oxetcd};
use api::pb::oxetcdpb::{ClientCertificate, ClientRejection, ClientReport, ConnectionGroup};
use member::connections::urgency;
use tls::RejectionKind;

/// Time before its expiry from which a certificate counts as expiring, in seconds.
const EXPIRY_NOTICE_S: i64 = 30 * 86_400;
/// Maximum number of characters that are shown of a name or an error.
const CHARS_MAX: usize = 80;
/// Longest lifetime of a certificate that is taken to be renewed automatically, in seconds.
const SHORT_LIFETIME_S: i64 = 7 * 86_400;

/// The clients of a whole cluster.
#[derive(Debug, Default)]
pub struct Clients<'a> {
    /// The members that have listed their clients.
    pub reports: Vec<(&'a Member, &'a ClientReport)>,
    /// Those that would be refused come first, then those whose certificate expires first.
    pub connected: Vec<Connected<'a>>,
    /// Newest first.
    pub rejected: Vec<Rejected<'a>>,
    /// Why the lists are incomplete. Empty if they are complete.
    pub gaps: Vec<Gap<'a>>,
}

/// The connections of one client to one member.
#[derive(Debug)]
pub struct Connected<'a> {
    pub member: &'a Member,
    pub group: &'a ConnectionGroup,
    /// The member's clock, in Unix seconds.
    pub now: i64,
}

/// The failed attempts of one client at one member.
#[derive(Debug)]
pub struct Rejected<'a> {
    pub member: &'a Member,
    pub rejection: &'a ClientRejection,
}

/// Something that the lists lack.
#[derive(Debug)]
pub struct Gap<'a> {
    /// The member that it concerns, or `None` for the whole cluster.
    pub member: Option<&'a Member>,
    /// The list that it concerns, or `None` for both.
    pub list: Option<List>,
    /// A sentence that names the member and the cause.
    pub text: String,
}

/// One of the two lists. Any host can overflow that of the rejections, so its gaps must not affect
/// the other list or the exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum List {
    Connected,
    Rejected,
}

/// How near a certificate is to its expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Validity {
    Valid,
    Expiring,
    Expired,
    /// A short-lived certificate has expired. Connections routinely outlive those.
    Outlived,
}

impl Validity {
    /// Classifies `certificate` at `now`, in Unix seconds.
    fn of(certificate: &ClientCertificate, now: i64) -> Validity {
        let lifetime_s = certificate.not_after.saturating_sub(certificate.not_before);
        let left_s = certificate.not_after.saturating_sub(now);

        // Tools renew a certificate when a half or a third of its lifetime is left.
        let notice_s = EXPIRY_NOTICE_S.min(lifetime_s / 4);
        match (lifetime_s <= SHORT_LIFETIME_S, left_s < 0) {
            (true, true) => Validity::Outlived,
            (false, true) => Validity::Expired,
            (false, false) if left_s < notice_s => Validity::Expiring,
            (_, false) => Validity::Valid,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Validity::Valid => "valid",
            Validity::Expiring => "expiring",
            Validity::Expired => "expired",
            Validity::Outlived => "outlived",
        }
    }
}

impl Connected<'_> {
    /// Returns how near the certificate is to its expiry, if there is one.
    pub fn validity(&self) -> Option<Validity> {
        Some(Validity::of(self.group.certificate.as_ref()?, self.now))
    }

    /// Returns whether a new handshake would fail for another reason than the expiry of the
    /// client's own certificate.
    pub fn is_untrusted(&self) -> bool {
        let Some(cause) = &self.group.refusal else { return false };

        let has_expired = self.seconds_left().is_some_and(|seconds| seconds <= 0);
        !has_expired || cause.reason != RejectionKind::Expired.name()
    }

    /// Returns the seconds until the certificate expires, which are negative once it has.
    pub fn seconds_left(&self) -> Option<i64> {
        Some(self.group.certificate.as_ref()?.not_after.saturating_sub(self.now))
    }

    /// Returns what a new handshake would make of the certificate, if there is one: `accepted`,
    /// `refused` or `unchecked`.
    pub fn reconnect(&self) -> Option<&'static str> {
        self.group.certificate.as_ref()?;
        Some(match &self.group.refusal {
            Some(_) => "refused",
            None if self.group.is_unchecked => "unchecked",
            None => "accepted",
        })
    }
}

impl<'a> Clients<'a> {
    /// Merges the reports of `members`.
    pub fn of(members: &'a [Member]) -> Clients<'a> {
        let mut clients = Clients::default();
        let is_listed = members.iter().any(|member| member.is_listed);

        for member in members {
            match member.inspection.as_ref().and_then(|inspection| inspection.clients.as_ref()) {
                Some(report) => clients.add(member, report),
                // An endpoint that has failed and is no listed member hides no client.
                None if is_listed && !member.is_listed => {}
                None => clients.add_gap(member, None, &why_missing(member)),
            }
        }

        if !is_listed && !clients.reports.is_empty() {
            let text = "no endpoint returned the member list, so there may be other members".into();
            clients.gaps.push(Gap { member: None, list: None, text });
        }

        clients.connected.sort_by_key(|connected| urgency(connected.group));
        clients.rejected.sort_by_key(|rejected| rejected.rejection.age_ms);
        clients
    }

    /// Returns the reasons for which `list` is incomplete.
    pub fn gaps_in(&self, list: List) -> impl Iterator<Item = &Gap<'a>> {
        self.gaps.iter().filter(move |gap| gap.list.is_none_or(|own| own == list))
    }

    /// Returns whether `list` has no gaps.
    pub fn is_complete(&self, list: List) -> bool {
        self.gaps_in(list).next().is_none()
    }

    fn add(&mut self, member: &'a Member, report: &'a ClientReport) {
        let connected = |group| Connected { member, group, now: report.now };
        let rejected = |rejection| Rejected { member, rejection };
        self.reports.push((member, report));
        self.connected.extend(report.groups.iter().map(connected));
        self.rejected.extend(report.rejections.iter().map(rejected));

        if report.omitted_connections > 0 {
            let count = report.omitted_connections;
            let problem = format!("has {count} more connections than it can list");
            self.add_gap(member, Some(List::Connected), &problem);
        }
        if report.groups.iter().any(|group| group.is_unchecked) {
            let problem = "has not verified all certificates yet; run the command again";
            self.add_gap(member, Some(List::Connected), problem);
        }
        if report.has_dropped_rejections {
            let problem = "has rejected more clients than it can list; see its log";
            self.add_gap(member, Some(List::Rejected), problem);
        }
    }

    fn add_gap(&mut self, member: &'a Member, list: Option<List>, problem: &str) {
        let text = format!("{} {problem}", member.display_name());
        self.gaps.push(Gap { member: Some(member), list, text });
    }
}

/// Says why `member` has not listed its clients, as a sentence without its subject.
fn why_missing(member: &Member) -> String {
    match (&member.state, &member.activity) {
        (Err(reason), _) if member.needs_login => format!("has refused the request: {reason}"),
        (Err(reason), _) => format!("is unreachable: {reason}"),
        _ if member.is_namespaced => "is a proxy with a namespace; ask a member".into(),
        _ if member.inspection.is_some() => {
            "did not list its clients in time; run the command again".into()
        }
        (_, Some(Err(reason))) => format!("lists its clients only for the root role ({reason})"),
        // Only an answer of Unimplemented leaves the limits unset.
        _ if member.limits.is_none() && !is_oxetcd(member) => {
            "runs Go etcd, which does not list its clients".into()
        }
        _ => "did not list its clients in time; raise --command-timeout".into(),
    }
}

/// Returns the name of a client's host.
pub fn host_name(host: &str) -> String {
    if host.is_empty() { "unix socket".to_owned() } else { escaped(host) }
}

/// Returns the start of a client's text, with escapes for quotes and invisible characters, so that
/// it can neither control the terminal nor reorder a line.
pub fn escaped(text: &str) -> String {
    let start = String::from_iter(text.chars().take(CHARS_MAX));
    let ellipsis = if start.len() < text.len() { "…" } else { "" };
    format!("{}{ellipsis}", start.escape_debug())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::State;
    use api::pb::oxetcdpb::Inspection;

    const DAY_S: i64 = 86_400;

    fn running() -> Member {
        Member {
            name: "m1".into(),
            is_listed: true,
            state: Ok(State::default()),
            ..Member::default()
        }
    }

    fn with_report(clients: Option<ClientReport>) -> Member {
        Member { inspection: Some(Inspection { clients, ..Inspection::default() }), ..running() }
    }

    #[test]
    fn every_incomplete_report_is_a_gap_with_its_cause() {
        let complete = ClientReport::default;
        let unchecked = vec![ConnectionGroup { is_unchecked: true, ..ConnectionGroup::default() }];
        let omitted = ClientReport { omitted_connections: 7, ..complete() };
        let dropped = ClientReport { has_dropped_rejections: true, ..complete() };

        for (member, cause) in [
            (running(), "m1 runs Go etcd"),
            (with_report(None), "in time"),
            (Member { state: Err("refused".into()), ..running() }, "m1 is unreachable: refused"),
            (Member { activity: Some(Err("denied".into())), ..running() }, "root role"),
            (Member { limits: Some(Err("timed out".into())), ..running() }, "in time"),
            (Member { is_listed: false, ..with_report(Some(complete())) }, "other members"),
            (with_report(Some(omitted)), "7 more connections"),
            (with_report(Some(dropped)), "rejected more clients"),
            (with_report(Some(ClientReport { groups: unchecked, ..complete() })), "not verified"),
        ] {
            let members = [member];
            let gaps = Clients::of(&members).gaps;
            assert!(gaps.len() == 1 && gaps[0].text.contains(cause), "{cause}: {gaps:?}");
        }

        let members = [with_report(Some(complete())), Member::default()];
        assert!(Clients::of(&members).gaps.is_empty());
    }

    #[test]
    fn overflow_of_one_list_leaves_the_other_complete() {
        let dropped = ClientReport { has_dropped_rejections: true, ..ClientReport::default() };
        let omitted = ClientReport { omitted_connections: 7, ..ClientReport::default() };

        for (report, connected, rejected) in [(dropped, true, false), (omitted, false, true)] {
            let members = [with_report(Some(report))];
            let clients = Clients::of(&members);

            let json = clients.to_json();
            assert_eq!(json["complete"], connected);
            assert_eq!(json["rejectionsComplete"], rejected);

            let table = crate::extensions::clients::table::render(&clients);
            assert_eq!(table.contains("Connected to m1:"), connected, "{table}");
            assert_eq!(table.contains("in the last hour:"), rejected, "{table}");
            assert_eq!(table.contains("m1 has rejected more"), !rejected, "{table}");
        }
    }

    #[test]
    fn text_of_a_client_is_escaped_and_cut() {
        assert_eq!(escaped("a\x1b[2J\n\u{202e}\"é"), r#"a\u{1b}[2J\n\u{202e}\"é"#);
        assert_eq!(escaped(&"é".repeat(200)), "é".repeat(CHARS_MAX) + "…");
    }

    #[test]
    fn notice_of_an_expiry_follows_the_lifetime() {
        for (lifetime_days, left_days, expected) in [
            (365, 30, Validity::Valid),
            (365, 29, Validity::Expiring),
            (365, -1, Validity::Expired),
            (90, 29, Validity::Valid),
            (90, 22, Validity::Expiring),
            (7, 1, Validity::Valid),
            (7, -1, Validity::Outlived),
        ] {
            let not_after = lifetime_days * DAY_S;
            let certificate = ClientCertificate { not_after, ..ClientCertificate::default() };

            let validity = Validity::of(&certificate, not_after - left_days * DAY_S);
            assert_eq!(validity, expected, "{lifetime_days} {left_days}");
        }
    }
}
