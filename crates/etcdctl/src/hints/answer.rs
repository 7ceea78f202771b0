//! Hints for calls that the server rejected or that timed out.

use super::{Asked, Found};
use api::Error as E;
use client::{Cause, Code};
use std::time::SystemTime;

/// The server's default `--max-request-bytes`.
const REQUEST_BYTES_DEFAULT: u64 = 3 << 19;

/// Returns whether the member's status is needed to explain this failure.
pub fn asks_for_status(cause: &Cause) -> bool {
    match cause {
        Cause::NoAnswer => true,
        Cause::Refusal { message, .. } => is_leaderless(message) || message == E::NoSpace.message(),
        _ => false,
    }
}

fn is_leaderless(message: &str) -> bool {
    message == E::NoLeader.message() || message.starts_with(E::Timeout.message())
}

/// Returns the cause and remedy for a rejected or timed-out call.
pub fn hint(asked: &Asked, found: &Found) -> Option<String> {
    match &found.cause {
        Cause::Refusal { message, .. } if is_leaderless(message) => Some(leaderless(asked, found)),
        Cause::Refusal { code, message, request_bytes } => refusal(asked, found, *code, message, *request_bytes as u64),
        _ => Some(slow_command(asked, found).unwrap_or_else(|| leaderless(asked, found))),
    }
}

/// Returns the hint for a timeout of a command whose duration grows with the size of the database.
///
/// A Go member does not respond to the probe while it defragments, so silence does not show that it is down.
fn slow_command(asked: &Asked, found: &Found) -> Option<String> {
    let timeout = go::format_duration(asked.timeout);
    let size = found.status.as_ref().map(|status| go::bytes_text(u64::try_from(status.db_size).unwrap_or(0)));
    let database = size.map_or("a large database".to_owned(), |size| format!("this database ({size})"));
    let longer = |command: &str| asked.line(&format!("--command-timeout=10m {command}"));
    let has_leader = found.status.as_ref().is_some_and(|status| status.leader != 0);
    match asked.command.as_str() {
        "defrag" => Some(format!(
            "defragmenting {database} can take longer than --command-timeout ({timeout}). A member that has started \
             continues, and logs \"finished defragment\"; wait for that before defragmenting another member. Next time: {}",
            longer("defrag")
        )),
        "endpoint hashkv" if found.responds => Some(format!(
            "hashing {database} took longer than --command-timeout ({timeout}); run: {}",
            longer("endpoint hashkv")
        )),
        "snapshot save" if found.responds => Some(format!(
            "downloading {database} took longer than --command-timeout ({timeout}); without that flag there is no limit"
        )),
        "compaction" if has_leader => Some(format!(
            "the compaction was not confirmed within --command-timeout ({timeout}) and may still be running; members log \
             \"finished scheduled compaction\". With --physical, pass a longer --command-timeout"
        )),
        _ => None,
    }
}

/// Returns the hint for a call that timed out or failed for lack of a leader.
fn leaderless(asked: &Asked, found: &Found) -> String {
    let doctor = asked.line("check doctor");
    match &found.status {
        Some(status) if status.leader == 0 => format!(
            "this member is running but has no leader: a majority of the voters is down or unreachable; start them (run {doctor} to see which), or if they are permanently lost, see etcdutl recover --help"
        ),
        Some(status) => format!(
            "this member has a leader ({:x}) but did not respond within {}: it is overloaded, or an election was in progress; run {doctor}, or raise --command-timeout",
            status.leader,
            go::format_duration(asked.timeout)
        ),
        None if found.responds => format!(
            "this member is running but did not complete the request within {}: it has no leader, or it is overloaded. Its \
             status needs a login, which needs a leader; run {doctor}",
            go::format_duration(asked.timeout)
        ),
        None => format!(
            "the server accepted the connection but does not respond, so it may be suspended or hung; check the process, or use another member: --endpoints=HOST:2379 ({doctor} checks all members)"
        ),
    }
}

