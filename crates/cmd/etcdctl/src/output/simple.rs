//! The `simple` output format, meant for people and for tools such as `cut`.

use super::{Health, Output, Printer, alarm_name, event_type};
use api::pb::authpb::{Permission, permission::Type};
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::KeyValue;
use client::prefix_end;

use pb::response_op::Response as OpResponse;

/// Renders a result in the `simple` format. Returns bytes, because keys and values need not be
/// UTF-8.
pub fn render(output: Output<'_>, display: &Printer) -> Vec<u8> {
    let mut out = Vec::new();
    match output {
        Output::Get(r) => get(&mut out, r, display),
        Output::Put(r) => put(&mut out, r, display.hex),
        Output::Del(r) => del(&mut out, r, display.hex),
        Output::Txn(r) => txn(&mut out, r, display),
        Output::Watch(r) => watch(&mut out, r, display.hex),
        Output::Role(name, r) => role(&mut out, name, r),
        other => out.extend_from_slice(lines(other).as_bytes()),
    }
    out
}

fn get(out: &mut Vec<u8>, r: &pb::RangeResponse, display: &Printer) {
    for kv in &r.kvs {
        if !display.value_only {
            bytes(out, &kv.key, display.hex);
        }
        bytes(out, &kv.value, display.hex);
    }
}

fn put(out: &mut Vec<u8>, r: &pb::PutResponse, hex: bool) {
    out.extend_from_slice(b"OK\n");
    if let Some(kv) = &r.prev_kv {
        pair(out, kv, hex);
    }
}

fn del(out: &mut Vec<u8>, r: &pb::DeleteRangeResponse, hex: bool) {
    out.extend_from_slice(format!("{}\n", r.deleted).as_bytes());
    for kv in &r.prev_kvs {
        pair(out, kv, hex);
    }
}

fn txn(out: &mut Vec<u8>, r: &pb::TxnResponse, display: &Printer) {
    out.extend_from_slice(if r.succeeded { b"SUCCESS\n" } else { b"FAILURE\n" });

    for response in r.responses.iter().filter_map(|r| r.response.as_ref()) {
        out.push(b'\n');
        match response {
            OpResponse::ResponseRange(r) => get(out, r, display),
            OpResponse::ResponsePut(r) => put(out, r, display.hex),
            OpResponse::ResponseDeleteRange(r) => del(out, r, display.hex),
            OpResponse::ResponseTxn(r) => txn(out, r, display),
        }
    }
}

fn watch(out: &mut Vec<u8>, r: &pb::WatchResponse, hex: bool) {
    for event in &r.events {
        out.extend_from_slice(format!("{}\n", event_type(event)).as_bytes());
        if let Some(kv) = &event.prev_kv {
            pair(out, kv, hex);
        }
        if let Some(kv) = &event.kv {
            pair(out, kv, hex);
        }
    }
}

fn pair(out: &mut Vec<u8>, kv: &KeyValue, hex: bool) {
    bytes(out, &kv.key, hex);
    bytes(out, &kv.value, hex);
}

fn bytes(out: &mut Vec<u8>, bytes: &[u8], hex: bool) {
    if hex {
        out.extend(bytes.iter().flat_map(|byte| gocompat::hex_escape(*byte)));
    } else {
        out.extend_from_slice(bytes);
    }
    out.push(b'\n');
}

fn lines(output: Output<'_>) -> String {
    let cluster = |header: &Option<pb::ResponseHeader>| header.as_ref().map_or(0, |h| h.cluster_id);

    match output {
        Output::Grant(r) => format!("lease {:016x} granted with TTL({}s)\n", r.id, r.ttl),
        Output::Revoke(id, _) => format!("lease {id:016x} revoked\n"),
        Output::KeepAlive(r) if r.ttl <= 0 => format!("lease {:016x} expired or revoked.\n", r.id),
        Output::KeepAlive(r) => format!("lease {:016x} keepalived with TTL({})\n", r.id, r.ttl),
        Output::TimeToLive(r, keys) => time_to_live(r, keys),
        Output::Leases(r) => {
            let ids: String = r.leases.iter().map(|lease| format!("{:016x}\n", lease.id)).collect();
            format!("found {} leases\n{ids}", r.leases.len())
        }
        Output::Members(r) => r.members.iter().map(|m| member_row(m).join(", ") + "\n").collect(),
        Output::MemberAdd(r) => {
            let member = r.member.clone().unwrap_or_default();
            let verb = if member.is_learner { "added as learner to" } else { "added to" };
            format!("Member {:16x} {verb} cluster {:16x}\n", member.id, cluster(&r.header))
        }
        Output::MemberRemove(id, r) => {
            format!("Member {id:16x} removed from cluster {:16x}\n", cluster(&r.header))
        }
        Output::MemberUpdate(id, r) => {
            format!("Member {id:16x} updated in cluster {:16x}\n", cluster(&r.header))
        }
        Output::MemberPromote(id, r) => {
            format!("Member {id:16x} promoted in cluster {:16x}\n", cluster(&r.header))
        }
        Output::MoveLeader(from, to, _) => {
            format!("Leadership transferred from {from:x} to {to:x}\n")
        }
        Output::Downgrade(action, r) => {
            format!("Downgrade {action} success, cluster version {}\n", r.version)
        }
        Output::Alarm(r) => {
            let line = |a: &pb::AlarmMember| {
                format!("memberID:{} alarm:{}\n", a.member_id, alarm_name(a.alarm))
            };
            r.alarms.iter().map(line).collect()
        }
        Output::Health(list) => list.iter().filter(|h| h.healthy).map(healthy).collect(),
        Output::Status(list) => list.iter().map(|s| status_row(s).join(", ") + "\n").collect(),
        Output::HashKv(list) => list.iter().map(|h| hash_row(h).join(", ") + "\n").collect(),
        Output::AuthStatus(r) => {
            format!("Authentication Status: {}\nAuthRevision: {}\n", r.enabled, r.auth_revision)
        }
        Output::User(name, r) => {
            let roles: String = r.roles.iter().map(|role| format!(" {role}")).collect();
            format!("User: {name}\nRoles:{roles}\n")
        }
        Output::Users(r) => r.users.iter().map(|user| format!("{user}\n")).collect(),
        Output::Roles(r) => r.roles.iter().map(|role| format!("{role}\n")).collect(),
        Output::AuthChange(line, _) => format!("{line}\n"),
        Output::Get(_)
        | Output::Put(_)
        | Output::Del(_)
        | Output::Txn(_)
        | Output::Watch(_)
        | Output::Role(..) => String::new(),
    }
}

