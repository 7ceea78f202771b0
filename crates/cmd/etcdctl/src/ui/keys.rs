//! The console's actions on keys. They use only etcd's standard API.

use super::action::{Base64, Decimal, Read, Scan, base64};
use super::secrets::may_be_secret;
use super::{Console, Failure};
use crate::extensions::history::cluster::{End, MAX_REVISIONS, Reader, next_response};
use api::Revision;
use api::pb::etcdserverpb::{RangeRequest, RangeResponse, WatchCreateRequest};
use api::usage::directory;
use archive::restore::{KeyChange, KeyQuery};
use client::{Branch, Client, Compare, Event, EventType, KeyValue, Op, Ops, Request, prefix_end};
use futures_util::stream::{self, BoxStream, StreamExt as _};
use http::StatusCode;
use serde_json::{Value, json};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Number of keys per read, and of rows after which a response ends.
const PAGE: usize = 200;
/// Number of key names that one step of a search reads.
const SEARCH_KEYS: i64 = 20_000;
/// Time after which a listing returns what it has, because Go etcd visits every remaining key of
/// the range in each read.
const LIST_TIME: Duration = Duration::from_secs(1);
/// Number of revisions in a page of history.
const HISTORY_PAGE: usize = 10;
/// How long a watch may be silent before it requests a progress notification.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// How long a watch collects events before it sends them, so that a busy prefix cannot flood the
/// page.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of events in one update. Older ones are only counted.
const EVENTS_MAX: usize = 100;

/// Returns whether `part` occurs in `bytes`, ignoring ASCII case.
pub fn contains(bytes: &[u8], part: &[u8]) -> bool {
    part.is_empty() || bytes.windows(part.len()).any(|window| window.eq_ignore_ascii_case(part))
}

/// Converts a key-value pair for the page. No value reaches the page in any other way.
fn key_value(kv: &KeyValue, read: Read) -> Value {
    json!({
        "key": base64(&kv.key),
        "value": (read.reveal || !may_be_secret(&kv.key, &kv.value)).then(|| base64(&kv.value)),
        "size": kv.value.len(),
        "version": kv.version.to_string(),
        "createRevision": kv.create_revision.to_string(),
        "modRevision": kv.mod_revision.to_string(),
        "lease": (kv.lease != 0).then(|| format!("{:016x}", kv.lease)),
    })
}

fn read_page(console: &Console, scan: &Scan) -> Request<RangeRequest> {
    let Base64(prefix) = &scan.prefix;
    let Base64(from) = scan.from.as_ref().unwrap_or(&scan.prefix);
    console
        .read(from.max(prefix))
        .onward()
        .with(|range| range.range_end = prefix_end(prefix))
        .limit(PAGE as i64)
}

/// Returns the key at which the page after `page` starts, if there is one.
fn next_key(page: &RangeResponse) -> Option<Vec<u8>> {
    if !page.more {
        return None;
    }
    let last = page.kvs.last()?;
    Some([&last.key[..], b"\0"].concat())
}

/// Lists the keys and directories directly under a prefix.
///
/// A directory that extends beyond a page is counted by the server and then skipped, so it costs
/// two reads however many keys it has.
pub async fn children(console: &Console, mut scan: Scan) -> Result<Value, Failure> {
    let started = Instant::now();

    let mut items = Vec::new();
    loop {
        let page = read_page(console, &scan).keys_only().await?;
        let next = list_page(console, &page, scan.prefix.0.len(), &mut items).await?;

        match next {
            Some(next) if items.len() < PAGE && started.elapsed() < LIST_TIME => {
                scan.from = Some(Base64(next.into()))
            }
            _ => return Ok(json!({"items": items, "next": next.map(base64)})),
        }
    }
}