fn refusal(asked: &Asked, found: &Found, code: Code, message: &str, request_bytes: u64) -> Option<String> {
    let is = |row: E| message == row.message();
    if is(E::NoSpace) {
        return Some(full(asked, found));
    }
    if is(E::RequestTooLarge) {
        return Some(format!(
            "the request has {request_bytes} bytes, which exceeds the server's --max-request-bytes (default {REQUEST_BYTES_DEFAULT}); store less in one value, or raise that flag on all members"
        ));
    }
    if let Some(hint) = of_sizes(code, message, request_bytes) {
        return Some(hint);
    }
    if let Some(hint) = of_users(asked, message) {
        return Some(hint);
    }
    if is(E::NotSupportedForLearner) {
        let lines = asked.line("endpoint status -w table");
        return Some(format!(
            "this member is a learner, which serves only `get --consistency=s` and `endpoint status`; use a voter's endpoint, or promote the learner ({lines} shows which members are learners)"
        ));
    }
    if is(E::Unhealthy) || is(E::MemberNotEnoughStarted) {
        let doctor = asked.line("check doctor");
        return Some(format!(
            "start the members that are down first (run {doctor}); wait 5 seconds after a member starts, then retry"
        ));
    }
    if is(E::Corrupt) {
        return Some(format!("members hold different data; run {}", asked.line("check doctor")));
    }
    if code == Code::Unimplemented && message.starts_with("unknown method") {
        let status = asked.line("endpoint status");
        return Some(format!("this server's etcd version does not support the request; {status} shows its version"));
    }
    is_no_etcd(code, message).then(|| {
        "this HTTP/2 server does not serve the etcd v3 API; use an address from the --listen-client-urls of etcd 3.0 or later"
            .to_owned()
    })
}

/// Returns whether the error suggests that the server is not etcd. tonic reports "mapped from HTTP status code" for a response without gRPC trailers.
fn is_no_etcd(code: Code, message: &str) -> bool {
    let is_ours = E::TABLE.iter().any(|row| row.message() == message);
    code == Code::Unimplemented || !is_ours && message.contains("mapped from HTTP status code")
}

fn full(asked: &Asked, found: &Found) -> String {
    let lines =
        [super::compaction(&asked.typed), asked.line("defrag --cluster"), asked.line("alarm disarm")].join(" ; ");
    let Some(status) = &found.status else {
        return format!(
            "the database has reached --quota-backend-bytes; delete unneeded keys, then run: {lines}"
        );
    };
    let size = |bytes: i64| go::bytes_text(u64::try_from(bytes).unwrap_or(0));
    // Only the quota raises the alarm. Without one, the member refused the write for lack of disk space.
    if !status.errors.iter().any(|error| error.contains("NOSPACE")) {
        return format!(
            "there is no NOSPACE alarm (the database has {} of {}), so this member's disk is probably full; writes resume \
             when its data and WAL directories have free space",
            size(status.db_size),
            size(status.db_size_quota)
        );
    }
    format!(
        "the database is full: {} of {} (--quota-backend-bytes), with {} in use; delete unneeded keys, then run: {lines}",
        size(status.db_size),
        size(status.db_size_quota),
        size(status.db_size_in_use)
    )
}

/// Returns the hint for a message that exceeded a gRPC size limit of the client or the server.
fn of_sizes(code: Code, message: &str, request_bytes: u64) -> Option<String> {
    if code != Code::ResourceExhausted {
        return None;
    }
    let sizes = |text: &str| {
        let (size, max) = text.strip_suffix(')')?.split_once(" vs. ")?;
        Some((size.to_owned(), max.to_owned()))
    };
    if let Some((size, max)) = message.strip_prefix("trying to send message larger than max (").and_then(sizes) {
        return Some(format!(
            "the request has {size} bytes, but the client's send limit is {max}; pass --max-request-bytes={size}, and raise that flag on the servers too if their limit is lower"
        ));
    }
    let (size, max) = message.strip_prefix("grpc: received message larger than max (").and_then(sizes)?;
    // The server uses the same text for a request that it does not accept.
    if size == request_bytes.to_string() {
        return Some(format!(
            "the request has {size} bytes, which exceeds the server's --max-request-bytes; store less in one value, or raise \
             that flag on all members"
        ));
    }
    Some(format!(
        "the response has {size} bytes, but the client's receive limit is {max}; pass --max-recv-bytes={size}, or read less at once (--limit, --stream)"
    ))
}

/// Returns the hint for an authentication or permission error.
fn of_users(asked: &Asked, message: &str) -> Option<String> {
    let is = |row: E| message == row.message();
    if is(E::PermissionDenied) {
        return Some(not_permitted(asked));
    }
    if is(E::UserEmpty) {
        return Some(match asked.lacks_password {
            true => "authentication is enabled, but --user has no password; pass --user=NAME:PASSWORD or --password, or enter the password at the prompt"
                .into(),
            false => "authentication is enabled; pass --user=NAME (prompts for the password), or a user's client certificate with --cert and --key"
                .into(),
        });
    }
    if is(E::AuthFailed) {
        let who = asked.config.user.as_ref().map_or("the user".to_owned(), |(name, _)| go::quote(name));
        return Some(format!(
            "{who} does not exist, or the password is wrong; check --user=NAME:PASSWORD (root can reset the password: etcdctl --user=root user passwd NAME)"
        ));
    }
    if is(E::InvalidAuthToken) || is(E::AuthOldRevision) {
        return Some(format!("{}; pass a new --auth-jwt-token, or --user=NAME", token(asked)));
    }
    None
}

