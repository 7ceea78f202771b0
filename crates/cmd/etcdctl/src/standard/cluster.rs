//! Cluster maintenance commands: `endpoint`, `member`, `alarm`, `defrag`, `move-leader` and
//! `downgrade`.

use crate::output::{Format, Health, Output, log};
use crate::session::globals::Ctl;
use crate::session::learner;
use crate::standard::kv::rpc_error;
use crate::standard::{exact_args, targets};
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use cli::progress::Progress;
use cli::{Call, Exit, Flag, Kind, eprint_line, print, print_line};
use client::{Cause, Client, Error};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use std::time::{Duration, Instant};

/// The `--cluster` flag of `endpoint` and `defrag`.
pub static CLUSTER_FLAG: &[Flag] =
    &[Flag::switch("cluster", "use all endpoints from the cluster member list")];
/// Flags of `endpoint hashkv`.
pub static HASHKV_FLAGS: &[Flag] =
    &[Flag::new("rev", Kind::Int, "0", "maximum revision to hash (default: latest revision)")];
/// Flags of `member add`.
pub static MEMBER_ADD_FLAGS: &[Flag] = &[
    Flag::new("peer-urls", Kind::Text, "", "comma separated peer URLs for the new member."),
    Flag::switch("learner", "indicates if the new member is raft learner"),
];
/// Flags of `member update`.
pub static MEMBER_UPDATE_FLAGS: &[Flag] =
    &[Flag::new("peer-urls", Kind::Text, "", "comma separated peer URLs for the updated member.")];
/// Flags of `member list`.
pub static MEMBER_LIST_FLAGS: &[Flag] =
    &[Flag::new("consistency", Kind::Text, "l", "Linearizable(l) or Serializable(s)")
        .completions(&["l", "s"])];

/// Runs `endpoint health`.
pub fn health(call: &mut Call) -> Result<(), Exit> {
    let ctl = Ctl::open_lenient(call)?;
    let endpoints = targets::endpoints(call, &ctl)?;

    let client = ctl.client.with_observer(log::attempt_observer("client"));

    // Check all endpoints concurrently, and collect the results in order of completion.
    let check =
        |endpoint: String| health_of(client.with_endpoint(&endpoint), endpoint, ctl.timeout());
    let checks = FuturesUnordered::from_iter(endpoints.into_iter().map(check));
    let healths: Vec<Health> = ctl.block_on(checks.collect());

    if ctl.display.format == Format::Simple {
        show_healths(&healths)?;
    } else {
        ctl.display.print(Output::Health(&healths))?;
    }

    let is_healthy = healths.iter().all(|health| health.error.is_empty());
    if is_healthy { Ok(()) } else { Err(Exit::error("unhealthy cluster")) }
}

fn show_healths(healths: &[Health]) -> Result<(), Exit> {
    for health in healths {
        let took = gocompat::format_duration(health.took);
        let endpoint = &health.endpoint;
        if health.error.is_empty() {
            print_line(format!(
                "{endpoint} is healthy: successfully committed proposal: took = {took}"
            ))?;
        } else {
            eprint_line(format!(
                "{endpoint} is unhealthy: failed to commit proposal: {}",
                health.error
            ));
        }
    }
    Ok(())
}

/// Checks an endpoint's health. A linearizable read proves that the member has a leader, and any
/// active alarm makes it unhealthy.
async fn health_of(client: Client, endpoint: String, timeout: Duration) -> Health {
    let start = Instant::now();
    let client = client.with_timeout(timeout);
    let request = pb::RangeRequest { key: Bytes::from_static(b"health"), ..Default::default() };
    let read = client.send(request).await;
    let took = start.elapsed();

    let error = match read {
        Err(e) if !e.is(&api::Error::PermissionDenied) => e.to_string(),
        _ => active_alarms(&client).await,
    };
    Health { healthy: error.is_empty(), endpoint, took, error }
}

async fn active_alarms(client: &Client) -> String {
    let Ok(response) = client.send(pb::AlarmRequest::default()).await else {
        return "Unable to fetch the alarm list".to_owned();
    };
    if response.alarms.is_empty() {
        return String::new();
    }

    if response.alarms.iter().any(|alarm| alarm.alarm() == pb::AlarmType::Nospace) {
        client.record_failure(&Cause::rejected(&api::Error::NoSpace));
    }

    let name = |alarm: &pb::AlarmMember| match alarm.alarm() {
        pb::AlarmType::None => "UNKNOWN ",
        pb::AlarmType::Nospace => "NOSPACE ",
        pb::AlarmType::Corrupt => "CORRUPT ",
    };
    let names: String = response.alarms.iter().map(name).collect();
    format!("Active Alarm(s): {names}")
}

