//! Hints for calls that the server rejected or that timed out.

use super::{HintContext, Probe, argument};
use api::Error as E;
use client::{Cause, Code};
use std::time::SystemTime;

/// The server's default `--max-request-bytes`.
const REQUEST_BYTES_DEFAULT: u64 = 3 << 19;

/// Returns whether the member's status is needed to explain this failure.
pub fn needs_status(cause: &Cause) -> bool {
    match cause {
        Cause::NoResponse | Cause::DialTimeout(_) | Cause::PrefaceTimeout(_) | Cause::Closed => {
            true
        }
        Cause::Rejected { message, .. } => {
            is_leaderless(message) || message == E::NoSpace.message()
        }
        _ => false,
    }
}

fn is_leaderless(message: &str) -> bool {
    message == E::NoLeader.message() || message.starts_with(E::Timeout.message())
}

/// Returns the cause and remedy for a rejected or timed-out call.
pub fn hint(context: &HintContext, probe: &Probe) -> Option<String> {
    match &probe.cause {
        Cause::Rejected { message, .. } if is_leaderless(message) => {
            Some(timeout_hint(context, probe))
        }
        Cause::Rejected { code, message, request_bytes } => {
            rejection_hint(context, probe, *code, message, *request_bytes as u64)
        }
        _ => Some(slow_command(context, probe).unwrap_or_else(|| timeout_hint(context, probe))),
    }
}

/// Returns the hint for a member that responds to a probe, but is hidden from ordinary clients.
pub fn unready_hint(context: &HintContext) -> String {
    let save = match context.command.as_str() {
        "snapshot save" => {
            ". To use the data that it has, stop it and run: etcdutl recover DATA-DIR"
        }
        _ => "",
    };
    format!(
        "this member is running, but serves no client until it has caught up with a leader (with \
         --join, until it is a voter); to see what it waits for, run: {}{save}",
        context.command_line("check doctor")
    )
}

/// Returns the hint for a timeout of a command whose duration grows with the size of the database.
///
/// `defrag` gets this hint even if the follow-up Status request got no response, because a Go etcd
/// member does not respond while it defragments.
fn slow_command(context: &HintContext, probe: &Probe) -> Option<String> {
    let timeout = gocompat::format_duration(context.timeout);
    let database = match &probe.status {
        Some(status) => {
            let size = gocompat::format_bytes(u64::try_from(status.db_size).unwrap_or(0));
            format!("this database ({size})")
        }
        None => "a large database".to_owned(),
    };
    let longer = |command: &str| context.command_line(&format!("--command-timeout=10m {command}"));
    let has_leader = probe.status.as_ref().is_some_and(|status| status.leader != 0);

    match context.command.as_str() {
        "defrag" => Some(format!(
            "defragmenting {database} can take longer than --command-timeout ({timeout}). A \
             member that has started continues, and logs \"finished defragment\"; wait for that \
             before defragmenting another member. Next time: {}",
            longer("defrag")
        )),
        "endpoint hashkv" if probe.responds => Some(format!(
            "hashing {database} took longer than --command-timeout ({timeout}); run: {}",
            longer("endpoint hashkv")
        )),
        "snapshot save" if probe.responds => Some(format!(
            "downloading {database} took longer than --command-timeout ({timeout}); without that \
             flag there is no limit"
        )),
        "compaction" if has_leader => Some(format!(
            "the compaction was not confirmed within --command-timeout ({timeout}) and may still \
             be running; members log \"finished scheduled compaction\". With --physical, pass a \
             longer --command-timeout"
        )),
        _ => None,
    }
}

