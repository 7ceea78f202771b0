//! Selects the endpoints on which `endpoint` and `defrag` act.

use crate::session::globals::Ctl;
use api::pb::etcdserverpb as pb;
use cli::{Call, Exit};
use std::cell::LazyCell;

/// Returns the endpoints of all members with `--cluster`, and otherwise the configured ones.
///
/// # Errors
/// The members cannot be listed, or an argument names another endpoint. Go's etcdctl drops it, and
/// so checks or defragments the wrong member.
pub fn endpoints(call: &Call, ctl: &Ctl) -> Result<Vec<String>, Exit> {
    // `--cluster false` must fail even if the members cannot be listed.
    call.parsed.refuse_args_if("", |_| false)?;

    let list = |linearizable| {
        let response = ctl.block_on(ctl.timed().send(pb::MemberListRequest { linearizable }));
        response.map(|response| response.members)
    };

    let mut endpoints = ctl.context.config.endpoints.clone();
    if call.parsed.is_true("cluster") {
        let members = list(true).map_err(|e| {
            Exit::error(format!("failed to fetch endpoints from etcd cluster member list: {e}"))
        })?;
        endpoints = members.into_iter().flat_map(|member| member.client_ur_ls).collect();
    }

    let members = LazyCell::new(|| list(false));
    let is_target = |address: &str| endpoints.iter().any(|endpoint| is_at(endpoint, address));
    let names_another = |word: &str| {
        if is_target(word) {
            return false;
        }
        if word.contains([':', '.']) {
            return true;
        }

        let Ok(members) = &*members else { return word.parse::<u64>().is_err() };
        let named = members.iter().find(|member| is_named(member, word));
        named.is_some_and(|member| !member.client_ur_ls.iter().any(|url| is_target(url)))
    };

    let remedy = "select the members with --endpoints=URL,URL or --cluster";
    call.parsed.refuse_args_if(remedy, |word| word.split(',').any(names_another))?;
    Ok(endpoints)
}

/// Returns whether `word` is the name, the ID, a host or a port of `member`.
fn is_named(member: &pb::Member, word: &str) -> bool {
    let is_part = |url: &String| is_at(url, word) || url.ends_with(&format!(":{word}"));
    member.client_ur_ls.iter().any(is_part)
        || member.name == word
        || format!("{:x}", member.id) == word
}

/// Returns whether `endpoint` has the host of `address`, and its port if it has one.
fn is_at(endpoint: &str, address: &str) -> bool {
    let authority = |url: &str| {
        let without_scheme = url.split_once("://").map_or(url, |(_, rest)| rest);
        without_scheme.trim().trim_end_matches('/').replace("localhost", "127.0.0.1") + ":"
    };
    authority(endpoint).starts_with(&authority(address))
}
