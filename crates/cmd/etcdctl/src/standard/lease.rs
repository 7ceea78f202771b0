//! The `lease` subcommands: `grant`, `revoke`, `timetolive`, `list` and `keep-alive`.

use crate::output::{Format, Output};
use crate::session::globals::Ctl;
use crate::standard::exact_args;
use api::pb::etcdserverpb as pb;
use cli::{Call, Exit, Flag, print_line};
use client::Error;
use std::time::Duration;

/// Time beyond `--dial-timeout` that `lease keep-alive` waits for its first renewal. Go's client
/// allows one second, and notices up to one second later.
const FIRST_RENEWAL_MARGIN: Duration = Duration::from_secs(2);
/// Time after the TTL in which a renewal may still succeed. clientv3 checks only once per second.
const LATE_RENEWAL_MARGIN: Duration = Duration::from_secs(1);

/// Flags of `lease timetolive`.
pub static TIME_TO_LIVE_FLAGS: &[Flag] = &[Flag::switch("keys", "Get keys attached to this lease")];
/// Flags of `lease keep-alive`.
pub static KEEP_ALIVE_FLAGS: &[Flag] = &[Flag::switch(
    "once",
    "Resets the keep-alive time to its original value and exits immediately",
)];

fn lease_id(arg: &str) -> Result<i64, Exit> {
    gocompat::parse_int(arg, 16)
        .map_err(|e| Exit::arguments(format!("bad lease ID arg ({e}), expecting ID in Hex")))
}

/// Converts a request error to exit code 2, which `lease timetolive`, `lease list` and
/// `lease keep-alive` use instead of the usual 1.
fn rpc_error(e: Error) -> Exit {
    Exit::with(2, e.to_string())
}

/// Parses a TTL: a number of seconds, or a duration such as `1h30m`.
fn ttl_seconds(arg: &str) -> Result<i64, Exit> {
    if let Some(seconds) = cli::units::duration_seconds(arg) {
        return Ok(seconds);
    }
    gocompat::parse_int(arg, 10).map_err(|e| Exit::arguments(format!("bad TTL ({e})")))
}

/// Runs `lease grant TTL`.
pub fn grant(call: &mut Call) -> Result<(), Exit> {
    let [arg] = exact_args(call, "lease grant command needs TTL argument")?;
    let ttl = ttl_seconds(&arg)?;

    let ctl = Ctl::open(call)?;
    let response = ctl
        .block_on(ctl.timed().send(pb::LeaseGrantRequest { ttl, id: 0 }))
        .map_err(|e| Exit::error(format!("failed to grant lease ({e})")))?;
    ctl.display.print(Output::Grant(&response))
}

/// Runs `lease revoke ID`.
pub fn revoke(call: &mut Call) -> Result<(), Exit> {
    let [arg] = exact_args(call, "lease revoke command needs 1 argument")?;
    let id = lease_id(&arg)?;

    let ctl = Ctl::open(call)?;
    let response = ctl
        .block_on(ctl.timed().send(pb::LeaseRevokeRequest { id }))
        .map_err(|e| Exit::error(format!("failed to revoke lease ({e})")))?;
    ctl.display.print(Output::Revoke(id, &response))
}

/// Runs `lease timetolive ID`.
pub fn time_to_live(call: &mut Call) -> Result<(), Exit> {
    let [arg] = exact_args(call, "lease timetolive command needs lease ID as argument")?;
    let id = lease_id(&arg)?;
    let keys = call.parsed.is_true("keys");

    let ctl = Ctl::open(call)?;
    let request = pb::LeaseTimeToLiveRequest { id, keys };
    let response = ctl.block_on(ctl.timed_if_set().send(request)).map_err(rpc_error)?;
    ctl.display.print(Output::TimeToLive(&response, keys))
}

/// Runs `lease list`.
pub fn list(call: &mut Call) -> Result<(), Exit> {
    let ctl = Ctl::open(call)?;
    let response =
        ctl.block_on(ctl.timed_if_set().send(pb::LeaseLeasesRequest {})).map_err(rpc_error)?;
    ctl.display.print(Output::Leases(&response))
}

/// Runs `lease keep-alive ID`.
pub fn keep_alive(call: &mut Call) -> Result<(), Exit> {
    let [arg] = exact_args(call, "lease keep-alive command needs lease ID as argument")?;
    let id = lease_id(&arg)?;
    let once = call.parsed.is_true("once");

    let ctl = Ctl::open(call)?;
    if once {
        let response = ctl.block_on(ctl.timed_if_set().keep_alive_once(id)).map_err(rpc_error)?;
        if response.ttl <= 0 {
            return Err(Exit::with(2, api::Error::LeaseNotFound.message()));
        }
        return ctl.display.print(Output::KeepAlive(&response));
    }

    // The deadline covers only the first renewal. The later ones have the lease's TTL.
    let mut timeout = match ctl.context.config.dial_timeout {
        _ if ctl.is_timeout_given() => ctl.timeout(),
        Duration::ZERO => ctl.timeout(),
        dial_timeout => dial_timeout.saturating_add(FIRST_RENEWAL_MARGIN),
    };
    loop {
        let mut renewals = match ctl.block_on(ctl.client.with_timeout(timeout).keep_alive(id)) {
            Ok(renewals) => renewals,
            Err(e) if e.is(&api::Error::LeaseNotFound) || e.is_timeout() => break,
            Err(e) => return Err(rpc_error(e)),
        };
        while let Some(response) = ctl.block_on(renewals.next()).map_err(rpc_error)? {
            ctl.display.print(Output::KeepAlive(&response))?;
        }
        timeout = LATE_RENEWAL_MARGIN;
    }

    if let Format::Simple = ctl.display.format {
        print_line(format!("lease {id:016x} expired or revoked."))?;
    }
    Err(Exit::with(2, "the lease does not exist, or no renewal was confirmed in time"))
}
