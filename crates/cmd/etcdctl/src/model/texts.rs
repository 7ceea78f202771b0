//! Parses the error texts for which Go etcd or oxetcd 0.2.0 sends no typed field.

use api::pb::oxetcdpb::{DialFailure, PeerLink};

/// What precedes the problem with a certificate in a dial error, the most specific first.
const OWN_VERDICTS: [&str; 2] = ["x509: ", "to verify certificate: "];
const ALERT: &str = "remote error: tls: ";
/// How hyper's errors for a closed connection begin.
const CLOSED: [&str; 5] = [
    "connection closed",
    "connection error",
    "channel closed",
    "operation was canceled",
    "error writing",
];

/// Returns why the new connection of `link` has failed, or `None` if it has succeeded.
pub fn dial_failure(link: &PeerLink) -> Option<DialFailure> {
    let text = link.dial_error.as_str();
    Some(match link.dial_failure() {
        _ if text.is_empty() => return None,
        DialFailure::Unspecified => parse_dial_error(text),
        kind => kind,
    })
}

fn parse_dial_error(text: &str) -> DialFailure {
    if OWN_VERDICTS.iter().any(|verdict| text.contains(verdict)) {
        DialFailure::PeerUntrusted
    } else if text.split_once(ALERT).is_some_and(|(_, alert)| alert.contains("certificate")) {
        DialFailure::DialerUntrusted
    } else if text.ends_with("timed out") || text.ends_with("timeout") {
        DialFailure::TimedOut
    } else if CLOSED.iter().any(|start| text.starts_with(start)) {
        DialFailure::Closed
    } else if text.contains(": Connection refused") && !text.contains(": proxyconnect ") {
        DialFailure::Refused
    } else {
        DialFailure::Other
    }
}

/// Returns the part of a dial error that describes a certificate, for display.
pub fn certificate_problem(text: &str) -> &str {
    let mut starts = OWN_VERDICTS.into_iter().chain([ALERT]);
    starts.find_map(|start| text.split_once(start)).map_or(text, |(_, problem)| problem)
}

/// Parses an entry of the Status errors into the alarm type and the ID of the member that raised
/// it.
pub fn parse_alarm(error: &str) -> Option<(String, u64)> {
    let (raiser, alarm) = error.split_once("alarm:")?;

    // Protobuf's text format omits an ID of 0.
    let id = if raiser.is_empty() { "0" } else { raiser.strip_prefix("memberID:")? };
    Some((alarm.trim().to_owned(), id.trim().parse().ok()?))
}

/// Returns whether an entry of the Status errors is an alarm or the lack of a leader.
pub fn is_alarm_or_no_leader(error: &str) -> bool {
    parse_alarm(error).is_some() || error == api::Error::NoLeader.message()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_parsed_only_if_the_member_sends_no_kind() {
        use DialFailure as F;

        for (text, expected) in [
            (
                "dial https://a:1: tls: failed to verify certificate: x509: expired",
                F::PeerUntrusted,
            ),
            ("remote error: tls: unknown certificate authority", F::DialerUntrusted),
            ("remote error: tls: handshake failure", F::Other),
            ("connection closed before message completed", F::Closed),
            ("dial https://refused:1: i/o timeout", F::TimedOut),
            ("dial https://timeout:1: Connection refused (os error 111)", F::Refused),
            ("dial https://refused:1: No route to host (os error 113)", F::Other),
        ] {
            let mut link = PeerLink { dial_error: text.into(), ..PeerLink::default() };
            assert_eq!(dial_failure(&link), Some(expected), "{text}");

            link.set_dial_failure(F::Tls);
            assert_eq!(dial_failure(&link), Some(F::Tls), "{text}");
        }
        assert_eq!(dial_failure(&PeerLink::default()), None);
    }
}