/// Adds an item to `items` for each key and directory of `page` that is directly under the prefix.
/// Returns the key at which the listing continues, or `None` if it is complete.
async fn list_page(
    console: &Console,
    page: &RangeResponse,
    prefix_len: usize,
    items: &mut Vec<Value>,
) -> Result<Option<Vec<u8>>, Failure> {
    let in_same_directory = |a: &KeyValue, b: &KeyValue| {
        directory(&a.key, prefix_len).is_some_and(|name| b.key.starts_with(name))
    };

    let mut next = next_key(page);
    // The count includes the keys on later pages.
    let mut unlisted_keys = page.count;

    // Each group is one key or one directory, and becomes one item.
    let mut groups = page.kvs.chunk_by(in_same_directory).peekable();
    while let Some(group) = groups.next() {
        let mut keys = group.len() as i64;
        if let Some(name) = directory(&group[0].key, prefix_len) {
            // Have the server count a directory that the page may cut off, and continue after it.
            let may_continue = page.more && groups.peek().is_none();
            if may_continue {
                let request = console.read(name).prefix().count_only();
                keys = request.revision(page.revision()).await?.count;
                next = (unlisted_keys > keys).then(|| prefix_end(name).into());
            }
            items.push(json!({"name": base64(name), "keys": keys}));
        } else {
            items.push(json!({"name": base64(&group[0].key)}));
        }
        unlisted_keys -= keys;
    }

    Ok(next)
}

/// Searches the next key names for `text`, ignoring ASCII case.
pub async fn search(console: &Console, scan: Scan, text: &[u8]) -> Result<Value, Failure> {
    let page = read_page(console, &scan).keys_only().limit(SEARCH_KEYS).await?;

    let mut matches =
        page.kvs.iter().filter(|kv| contains(&kv.key, text)).map(|kv| base64(&kv.key));
    let items: Vec<Value> = matches.by_ref().take(PAGE).map(|name| json!({"name": name})).collect();
    let next = matches.next().or_else(|| next_key(&page).map(base64));

    Ok(json!({"items": items, "next": next, "remaining": page.count - page.kvs.len() as i64}))
}

fn revision_of(response: &RangeResponse, read: Read) -> String {
    let Decimal(requested) = read.revision;
    let revision = if requested > 0 { requested } else { response.revision() };
    revision.to_string()
}

pub async fn export(console: &Console, scan: Scan, read: Read) -> Result<Value, Failure> {
    let page = read_page(console, &scan).revision(read.revision.0).await?;

    let items: Vec<Value> = page.kvs.iter().map(|kv| key_value(kv, read)).collect();
    let next = next_key(&page).map(base64);
    Ok(json!({"items": items, "next": next, "revision": revision_of(&page, read)}))
}

pub async fn get(console: &Console, key: &[u8], read: Read) -> Result<Value, Failure> {
    let found = console.read(key).revision(read.revision.0).await?;
    let kv = found.kvs.first().map(|kv| key_value(kv, read));
    Ok(json!({"kv": kv, "revision": revision_of(&found, read)}))
}

/// Lists the revisions and deletions of a key, newest first, back to the last compaction.
///
/// A page ends at each creation of the key. The search for an earlier deletion is expensive in Go
/// etcd, so it runs only if the user asks for the next page.
pub async fn history(
    console: &Console,
    key: &[u8],
    read: Read,
    from: Option<Decimal>,
) -> Result<Value, Failure> {
    let reader = Reader {
        client: &console.client,
        timeout: console.ctl.timeout(),
        progress_interval: PROGRESS_INTERVAL,
        is_serializable: console.is_leaderless.load(Ordering::Relaxed),
        max_revisions: MAX_REVISIONS,
        oldest: Revision(1),
    };

    let query = KeyQuery { key: key.to_vec().into(), keeps_values: true, ..KeyQuery::default() };
    let describe = |change: &KeyChange| match change.is_delete() {
        true => json!({"isDelete": true, "modRevision": change.revision().to_string()}),
        false => key_value(&change.kv, read),
    };

    let current = Revision(console.read(key).count_only().await?.revision());
    let Decimal(requested) = from.unwrap_or(read.revision);
    let mut last = if requested > 0 { Revision(requested) } else { current };
    let mut items = Vec::new();
    loop {
        let found = reader.last_revision(&query, last, current).await?;
        items.extend(found.changes.iter().map(describe));

        let is_absent = found.changes.is_empty() && found.first <= last;
        match found.end {
            End::Limit => last = found.first - 1,
            End::Compacted if !is_absent => return Ok(json!({"items": items, "compacted": true})),
            _ => return Ok(json!({"items": items, "absentSince": found.first.to_string()})),
        }

        let is_creation = found.changes.last().is_some_and(|change| change.kv.version == 1);
        if is_creation || items.len() >= HISTORY_PAGE {
            return Ok(json!({"items": items, "next": last.to_string()}));
        }
    }
}