/// Writes a role's read permissions, then its write permissions. Keys are written as raw bytes.
fn role(out: &mut Vec<u8>, name: &str, r: &pb::AuthRoleGetResponse) {
    out.extend_from_slice(format!("Role {name}\n").as_bytes());

    for (heading, excluded) in [("KV Read:\n", Type::Write), ("KV Write:\n", Type::Read)] {
        out.extend_from_slice(heading.as_bytes());
        if name == "root" && r.perm.is_empty() {
            out.extend_from_slice(b"\t[, <open ended>\n");
        }
        for perm in r.perm.iter().filter(|perm| perm.perm_type() != excluded) {
            permission(out, perm);
        }
    }
}

fn permission(out: &mut Vec<u8>, perm: &Permission) {
    out.push(b'\t');
    match &perm.range_end[..] {
        b"" => out.extend_from_slice(&perm.key),
        b"\0" => out.extend_from_slice(&[b"[", &perm.key[..], b", <open ended>"].concat()),
        end => out.extend_from_slice(&[b"[", &perm.key[..], b", ", end, b")"].concat()),
    }

    let is_range = !perm.key.is_empty() && !perm.range_end.is_empty();
    if is_range && prefix_end(&perm.key) == perm.range_end {
        out.extend_from_slice(&[b" (prefix ", &perm.key[..], b")"].concat());
    }
    out.push(b'\n');
}

fn healthy(h: &Health) -> String {
    let took = gocompat::format_duration(h.took);
    format!("{} is healthy: successfully committed proposal: took = {took}\n", h.endpoint)
}

fn time_to_live(r: &pb::LeaseTimeToLiveResponse, keys: bool) -> String {
    if r.granted_ttl == 0 && r.ttl == -1 {
        return format!("lease {:016x} already expired\n", r.id);
    }

    let mut text =
        format!("lease {:016x} granted with TTL({}s), remaining({}s)", r.id, r.granted_ttl, r.ttl);
    if keys {
        let names: Vec<_> = r.keys.iter().map(|key| String::from_utf8_lossy(key)).collect();
        text += &format!(", attached keys([{}])", names.join(" "));
    }
    text + "\n"
}

/// Formats a member as a row: ID, status, name, peer URLs, client URLs and learner flag.
pub fn member_row(m: &pb::Member) -> Vec<String> {
    let state = if m.name.is_empty() { "unstarted" } else { "started" };
    vec![
        format!("{:x}", m.id),
        state.to_owned(),
        m.name.clone(),
        m.peer_ur_ls.join(","),
        m.client_ur_ls.join(","),
        m.is_learner.to_string(),
    ]
}

/// Formats an endpoint's status as a row of 16 columns.
pub fn status_row((endpoint, status): &(String, pb::StatusResponse)) -> Vec<String> {
    let member = status.header.as_ref().map_or(0, |h| h.member_id);
    let size = |n: i64| gocompat::format_bytes(u64::try_from(n).unwrap_or(0));
    let unused_percent = match status.db_size {
        0 => 100,
        all => 100 - status.db_size_in_use.saturating_mul(100) / all,
    };
    let downgrade = status.downgrade_info.clone().unwrap_or_default();

    vec![
        endpoint.clone(),
        format!("{member:x}"),
        status.version.clone(),
        status.storage_version.clone(),
        size(status.db_size),
        size(status.db_size_in_use),
        format!("{unused_percent}%"),
        size(status.db_size_quota),
        (status.leader == member).to_string(),
        status.is_learner.to_string(),
        status.raft_term.to_string(),
        status.raft_index.to_string(),
        status.raft_applied_index.to_string(),
        status.errors.join(", "),
        downgrade.target_version,
        downgrade.enabled.to_string(),
    ]
}

/// Formats an endpoint's HashKV response as a row.
pub fn hash_row((endpoint, h): &(String, pb::HashKvResponse)) -> Vec<String> {
    vec![endpoint.clone(), h.hash.to_string(), h.hash_revision.to_string()]
}