/// Returns the hint for a call that timed out or failed for lack of a leader.
fn timeout_hint(context: &HintContext, probe: &Probe) -> String {
    let doctor = context.command_line("check doctor");

    match &probe.status {
        Some(status) if status.leader == 0 => format!(
            "this member is running but has no leader: a majority of the voters is down or \
             unreachable; start them (run {doctor} to see which), or if they are permanently \
             lost, see etcdctl cluster recover --help"
        ),
        Some(status) => format!(
            "this member has a leader ({:x}) but did not respond within {}: a disk hangs, it is \
             overloaded, or an election was in progress; run {doctor}, or raise --command-timeout",
            status.leader,
            gocompat::format_duration(context.timeout)
        ),
        None if probe.responds => format!(
            "this member is running but did not complete the request within {}: it has no leader, \
             or it is overloaded. Its status could not be read, because logging in requires a \
             leader; run {doctor}",
            gocompat::format_duration(context.timeout)
        ),
        None => format!(
            "the server accepted the connection but does not respond, so it may be suspended or \
             hung; check the process, or use another member: --endpoints=HOST:2379 ({doctor} \
             checks all members)"
        ),
    }
}

fn rejection_hint(
    context: &HintContext,
    probe: &Probe,
    code: Code,
    message: &str,
    request_bytes: u64,
) -> Option<String> {
    let is = |error: E| message == error.message();
    if is(E::NoSpace) {
        return Some(no_space_hint(context, probe));
    }

    if is(E::RequestTooLarge) {
        return Some(format!(
            "the request has {request_bytes} bytes, which exceeds the server's \
             --max-request-bytes (default {REQUEST_BYTES_DEFAULT}); store less in one value, or \
             raise that flag on all members"
        ));
    }

    if let Some(hint) = size_limit_hint(code, message, request_bytes) {
        return Some(hint);
    }
    if let Some(hint) = auth_hint(context, message) {
        return Some(hint);
    }

    if is(E::NotSupportedForLearner) {
        let commands = context.command_line("endpoint status -w table");
        return Some(format!(
            "this member is a learner, which serves only `get --consistency=s` and `endpoint \
             status`; use a voter's endpoint, or promote the learner ({commands} shows which \
             members are learners)"
        ));
    }

    if is(E::Unhealthy) || is(E::MemberNotEnoughStarted) {
        let doctor = context.command_line("check doctor");
        return Some(format!(
            "first start or repair the members that are down or stalled (run {doctor}); wait 5 \
             seconds after a member starts, then retry"
        ));
    }

    if is(E::Corrupt) {
        let doctor = context.command_line("check doctor");
        return Some(format!("members hold different data; run {doctor}"));
    }

    if code == Code::Unimplemented && message.starts_with("unknown method") {
        let status = context.command_line("endpoint status");
        return Some(format!(
            "this server's etcd version does not support the request; {status} shows its version"
        ));
    }

    if is_not_etcd(code, message) {
        let hint = "this HTTP/2 server does not serve the etcd v3 API; use an address from the \
                    --listen-client-urls of etcd 3.0 or later";
        return Some(hint.to_owned());
    }

    None
}

/// Returns whether the error suggests that the server is not etcd. tonic reports "mapped from HTTP
/// status code" for a response without gRPC trailers.
fn is_not_etcd(code: Code, message: &str) -> bool {
    let is_etcd_error = E::TABLE.iter().any(|error| error.message() == message);
    let is_http_error = !is_etcd_error && message.contains("mapped from HTTP status code");
    code == Code::Unimplemented || is_http_error
}

fn no_space_hint(context: &HintContext, probe: &Probe) -> String {
    let commands = [
        super::compaction_command(&context.connection_flags),
        context.command_line("defrag --cluster"),
        context.command_line("alarm disarm"),
    ]
    .join(" ; ");

    let Some(status) = &probe.status else {
        return format!(
            "the database has reached --quota-backend-bytes; delete unneeded keys, then run: \
             {commands}"
        );
    };

    let size = |bytes: i64| gocompat::format_bytes(u64::try_from(bytes).unwrap_or(0));
    // Only exceeding the backend quota raises the `NOSPACE` alarm. If that alarm is not active, the
    // member rejected the write because its disk is full.
    if !status.errors.iter().any(|error| error.contains("NOSPACE")) {
        return format!(
            "there is no NOSPACE alarm (the database has {} of {}), so this member's disk is \
             probably full; writes resume when its data and WAL directories have free space",
            size(status.db_size),
            size(status.db_size_quota)
        );
    }

    if status.db_size < status.db_size_quota / 2 {
        return format!(
            "NOSPACE is active although this member has room; run {} to see which member raised it \
             and why. To make room, delete unneeded keys, then run: {commands}",
            context.command_line("check doctor")
        );
    }

    format!(
        "the database is full: {} of {} (--quota-backend-bytes) are in use, in a file of {}; \
         delete unneeded keys, then run: {commands}",
        size(status.db_size_in_use),
        size(status.db_size_quota),
        size(status.db_size)
    )
}