fn not_permitted(asked: &Asked) -> String {
    let name = asked.config.user.as_ref().map(|(name, _)| name.as_str());
    let user = name.map_or("this user".to_owned(), go::quote);
    const KEY_COMMANDS: [&str; 5] = ["txn", "lock", "elect", "lease", "make-mirror"];
    if asked.command.split(' ').next().is_some_and(|word| KEY_COMMANDS.contains(&word)) {
        return format!(
            "no role of {user} covers all keys that `etcdctl {}` uses; root can list the user's permissions: etcdctl \
             --user=root user get {} --detail",
            asked.command,
            name.unwrap_or("USER")
        );
    }
    let Some(key) = &asked.key else {
        return format!("{user} lacks the root role, which `etcdctl {}` requires; pass --user=root", asked.command);
    };
    let verb = if matches!(asked.command.as_str(), "get" | "watch") { "read" } else { "write" };
    let (shown, user_word) = (go::quote(key), name.unwrap_or("USER"));
    format!(
        "no role of {user} may {verb} {shown} (or the whole range, if one was given); to inspect and grant permissions, run: etcdctl --user=root user get {user_word} --detail ; etcdctl --user=root role grant-permission ROLE {verb} {shown}"
    )
}

/// Explains why the token was rejected. Reveals only a JWT's expiry time, which is not secret.
fn token(asked: &Asked) -> String {
    let end = asked.config.token.as_deref().and_then(end_of_jwt);
    match end {
        Some(end) if end < SystemTime::now() => format!("the token expired at {}", tls::time(end)),
        Some(end) => format!(
            "the server rejected the token (valid until {}): it was signed with another key, or users or roles have changed since it was issued",
            tls::time(end)
        ),
        None => "the server rejected the token: it has expired, was revoked, or belongs to another cluster".into(),
    }
}

/// Returns the `exp` claim of a user-supplied JWT, without verifying the signature.
pub(super) fn end_of_jwt(token: &str) -> Option<SystemTime> {
    use base64::Engine as _;
    const ENGINE: base64::engine::GeneralPurpose = base64::engine::general_purpose::URL_SAFE_NO_PAD;
    let claims = ENGINE.decode(token.split('.').nth(1)?).ok()?;
    let claims: serde_json::Value = serde_json::from_slice(&claims).ok()?;
    let seconds = claims.get("exp")?.as_u64()?;
    SystemTime::UNIX_EPOCH.checked_add(std::time::Duration::from_secs(seconds))
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::pb::etcdserverpb as pb;

    fn hint_for(command: &str, cause: Cause, status: Option<pb::StatusResponse>) -> String {
        let asked = Asked { command: command.into(), ..Asked::default() };
        hint(&asked, &Found { cause, responds: status.is_some(), status }).expect("there is a hint")
    }

    #[test]
    fn nospace_without_an_alarm_blames_the_disk() {
        let status = |errors: &[&str]| {
            let errors = errors.iter().map(ToString::to_string).collect();
            Some(pb::StatusResponse { errors, db_size: 20_000, db_size_quota: 1 << 31, ..Default::default() })
        };
        let disk = hint_for("put", Cause::refusal(&E::NoSpace), status(&[]));
        assert!(disk.contains("disk is probably full") && !disk.contains("alarm disarm"), "{disk}");
        let quota = hint_for("put", Cause::refusal(&E::NoSpace), status(&["memberID:7 alarm:NOSPACE"]));
        assert!(quota.contains("alarm disarm"), "{quota}");
    }

    #[test]
    fn unknown_method_blames_the_server_version() {
        let message = "unknown method RangeStream for service etcdserverpb.KV".to_owned();
        let hint = hint_for("get", Cause::Refusal { code: Code::Unimplemented, message, request_bytes: 3 }, None);
        assert!(hint.contains("version does not support"), "{hint}");
    }

    #[test]
    fn running_member_that_requires_a_login_is_not_called_stopped() {
        let found = Found { cause: Cause::NoAnswer, status: None, responds: true };
        let hint = hint(&Asked::default(), &found).expect("there is a hint");
        assert!(hint.starts_with("this member is running"), "{hint}");
    }
}