/// Runs `endpoint status`.
pub fn status(call: &mut Call) -> Result<(), Exit> {
    let ctl = Ctl::open(call)?;

    let mut responses = Vec::new();
    let mut has_failed = false;
    for endpoint in targets::endpoints(call, &ctl)? {
        let client = ctl.client.with_endpoint(&endpoint).with_timeout(ctl.timeout());
        match ctl.block_on(client.send(pb::StatusRequest {})) {
            Ok(response) => responses.push((endpoint, response)),
            Err(e) => {
                eprint_line(format!("Failed to get the status of endpoint {endpoint} ({e})"));
                has_failed = true;
            }
        }
    }

    ctl.display.print(Output::Status(&responses))?;
    if has_failed { Err(Exit::code(1)) } else { Ok(()) }
}

/// Runs `endpoint hashkv`.
pub fn hash_kv(call: &mut Call) -> Result<(), Exit> {
    call.parsed.refuse_args_if("give a revision with --rev", |word| word.parse::<u64>().is_ok())?;

    let ctl = Ctl::open(call)?;
    let request = pb::HashKvRequest { revision: call.parsed.int("rev") };

    let mut responses = Vec::new();
    let mut last_error: Option<Error> = None;
    for endpoint in targets::endpoints(call, &ctl)? {
        let client = ctl.client.with_endpoint(&endpoint).with_timeout(ctl.timeout());
        match ctl.block_on(client.send(request)) {
            Ok(response) => responses.push((endpoint, response)),
            Err(e) => {
                eprint_line(format!("Failed to get the hash of endpoint {endpoint} ({e})"));
                last_error = Some(e);
            }
        }
    }

    ctl.display.print(Output::HashKv(&responses))?;
    match last_error {
        Some(e) => Err(rpc_error(e)),
        None => Ok(()),
    }
}

/// Runs `defrag`.
pub fn defrag(call: &mut Call) -> Result<(), Exit> {
    let ctl = Ctl::open(call)?;
    let all = targets::endpoints(call, &ctl)?;

    let mut has_failed = false;
    for (n, endpoint) in all.iter().enumerate() {
        let client = ctl.client.with_endpoint(endpoint).with_timeout(ctl.timeout());
        let start = Instant::now();
        let progress =
            Progress::spinner(format!("defragmenting {endpoint} ({} of {})", n + 1, all.len()));
        let outcome = ctl.block_on(client.send(pb::DefragmentRequest {}));
        drop(progress);

        let took = gocompat::format_duration(start.elapsed());
        match outcome {
            Ok(_) => {
                print_line(format!("Finished defragmenting etcd member[{endpoint}]. took {took}"))?
            }
            Err(e) => {
                eprint_line(format!(
                    "Failed to defragment etcd member[{endpoint}]. took {took}. ({e})"
                ));
                has_failed = true;
            }
        }
    }

    if has_failed { Err(Exit::code(1)) } else { Ok(()) }
}

/// Runs `alarm list`.
pub fn alarm_list(call: &mut Call) -> Result<(), Exit> {
    let [] = exact_args(call, "alarm list command accepts no arguments")?;
    let ctl = Ctl::open(call)?;
    let response =
        ctl.block_on(ctl.timed().send(pb::AlarmRequest::default())).map_err(rpc_error)?;
    ctl.display.print(Output::Alarm(&response))
}

/// Runs `alarm disarm`, which lists the active alarms and deactivates each one.
pub fn alarm_disarm(call: &mut Call) -> Result<(), Exit> {
    let [] = exact_args(call, "alarm disarm command accepts no arguments")?;

    let ctl = Ctl::open(call)?;
    let client = ctl.timed();
    let disarmed = ctl.block_on(async {
        let active = client.send(pb::AlarmRequest::default()).await?;

        let mut disarmed = pb::AlarmResponse::default();
        for alarm in active.alarms {
            let request = pb::AlarmRequest {
                action: pb::alarm_request::AlarmAction::Deactivate as i32,
                member_id: alarm.member_id,
                alarm: alarm.alarm,
            };
            let response = client.send(request).await?;
            disarmed.alarms.extend(response.alarms);
        }
        Ok(disarmed)
    });

    let disarmed = disarmed.map_err(rpc_error)?;
    ctl.display.print(Output::Alarm(&disarmed))
}

/// Returns Go's message for an argument of a `member` command that is not an ID.
fn bad_member_id(parse_error: String) -> String {
    format!("bad member ID arg ({parse_error}), expecting ID in Hex")
}

