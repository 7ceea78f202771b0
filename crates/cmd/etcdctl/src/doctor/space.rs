//! Explains a database that nears its quota: what fills it, how fast, and which client writes.

use super::{Diagnostics, Member};
use crate::output::text::{age, printable, size};
use crate::session::globals::Ctl;
use crate::usage::{self, Rates};
use api::pb::oxetcdpb::{PrefixSize, SizeRequest};
use bytes::Bytes;
use client::Client;
use std::time::Duration;

/// Returns a client for [`measure`], if space is short enough to justify a scan of all keys.
pub(super) fn scanner(ctl: &Ctl, diagnostics: &Diagnostics) -> Option<Client> {
    let (_, quota) = diagnostics.fullest()?;
    if quota.severity().is_none() && !diagnostics.alarm_types().contains("NOSPACE") {
        return None;
    }

    Some(ctl.client.with_endpoint(&usage::scanner(&diagnostics.members)?.endpoint))
}

/// Returns the size of all keys and of their history.
pub(super) async fn measure(client: Client) -> Option<PrefixSize> {
    client.send(SizeRequest::default()).await.ok()?.total
}

/// Returns the part of the data that a compaction would free, from 0 to 1.
pub(super) fn history_share(diagnostics: &Diagnostics) -> Option<f64> {
    let stored = diagnostics.stored.as_ref()?;
    let total = stored.bytes.saturating_add(stored.history_bytes);
    Some(stored.history_bytes as f64 / total.max(1) as f64)
}

/// Returns the sentences to append to a finding about the quota of `member`.
pub(super) fn explain(diagnostics: &Diagnostics, member: &Member) -> String {
    let in_use = member.state.as_ref().map_or(0, |state| state.size_in_use);
    let mut text = match history_share(diagnostics) {
        Some(share) => {
            let percent = (share * 100.0).floor();
            let freed = size((share * in_use as f64) as i64);
            format!(". History is {percent}% of the data, so a compaction would free about {freed}")
        }
        None => ". How much of that is history has not been measured".to_owned(),
    };

    if !diagnostics.alarm_types().contains("NOSPACE")
        && let Some(left) = time_until_full(member)
    {
        text += &format!(". Without a compaction, it is full in about {}", age(left));
    }

    if let Some(Ok(usage)) = usage::merge(&diagnostics.members)
        && let Some(client) = most_received(&usage.clients)
        && let Some(prefix) = most_received(&usage.prefixes)
    {
        text += &format!(". Client {client} sends the most data, and {prefix:?} receives the most");
    }
    text
}

fn time_until_full(member: &Member) -> Option<Duration> {
    let state = member.state.as_ref().ok()?;
    let recent = member.recent()?;

    // The first metric may change only at a backend commit, and the second omits all overhead.
    let names =
        ["etcd_mvcc_db_total_size_in_use_in_bytes", "etcd_debugging_mvcc_total_put_size_in_bytes"];
    let growth = names.into_iter().filter_map(|name| recent.increase(name)).reduce(f64::max)?;

    let free = (state.quota - state.size_in_use) as f64;
    Duration::try_from_secs_f64(recent.elapsed.as_secs_f64() * free / growth).ok()
}

/// Returns the name of the client or prefix for which the members have received the most bytes.
fn most_received(rows: &[(&Bytes, Rates)]) -> Option<String> {
    let (name, _) = rows.iter().max_by_key(|(_, rates)| rates.received_bytes as u64)?;
    Some(printable(name))
}
