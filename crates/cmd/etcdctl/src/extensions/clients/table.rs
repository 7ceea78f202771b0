//! Formats the clients for a terminal.

use crate::model::clients::{Clients, Connected, List, Rejected, escaped, host_name};
use crate::output::text::{age, aligned, masked};
use api::pb::oxetcdpb::ClientCertificate;
use member::rejections::RETENTION_MS;
use std::net::SocketAddr;
use std::time::Duration;
use tls::RejectionKind;

const CONNECTED_HEADER: &str =
    "MEMBER|ADDRESS|CONNS|WATCHERS|USER|CERTIFICATE|ISSUER|EXPIRES|RECONNECT";
const REJECTED_HEADER: &str = "MEMBER|ADDRESS|ATTEMPTS|LATEST|USER|CERTIFICATE|ISSUER|REASON";
/// Number of characters that are shown of an issuer's key ID, which make four bytes.
const KEY_ID_CHARS: usize = 11;

/// Returns the tables, or nothing if no member has listed its clients.
pub fn render(clients: &Clients<'_>) -> String {
    if clients.reports.is_empty() {
        return String::new();
    }

    let names = Vec::from_iter(clients.reports.iter().map(|(member, _)| member.display_name()));
    let names = masked(&names.join(", "));
    let scope = |list| if clients.is_complete(list) { "" } else { " (incomplete)" };

    let mut text = format!("Connected to {names}{}:\n", scope(List::Connected));
    text += &table(CONNECTED_HEADER, clients.connected.iter().map(connected));
    text += &format!("\nRejected by {names} in the last hour{}:\n", scope(List::Rejected));
    text += &table(REJECTED_HEADER, clients.rejected.iter().map(rejected));

    // The command's error names the other gaps.
    for gap in clients.gaps.iter().filter(|gap| gap.list == Some(List::Rejected)) {
        text += &format!("{}.\n", masked(&gap.text));
    }
    for (member, report) in &clients.reports {
        if report.rejections_window_ms < RETENTION_MS {
            let name = masked(&member.display_name());
            let uptime = age(Duration::from_millis(report.rejections_window_ms));
            text += &format!("{name} knows only of the {uptime} since its start.\n");
        }
    }
    text
}

fn table(header: &str, rows: impl ExactSizeIterator<Item = Vec<String>>) -> String {
    if rows.len() == 0 {
        return "none\n".to_owned();
    }

    let mut table = vec![header.split('|').map(str::to_owned).collect()];
    table.extend(rows);
    aligned(&table)
}

fn connected(row: &Connected<'_>) -> Vec<String> {
    let group = row.group;
    let address = match (group.host.parse(), &group.ports[..]) {
        (Ok(ip), [port]) => SocketAddr::new(ip, *port as u16).to_string(),
        _ => host_name(&group.host),
    };
    let reconnect = match &group.refusal {
        Some(cause) => format!("REFUSED: {}", escaped(&cause.reason)),
        None => row.reconnect().unwrap_or("-").to_owned(),
    };

    let [name, issuer] = certificate_cells(group.certificate.as_ref());
    vec![
        masked(&row.member.display_name()),
        address,
        group.connections.to_string(),
        group.watchers.to_string(),
        cell(&group.user),
        name,
        issuer,
        row.seconds_left().map_or("-".to_owned(), relative_time),
        reconnect,
    ]
}

fn rejected(row: &Rejected<'_>) -> Vec<String> {
    let rejection = row.rejection;
    let cause = rejection.cause.clone().unwrap_or_default();

    // The other reasons say as much as their errors.
    let mut reason = escaped(&cause.reason);
    if [RejectionKind::Handshake, RejectionKind::BadCertificate].iter().any(|k| k.name() == reason)
    {
        reason += &format!(": {}", escaped(&cause.error));
    }

    let [name, issuer] = certificate_cells(rejection.certificate.as_ref());
    vec![
        masked(&row.member.display_name()),
        host_name(&rejection.host),
        rejection.attempts.to_string(),
        format!("{} ago", age(Duration::from_millis(rejection.age_ms))),
        cell(&rejection.user),
        name,
        issuer,
        reason,
    ]
}

/// Returns the name and the issuer.
fn certificate_cells(certificate: Option<&ClientCertificate>) -> [String; 2] {
    let Some(certificate) = certificate else { return ["-".to_owned(), "-".to_owned()] };

    let name = match certificate.name.as_str() {
        "" => "(unnamed)".to_owned(),
        name => escaped(name),
    };
    let mut issuer = cell(&certificate.issuer);
    if !certificate.issuer_key_id.is_empty() {
        issuer += &format!(" ({:.KEY_ID_CHARS$})", escaped(&certificate.issuer_key_id));
    }
    [name, issuer]
}

/// Formats a time that is `seconds` from now, such as `in 3 days` or `5 min ago`.
fn relative_time(seconds: i64) -> String {
    let distance = age(Duration::from_secs(seconds.unsigned_abs()));
    if seconds < 0 { format!("{distance} ago") } else { format!("in {distance}") }
}

fn cell(text: &str) -> String {
    if text.is_empty() { "-".to_owned() } else { escaped(text) }
}