/// Returns the hint for a message that exceeded a gRPC size limit of the client or the server.
fn size_limit_hint(code: Code, message: &str, request_bytes: u64) -> Option<String> {
    if code != Code::ResourceExhausted {
        return None;
    }

    let sizes = |text: &str| {
        let (size, max) = text.strip_suffix(')')?.split_once(" vs. ")?;
        Some((size.to_owned(), max.to_owned()))
    };

    if let Some((size, max)) =
        message.strip_prefix("trying to send message larger than max (").and_then(sizes)
    {
        return Some(format!(
            "the request has {size} bytes, but the client's send limit is {max}; pass \
             --max-request-bytes={size}, and raise that flag on the servers too if their limit is \
             lower"
        ));
    }

    let (size, max) =
        message.strip_prefix("grpc: received message larger than max (").and_then(sizes)?;
    // "received message larger than max" can come from the client or the server. If the reported
    // size is that of the request, the server's limit was exceeded.
    if size == request_bytes.to_string() {
        return Some(format!(
            "the request has {size} bytes, which exceeds the server's --max-request-bytes; store \
             less in one value, or raise that flag on all members"
        ));
    }
    Some(format!(
        "the response has {size} bytes, but the client's receive limit is {max}; pass \
         --max-recv-bytes={size}, or read less at once (--limit, --stream)"
    ))
}

/// Returns the hint for an authentication or permission error.
fn auth_hint(context: &HintContext, message: &str) -> Option<String> {
    let prefix = context.prefix;
    let is = |error: E| message == error.message();
    if is(E::PermissionDenied) {
        return Some(permission_hint(context));
    }

    if is(E::UserEmpty) {
        return Some(if context.lacks_password {
            "authentication is enabled, but --user has no password; pass --user=NAME:PASSWORD or \
             --password, or enter the password at the prompt"
                .to_owned()
        } else {
            format!(
                "authentication is enabled; pass --{prefix}user=NAME (prompts for the password), \
                 or a user's client certificate with --{prefix}cert and --{prefix}key"
            )
        });
    }

    if is(E::AuthFailed) {
        let user = match &context.config.user {
            Some((name, _)) => gocompat::quote(name),
            None => "the user".to_owned(),
        };
        return Some(format!(
            "{user} does not exist, or the password is wrong; check --{prefix}user=NAME:PASSWORD \
             (root can reset the password: {})",
            context.root_command_line("user passwd NAME")
        ));
    }

    if is(E::InvalidAuthToken) || is(E::AuthOldRevision) {
        let problem = token_problem(context);
        return Some(format!("{problem}; pass a new --auth-jwt-token, or --user=NAME"));
    }

    None
}