/// Streams the changes of a key or prefix, newest first in each update, without values. An
/// empty update shows that the member still responds.
pub async fn watch(
    console: &Console,
    key: &[u8],
    is_prefix: bool,
) -> Result<BoxStream<'static, Value>, Failure> {
    let mut request = WatchCreateRequest { key: key.to_vec().into(), ..Default::default() };
    if is_prefix {
        request.range_end = prefix_end(key);
    }

    let mut watch = console.client.with_leader_required().watch_with(request);
    let Ok(created) = tokio::time::timeout(console.ctl.timeout(), next_events(&mut watch)).await
    else {
        return Err(Failure(StatusCode::BAD_GATEWAY, "No member has confirmed the watch.".into()));
    };
    created?;

    let updates = stream::unfold(Some(watch), |watch| async move {
        let mut watch = watch?;
        match next_update(&mut watch).await {
            Ok(update) => Some((update, Some(watch))),
            Err(e) => Some((json!({"error": e.to_string()}), None)),
        }
    });

    let empty_update = json!({"events": [], "count": 0});
    Ok(stream::iter([empty_update]).chain(updates).boxed())
}

/// Returns the events of the next response, if any. Dropping the future loses none.
async fn next_events(watch: &mut client::Watch) -> Result<Vec<Event>, client::Error> {
    let response = next_response(watch, PROGRESS_INTERVAL).await?;
    if response.compact_revision > 0 {
        return Err(client::Error::from_server_error(&api::Error::Compacted));
    }
    Ok(response.events)
}

async fn next_update(watch: &mut client::Watch) -> Result<Value, client::Error> {
    let mut events = next_events(watch).await?;
    let mut count = events.len();

    let deadline = tokio::time::Instant::now() + WATCH_INTERVAL;
    while tokio::time::Instant::now() < deadline
        && let Ok(more) = tokio::time::timeout_at(deadline, next_events(watch)).await
    {
        let more = more?;
        count += more.len();

        let excess = events.len().saturating_sub(EVENTS_MAX);
        events.drain(..excess);
        events.extend(more);
    }

    let summary = |event: &Event| {
        let kv = event.kv.as_ref()?;
        Some(json!({
            "key": base64(&kv.key),
            "revision": kv.mod_revision.to_string(),
            "size": kv.value.len(),
            "isDelete": event.r#type() == EventType::Delete,
        }))
    };
    let events: Vec<Value> = events.iter().rev().take(EVENTS_MAX).filter_map(summary).collect();
    Ok(json!({"events": events, "count": count}))
}

/// Replaces a value and keeps its lease, or creates the key if `mod_revision` is 0.
pub async fn put(
    client: &Client,
    key: &[u8],
    value: &[u8],
    mod_revision: i64,
) -> Result<Value, Failure> {
    let put = Op::put(key, value);
    let put = if mod_revision == 0 { put } else { put.keep_lease() };
    if_unchanged(client, key, mod_revision, put).await
}

/// Runs `write` only if the key is still at `mod_revision`.
pub async fn if_unchanged(
    client: &Client,
    key: &[u8],
    mod_revision: i64,
    write: impl Ops,
) -> Result<Value, Failure> {
    let is_unchanged = Compare::mod_revision(key).equals(mod_revision);
    let txn = client.txn().when(is_unchanged).then(write).otherwise(Op::get(key).count_only());
    let response = txn.await.map_err(Failure::of_write)?;

    let reason = match response.branch {
        Branch::Then(_) => return Ok(json!({})),
        Branch::Otherwise(_) if mod_revision == 0 => "This key already exists",
        Branch::Otherwise(found) if found.count == 0 => "Another client has deleted this key",
        Branch::Otherwise(_) => "Another client has changed this key",
    };

    Err(Failure(StatusCode::CONFLICT, format!("{reason}. Nothing was written.")))
}

/// Writes one batch of an import atomically.
pub async fn import(
    client: &Client,
    pairs: &[(Base64, Base64)],
    overwrite: bool,
) -> Result<Value, Failure> {
    let write = |(Base64(key), Base64(value)): &(Base64, Base64)| {
        let put = Op::txn().then(Op::put(key, value));
        if overwrite { put } else { put.when(Compare::version(key).equals(0)) }
    };
    let writes = Vec::from_iter(pairs.iter().map(write));
    let response = client.txn().then(writes).await.map_err(Failure::of_write)?;

    let written = match response.branch {
        Branch::Then(results) => results.iter().filter(|result| result.succeeded()).count(),
        Branch::Otherwise(()) => 0,
    };
    Ok(json!({"written": written}))
}