/// Returns the ID of the member that `arg` names by its hexadecimal ID or its name. An ID takes
/// precedence. If `arg` is neither, `message` turns the parser's error into that of the command.
fn member_id(
    ctl: &Ctl,
    timed: &Client,
    arg: &str,
    message: fn(String) -> String,
) -> Result<u64, Exit> {
    /// Length from which a hexadecimal number is not taken for a name, unlike `db1` or `a`.
    const ID_DIGITS_MIN: usize = 13;

    let as_id = gocompat::parse_uint(arg, 16, 64).map_err(|e| Exit::arguments(message(e.into())));
    if arg.is_empty() || as_id.is_ok() && arg.len() >= ID_DIGITS_MIN {
        return as_id;
    }

    // A stale list might lack a second member of that name.
    let request = pb::MemberListRequest { linearizable: true };
    let mut silent = timed.with_observer(std::sync::Arc::new(|_| {}));
    if as_id.is_ok() {
        // Leave time to send the request with the argument as an ID, as Go does.
        silent = silent.with_timeout(ctl.timeout() / 2);
    }
    let members = match ctl.block_on(silent.send(request)) {
        Ok(response) => response.members,
        Err(e) => return as_id.map_err(|_| rpc_error(e)),
    };
    if members.iter().any(|member| as_id == Ok(member.id)) {
        return as_id;
    }

    let named: Vec<&pb::Member> = members.iter().filter(|member| member.name == arg).collect();
    match named[..] {
        [member] => Ok(member.id),
        [] => {
            if as_id.is_err() {
                let list = ctl.context.command_line("member list");
                cli::advice::hint(format!("no member is named {arg:?}; see {list}"));
            }
            as_id
        }
        _ => {
            let describe = |m: &&pb::Member| format!("{:x} ({})", m.id, m.peer_ur_ls.join(","));
            let choices = named.iter().map(describe).collect::<Vec<_>>().join(", ");
            Err(Exit::arguments(format!("several members are named {arg:?}; use an ID: {choices}")))
        }
    }
}

/// Returns the URLs of the required flag `--peer-urls`.
pub fn peer_urls(call: &Call) -> Result<Vec<String>, Exit> {
    match call.parsed.text("peer-urls") {
        "" => Err(Exit::arguments("member peer urls not provided")),
        urls => Ok(urls.split(',').map(str::to_owned).collect()),
    }
}

/// Runs `member list`.
pub fn member_list(call: &mut Call) -> Result<(), Exit> {
    let linearizable = match call.parsed.text("consistency") {
        "l" => true,
        "s" => false,
        other => {
            return Err(Exit::feature(format!(
                "unknown consistency flag {}",
                gocompat::quote(other)
            )));
        }
    };

    let ctl = Ctl::open(call)?;
    let request = pb::MemberListRequest { linearizable };
    let response = ctl.block_on(ctl.timed().send(request)).map_err(rpc_error)?;
    ctl.display.print(Output::Members(&response))
}

/// Runs `member add NAME --peer-urls=…`.
pub fn member_add(call: &mut Call) -> Result<(), Exit> {
    match call.args().len() {
        0 => return Err(Exit::arguments("member name not provided")),
        1 => {}
        count => {
            let urls = (0..count)
                .map(|index| call.arg(index))
                .filter(|arg| arg.to_lowercase().starts_with("http"));
            let hints: String =
                urls.map(|url| format!(", did you mean --peer-urls={url}")).collect();
            return Err(Exit::arguments(format!("too many arguments{hints}")));
        }
    }

    let urls = peer_urls(call)?;
    let name = call.arg(0);
    let is_learner = call.parsed.is_true("learner");

    let ctl = Ctl::open(call)?;
    gocompat::MemberUrl::parse_all(&urls).map_err(Exit::error)?;
    let request = pb::MemberAddRequest { peer_ur_ls: urls, is_learner };
    let response = ctl.block_on(ctl.timed().send(request)).map_err(rpc_error)?;

    ctl.display.print(Output::MemberAdd(&response))?;
    if ctl.display.format == Format::Simple {
        print(new_member_env(&response, &name, call.parsed.text("peer-urls")))?;
    }
    Ok(())
}

/// Returns the environment variables with which to start the new member.
pub fn new_member_env(response: &pb::MemberAddResponse, name: &str, urls: &str) -> String {
    let quoted = |text: &str| gocompat::quote(text);
    format!(
        "\nETCD_NAME={}\nETCD_INITIAL_CLUSTER={}\nETCD_INITIAL_ADVERTISE_PEER_URLS={}\
         \nETCD_INITIAL_CLUSTER_STATE=\"existing\"\n",
        quoted(name),
        quoted(&initial_cluster(response, name)),
        quoted(urls)
    )
}

/// Returns the `--initial-cluster` for the member that has been added, and is to be called `name`.
pub fn initial_cluster(response: &pb::MemberAddResponse, name: &str) -> String {
    let new_id = response.member.as_ref().map_or(0, |member| member.id);
    let cluster: Vec<String> = response
        .members
        .iter()
        .flat_map(|member| {
            let name = if member.id == new_id { name } else { member.name.as_str() };
            member.peer_ur_ls.iter().map(move |url| format!("{name}={url}"))
        })
        .collect();

    cluster.join(",")
}