fn permission_hint(context: &HintContext) -> String {
    const KEY_COMMANDS: [&str; 5] = ["txn", "lock", "elect", "lease", "make-mirror"];

    let name = context.config.user.as_ref().map(|(name, _)| name.as_str());
    let user = name.map_or("this user".to_owned(), gocompat::quote);
    let user_arg = argument(name.unwrap_or("USER"), "USER");
    let inspect = context.root_command_line(&format!("user get {user_arg} --detail"));

    // Only a mirror has a second client.
    let command = if context.prefix.is_empty() { context.command.as_str() } else { "make-mirror" };
    if command.split(' ').next().is_some_and(|arg| KEY_COMMANDS.contains(&arg)) {
        return format!(
            "no role of {user} covers all keys that `etcdctl {command}` uses; root can list the \
             user's permissions: {inspect}"
        );
    }

    let Some(key) = &context.key else {
        return format!(
            "{user} lacks the root role, which `etcdctl {command}` requires; pass --user=root"
        );
    };

    let verb = if matches!(command, "get" | "watch") { "read" } else { "write" };
    let grant =
        context.root_command_line(&format!("role grant-permission ROLE {verb} {}", key.arguments));
    format!(
        "no role of {user} may {verb} {} (or the whole range, if one was given); to inspect and \
         grant permissions, run: {inspect} ; {grant}",
        gocompat::quote(&key.first)
    )
}

/// Explains why the token was rejected. Reveals only a JWT's expiry time, which is not secret.
fn token_problem(context: &HintContext) -> String {
    let expiry = context.config.token.as_deref().and_then(jwt_expiry);
    match expiry {
        Some(expiry) if expiry < SystemTime::now() => {
            format!("the token expired at {}", tls::format_time(expiry))
        }
        Some(expiry) => format!(
            "the server rejected the token (valid until {}): it was signed with another key, or \
             users or roles have changed since it was issued",
            tls::format_time(expiry)
        ),
        None => "the server rejected the token: it has expired, was revoked, or belongs to \
                 another cluster"
            .into(),
    }
}

/// Returns the `exp` claim of a user-supplied JWT, without verifying the signature.
pub(super) fn jwt_expiry(token: &str) -> Option<SystemTime> {
    use base64::Engine as _;
    const ENGINE: base64::engine::GeneralPurpose = base64::engine::general_purpose::URL_SAFE_NO_PAD;

    let payload = token.split('.').nth(1)?;
    let claims = ENGINE.decode(payload).ok()?;
    let claims: serde_json::Value = serde_json::from_slice(&claims).ok()?;

    let seconds = claims.get("exp")?.as_u64()?;
    SystemTime::UNIX_EPOCH.checked_add(std::time::Duration::from_secs(seconds))
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::pb::etcdserverpb as pb;

    fn hint_for(command: &str, cause: Cause, status: Option<pb::StatusResponse>) -> String {
        let context = HintContext { command: command.into(), ..HintContext::default() };
        hint(&context, &Probe { cause, responds: status.is_some(), status })
            .expect("there is a hint")
    }

    #[test]
    fn nospace_without_an_alarm_blames_the_disk() {
        let status = |errors: &[&str]| {
            let errors = errors.iter().map(ToString::to_string).collect();
            Some(pb::StatusResponse {
                errors,
                db_size: 20_000,
                db_size_quota: 1 << 31,
                ..Default::default()
            })
        };

        let disk = hint_for("put", Cause::rejected(&E::NoSpace), status(&[]));
        assert!(disk.contains("disk is probably full") && !disk.contains("alarm disarm"), "{disk}");

        let quota =
            hint_for("put", Cause::rejected(&E::NoSpace), status(&["memberID:7 alarm:NOSPACE"]));
        assert!(quota.contains("alarm disarm"), "{quota}");
    }

    #[test]
    fn unknown_method_blames_the_server_version() {
        let message = "unknown method RangeStream for service etcdserverpb.KV".to_owned();
        let hint = hint_for(
            "get",
            Cause::Rejected { code: Code::Unimplemented, message, request_bytes: 3 },
            None,
        );
        assert!(hint.contains("version does not support"), "{hint}");
    }

    #[test]
    fn running_member_that_requires_a_login_is_not_called_stopped() {
        let probe = Probe { cause: Cause::NoResponse, status: None, responds: true };
        let hint = hint(&HintContext::default(), &probe).expect("there is a hint");
        assert!(hint.starts_with("this member is running"), "{hint}");
    }
}
