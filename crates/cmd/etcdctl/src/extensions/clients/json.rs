//! Formats the clients as the object that `docs/reference/json.md` describes.

use crate::model::clients::{Clients, Connected, List, Rejected, Validity};
use api::pb::oxetcdpb::ClientCertificate;
use serde_json::{Value, json};

impl Clients<'_> {
    /// Returns the lists as `-w json` and the console receive them.
    pub fn to_json(&self) -> Value {
        let members = self.reports.iter().map(|(member, report)| {
            json!({"name": member.display_name(), "rejectionsWindowMs": report.rejections_window_ms})
        });
        let gaps = self.gaps.iter().map(|gap| {
            let member = gap.member.map(|member| member.display_name());
            let list = gap.list.map(|list| match list {
                List::Connected => "clients",
                List::Rejected => "rejections",
            });
            json!({"member": member, "list": list, "problem": gap.text})
        });

        json!({
            "complete": self.is_complete(List::Connected),
            "rejectionsComplete": self.is_complete(List::Rejected),
            "gaps": Vec::from_iter(gaps),
            "members": Vec::from_iter(members),
            "clients": Vec::from_iter(self.connected.iter().map(connected)),
            "rejections": Vec::from_iter(self.rejected.iter().map(rejected)),
        })
    }
}

fn connected(row: &Connected<'_>) -> Value {
    let group = row.group;
    json!({
        "member": row.member.display_name(),
        "host": group.host,
        "ports": group.ports,
        "connections": group.connections,
        "watchers": group.watchers,
        "user": group.user,
        "certificate": group.certificate.as_ref().map(certificate),
        "validity": row.validity().map(Validity::name),
        "expiresInSeconds": row.seconds_left(),
        "reconnect": row.reconnect(),
        "reason": group.refusal.as_ref().map(|cause| &cause.reason),
        "error": group.refusal.as_ref().map(|cause| &cause.error),
    })
}

fn rejected(row: &Rejected<'_>) -> Value {
    let rejection = row.rejection;
    json!({
        "member": row.member.display_name(),
        "host": rejection.host,
        "user": rejection.user,
        "certificate": rejection.certificate.as_ref().map(certificate),
        "attempts": rejection.attempts,
        "ageMs": rejection.age_ms,
        "reason": rejection.cause.as_ref().map(|cause| &cause.reason),
        "error": rejection.cause.as_ref().map(|cause| &cause.error),
    })
}

fn certificate(certificate: &ClientCertificate) -> Value {
    let time = |seconds| jiff::Timestamp::from_second(seconds).unwrap_or(jiff::Timestamp::MAX);
    json!({
        "name": certificate.name,
        "issuer": certificate.issuer,
        "issuerKeyId": certificate.issuer_key_id,
        "notBefore": format!("{:.0}", time(certificate.not_before)),
        "notAfter": format!("{:.0}", time(certificate.not_after)),
    })
}