/// Runs `member remove ID`.
pub fn member_remove(call: &mut Call) -> Result<(), Exit> {
    let [arg] = exact_args(call, "member ID is not provided")?;

    let ctl = Ctl::open(call)?;
    let timed = ctl.timed();
    let id = member_id(&ctl, &timed, &arg, bad_member_id)?;
    let request = pb::MemberRemoveRequest { id };
    let response = ctl.block_on(timed.send(request)).map_err(rpc_error)?;
    ctl.display.print(Output::MemberRemove(id, &response))
}

/// Runs `member update ID --peer-urls=…`.
pub fn member_update(call: &mut Call) -> Result<(), Exit> {
    let [arg] = exact_args(call, "member ID is not provided")?;
    let peer_ur_ls = peer_urls(call)?;

    let ctl = Ctl::open(call)?;
    let timed = ctl.timed();
    let id = member_id(&ctl, &timed, &arg, bad_member_id)?;
    gocompat::MemberUrl::parse_all(&peer_ur_ls).map_err(Exit::error)?;
    let request = pb::MemberUpdateRequest { id, peer_ur_ls };
    let response = ctl.block_on(timed.send(request)).map_err(rpc_error)?;
    ctl.display.print(Output::MemberUpdate(id, &response))
}

/// Runs `member promote ID`.
pub fn member_promote(call: &mut Call) -> Result<(), Exit> {
    let [arg] = exact_args(call, "member ID is not provided")?;

    let ctl = Ctl::open(call)?;
    let timed = ctl.timed();
    let id = member_id(&ctl, &timed, &arg, bad_member_id)?;
    let response = ctl.block_on(learner::promote(&timed, id));

    let is_behind = response.as_ref().is_err_and(|e| e.is(&api::Error::LearnerNotReady));
    if is_behind
        && cli::advice::is_enabled()
        && let Some(lag) = ctl.block_on_quietly(learner::describe_lag(&ctl, id))
    {
        cli::advice::hint(lag);
    }

    let response = response.map_err(rpc_error)?;
    ctl.display.print(Output::MemberPromote(id, &response))
}

/// Runs `move-leader ID`. Finds the leader among the endpoints and sends the request to it.
pub fn move_leader(call: &mut Call) -> Result<(), Exit> {
    let [arg] = exact_args(call, "move-leader command needs 1 argument")?;

    let ctl = Ctl::open(call)?;

    // All requests share one deadline.
    let timed = ctl.timed();
    let target_id = member_id(&ctl, &timed, &arg, |parse_error| parse_error)?;

    for endpoint in timed.endpoints() {
        let client = timed.with_endpoint(endpoint);
        let status = ctl.block_on(client.send(pb::StatusRequest {})).map_err(rpc_error)?;
        let member_id = status.header.map_or(0, |header| header.member_id);
        if member_id == status.leader {
            let request = pb::MoveLeaderRequest { target_id };
            let response = ctl.block_on(client.send(request)).map_err(rpc_error)?;
            return ctl.display.print(Output::MoveLeader(status.leader, target_id, &response));
        }
    }

    Err(Exit::arguments(format!("no leader endpoint given at [{}]", timed.endpoints().join(" "))))
}

/// Runs `downgrade validate VERSION`.
pub fn downgrade_validate(call: &mut Call) -> Result<(), Exit> {
    downgrade(call, "validate", pb::downgrade_request::DowngradeAction::Validate, true)
}

/// Runs `downgrade enable VERSION`.
pub fn downgrade_enable(call: &mut Call) -> Result<(), Exit> {
    downgrade(call, "enable", pb::downgrade_request::DowngradeAction::Enable, true)
}

/// Runs `downgrade cancel`.
pub fn downgrade_cancel(call: &mut Call) -> Result<(), Exit> {
    downgrade(call, "cancel", pb::downgrade_request::DowngradeAction::Cancel, false)
}

fn downgrade(
    call: &mut Call,
    action_name: &str,
    action: pb::downgrade_request::DowngradeAction,
    takes_version: bool,
) -> Result<(), Exit> {
    let version = if takes_version { call.arg(0) } else { String::new() };
    if takes_version {
        match call.args().len() {
            0 => return Err(Exit::arguments("TARGET_VERSION not provided")),
            1 if version.is_empty() => return Err(Exit::arguments("target version not provided")),
            1 => {}
            _ => return Err(Exit::arguments("too many arguments")),
        }
    }

    let ctl = Ctl::open(call)?;
    let request = pb::DowngradeRequest { action: action as i32, version };
    let response = ctl.block_on(ctl.timed().send(request)).map_err(rpc_error)?;
    ctl.display.print(Output::Downgrade(action_name, &response))
}
