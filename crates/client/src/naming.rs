//! Service discovery. Stores the addresses of a service under a target name, in the format of
//! clientv3's `naming/endpoints` and etcd's gRPC resolver.
//!
//! ```text
//! one key per instance, usually with a lease:
//! TARGET/NAME  =  {"Op":0,"Addr":"ADDRESS","Metadata":ANYTHING}
//! ```
//!
//! There are two differences from Go's endpoint manager. A value that stops being a valid endpoint
//! is reported as a deletion. A watch survives compaction by reading all endpoints again and
//! reporting the differences.

use crate::client::Client;
use crate::error::Error;
use crate::resumable::Resumable;
use crate::watch::Watch;
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::event::EventType;
use api::pb::mvccpb::{Event, KeyValue};
use api::recipes::{op, prefix_end};
use bytes::Bytes;
use pb::request_op::Request as Op;
use serde_json::Value;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use tonic::Code;

/// Maximum number of endpoints per target. Exceeding it is an error, because a partial list would
/// look complete.
pub const ENDPOINTS_MAX: usize = 16 << 10;
/// Maximum size of an encoded endpoint, in bytes. Larger values are rejected on write and ignored
/// on read.
pub const VALUE_BYTES_MAX: usize = 64 << 10;

/// The address and metadata of a service instance.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Endpoint {
    /// Address that clients dial, as `host:port`.
    pub addr: String,
    /// Application-defined metadata, or `null` if there is none.
    pub metadata: Value,
}

/// A change of one endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Update {
    /// An endpoint was added or changed.
    Add {
        /// Name of the endpoint, relative to the target.
        name: Bytes,
        /// The new address and metadata.
        endpoint: Endpoint,
    },
    /// An endpoint was removed.
    Delete {
        /// Name of the endpoint, relative to the target.
        name: Bytes,
    },
}

impl Endpoint {
    /// Creates an endpoint without metadata.
    pub fn new(addr: impl Into<String>) -> Endpoint {
        Endpoint { addr: addr.into(), metadata: Value::Null }
    }

    /// Encodes the endpoint as JSON. The bytes match Go's, except for the digits of floating-point
    /// numbers.
    pub fn encode(&self) -> String {
        let metadata = escaped(&self.metadata.to_string());
        format!(
            "{{\"Op\":0,\"Addr\":{},\"Metadata\":{metadata}}}",
            gocompat::json_string(&self.addr)
        )
    }

    /// Parses an endpoint as Go's `json.Unmarshal` does: field names are case-insensitive, and
    /// missing or `null` fields are empty. The value of `Op` is unused. Returns `None` if `value`
    /// is invalid or has neither address nor metadata.
    pub fn parse(value: &[u8]) -> Option<Endpoint> {
        if value.len() > VALUE_BYTES_MAX {
            return None;
        }

        let Ok(Value::Object(mut fields)) = serde_json::from_slice(value) else { return None };
        let mut field = |name: &str| {
            let key = fields.keys().find(|key| key.eq_ignore_ascii_case(name)).cloned();
            let Some(key) = key else { return Value::Null };
            fields.remove(&key).unwrap_or_default()
        };

        let op = field("Op");
        let is_valid_op = op.is_null() || op.as_u64().is_some_and(|op| op <= u64::from(u8::MAX));
        if !is_valid_op {
            return None;
        }

        let addr = match field("Addr") {
            Value::Null => String::new(),
            Value::String(addr) => addr,
            _ => return None,
        };
        let metadata = field("Metadata");
        if addr.is_empty() && metadata.is_null() {
            return None;
        }

        Some(Endpoint { addr, metadata })
    }
}

/// Applies the HTML escaping of Go's `encoding/json`. The affected characters occur only inside
/// JSON strings, where `\u` escapes are valid.
fn escaped(json: &str) -> String {
    let mut out = String::with_capacity(json.len());
    for c in json.chars() {
        match c {
            '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => {
                out.push_str(&format!("\\u{:04x}", u32::from(c)))
            }
            c => out.push(c),
        }
    }
    out
}

/// Registers, lists and watches the endpoints of one target (a service name).
///
/// ```no_run
/// use oxetcd_client::naming::{Endpoint, Naming, Update};
/// # async fn example() -> Result<(), oxetcd_client::Error> {
/// let client = oxetcd_client::Client::connect(oxetcd_client::Config::default()).await?;
/// let shop = Naming::new(&client, "services/shop")?;
/// // Register this instance for the lifetime of its session.
/// let session = oxetcd_client::Session::new(&client, 10).await?;
/// shop.add("a", &Endpoint::new("10.0.0.1:8080"), session.lease()).await?;
/// // Receive all current instances, then every change.
/// let mut updates = shop.watch();
/// loop {
///     for update in updates.next().await? {
///         match update {
///             Update::Add { endpoint, .. } => println!("call {}", endpoint.addr),
///             Update::Delete { name } => println!("{name:?} is gone"),
///         }
///     }
/// }
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Naming {
    client: Client,
    /// Common prefix of the endpoint keys: `TARGET/`.
    prefix: Bytes,
}

impl Naming {
    /// Creates a manager for the endpoints under `target/`.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::naming::*;
    /// let web = Naming::new(&client, "web")?;
    /// assert!(web.list().await?.is_empty());
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The target is empty.
    pub fn new(client: &Client, target: impl AsRef<[u8]>) -> Result<Naming, Error> {
        let target = target.as_ref();
        if target.is_empty() {
            return Err(invalid("invalid target: the service name is empty".into()));
        }

        Ok(Naming { client: client.clone(), prefix: [target, b"/"].concat().into() })
    }

    /// Returns the key under which the endpoint `name` is registered: the service's prefix, a slash
    /// and `name`. The name is any label that is unique within the service, often its address.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::naming::*;
    /// let web = Naming::new(&client, "web")?;
    /// assert_eq!(web.key("one"), "web/one");
    /// # Ok(()) });
    /// ```
    pub fn key(&self, name: impl AsRef<[u8]>) -> Bytes {
        [&self.prefix[..], name.as_ref()].concat().into()
    }

    /// Adds or replaces an endpoint. It is removed when `lease` expires, or stays until deleted if
    /// `lease` is 0.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::naming::*;
    /// let web = Naming::new(&client, "web")?;
    /// web.add("one", &Endpoint::new("10.0.0.1:80"), 0).await?;
    /// assert_eq!(client.get("web/one").await?.count, 1);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the value is too large or the server returns an error. If the response is lost, the
    /// endpoint may or may not have been added. Retrying is safe.
    ///
    /// # Cancel safety
    /// If this method is dropped, the request may or may not be applied.
    pub async fn add(
        &self,
        name: impl AsRef<[u8]>,
        endpoint: &Endpoint,
        lease: i64,
    ) -> Result<(), Error> {
        let name = Bytes::copy_from_slice(name.as_ref());
        self.update(&[Update::Add { name, endpoint: endpoint.clone() }], lease).await
    }

    /// Deletes an endpoint. Succeeds if it does not exist.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::naming::*;
    /// let web = Naming::new(&client, "web")?;
    /// web.add("one", &Endpoint::new("10.0.0.1:80"), 0).await?;
    /// web.delete("one").await?;
    /// assert!(web.list().await?.is_empty());
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the server returns an error.
    ///
    /// # Cancel safety
    /// If this method is dropped, the request may or may not be applied.
    pub async fn delete(&self, name: impl AsRef<[u8]>) -> Result<(), Error> {
        self.update(&[Update::Delete { name: Bytes::copy_from_slice(name.as_ref()) }], 0).await
    }

    /// Applies several updates atomically. All added endpoints are attached to `lease`, unless it
    /// is 0.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::naming::*;
    /// let web = Naming::new(&client, "web")?;
    /// web.add("one", &Endpoint::new("10.0.0.1:80"), 0).await?;
    /// web.update(&[Update::Delete { name: "one".into() }], 0).await?;
    /// assert!(web.list().await?.is_empty());
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if a value is too large or the server returns an error, for example for a duplicate
    /// name or too many operations in one transaction.
    ///
    /// # Cancel safety
    /// If this method is dropped, the request may or may not be applied.
    pub async fn update(&self, updates: &[Update], lease: i64) -> Result<(), Error> {
        let success =
            updates.iter().map(|update| self.operation(update, lease)).collect::<Result<_, _>>()?;
        self.client.send(pb::TxnRequest { success, ..Default::default() }).await.map(drop)
    }

    fn operation(&self, update: &Update, lease: i64) -> Result<pb::RequestOp, Error> {
        let request = match update {
            Update::Add { name, endpoint } => {
                let value = endpoint.encode();
                if value.len() > VALUE_BYTES_MAX {
                    let size = value.len();
                    return Err(invalid(format!(
                        "endpoint {name:?} is {size} bytes when encoded; the limit is \
                         {VALUE_BYTES_MAX} bytes"
                    )));
                }

                Op::RequestPut(pb::PutRequest {
                    key: self.key(name),
                    value: value.into(),
                    lease,
                    ..Default::default()
                })
            }
            Update::Delete { name } => Op::RequestDeleteRange(pb::DeleteRangeRequest {
                key: self.key(name),
                ..Default::default()
            }),
        };

        Ok(op(request))
    }

    /// Returns all endpoints by name, skipping invalid values. The read is serializable, so it
    /// works without a quorum but may be stale.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::naming::*;
    /// let web = Naming::new(&client, "web")?;
    /// web.add("one", &Endpoint::new("10.0.0.1:80"), 0).await?;
    /// assert_eq!(web.list().await?[&b"one"[..]].addr, "10.0.0.1:80");
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if there are more than [`ENDPOINTS_MAX`] keys or the server returns an error.
    ///
    /// # Cancel safety
    /// This method is cancel safe, because it only reads.
    pub async fn list(&self) -> Result<BTreeMap<Bytes, Endpoint>, Error> {
        self.read(true).await.map(|(found, _)| found)
    }

    async fn read(&self, serializable: bool) -> Result<(BTreeMap<Bytes, Endpoint>, i64), Error> {
        let request = pb::RangeRequest {
            key: self.prefix.clone(),
            range_end: prefix_end(&self.prefix),
            limit: ENDPOINTS_MAX as i64 + 1,
            serializable,
            ..Default::default()
        };
        let response = self.client.send(request).await?;
        if response.kvs.len() > ENDPOINTS_MAX {
            return Err(self.too_many());
        }

        let to_entry = |kv: &KeyValue| Some((self.name(&kv.key)?, Endpoint::parse(&kv.value)?));
        let found = response.kvs.iter().filter_map(to_entry).collect();
        let revision = response.header.map_or(0, |header| header.revision);
        Ok((found, revision))
    }

    fn name(&self, key: &Bytes) -> Option<Bytes> {
        key.starts_with(&self.prefix).then(|| key.slice(self.prefix.len()..))
    }

    fn too_many(&self) -> Error {
        let prefix = String::from_utf8_lossy(&self.prefix);
        let message = format!(
            "endpoints: more than {ENDPOINTS_MAX} keys under {prefix}; check that the target \
             holds only endpoints"
        );
        Error::Rpc { code: Code::ResourceExhausted, message }
    }

    /// Returns a stream of all current endpoints, followed by every change. No request is sent
    /// before the first [`Updates::next`].
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::naming::*;
    /// let web = Naming::new(&client, "web")?;
    /// web.add("one", &Endpoint::new("10.0.0.1:80"), 0).await?;
    /// assert_eq!(web.watch().next().await?.len(), 1);
    /// # Ok(()) });
    /// ```
    pub fn watch(&self) -> Updates {
        Updates(Resumable::new(Follower {
            naming: self.clone(),
            known: KnownEndpoints::default(),
            watch: None,
            initialized: false,
        }))
    }
}

/// Returns an `InvalidArgument` error, the code that Go's endpoint manager uses for bad input.
fn invalid(message: String) -> Error {
    Error::Rpc { code: Code::InvalidArgument, message: format!("endpoints: {message}") }
}

/// The changes to the endpoints of a target. As a [`Stream`](futures_util::Stream), it yields the
/// results of [`Updates::next`] and never ends.
#[derive(Debug)]
pub struct Updates(Resumable<Follower, Result<Vec<Update>, Error>>);

impl futures_util::Stream for Updates {
    type Item = Result<Vec<Update>, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_updates(cx).map(Some)
    }
}

struct Follower {
    naming: Naming,
    known: KnownEndpoints,
    /// The active watch, or `None` if all endpoints must be read first.
    watch: Option<Watch>,
    /// Whether the initial list has been returned.
    initialized: bool,
}

impl Updates {
    /// Returns all endpoints on the first call, even if there are none, and the next changes on
    /// later calls.
    ///
    /// Broken connections are reestablished. If the history was compacted in the meantime, all
    /// endpoints are read again and the differences are returned.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::naming::*;
    /// let web = Naming::new(&client, "web")?;
    /// web.add("one", &Endpoint::new("10.0.0.1:80"), 0).await?;
    /// assert!(matches!(web.watch().next().await?[0], Update::Add { .. }));
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails if the server returns an error or there are more than [`ENDPOINTS_MAX`] endpoints. The
    /// next call resumes from the last returned state.
    ///
    /// # Cancel safety
    /// This method is cancel safe. Dropping it loses no update and does not interrupt a read.
    pub async fn next(&mut self) -> Result<Vec<Update>, Error> {
        poll_fn(|cx| self.poll_updates(cx)).await
    }

    fn poll_updates(&mut self, cx: &mut Context<'_>) -> Poll<Result<Vec<Update>, Error>> {
        self.0.poll(cx, |follower| Box::pin(follower.next()))
    }
}

impl Follower {
    async fn next(&mut self) -> Result<Vec<Update>, Error> {
        loop {
            let is_first_call = !self.initialized;
            let updates = match &mut self.watch {
                None => self.read_all().await?,
                Some(watch) => {
                    let response = watch.message().await;
                    self.handle_response(response)?
                }
            };

            if is_first_call || !updates.is_empty() {
                return Ok(updates);
            }
        }
    }

    /// Converts a watch response to updates. Drops the watch if it cannot continue, so that the
    /// next call reads all endpoints again.
    fn handle_response(
        &mut self,
        response: Result<Option<pb::WatchResponse>, Error>,
    ) -> Result<Vec<Update>, Error> {
        let watch = self.watch.take();

        match response? {
            Some(response) if response.canceled && response.compact_revision == 0 => {
                Err(Error::WatchCanceled(response.cancel_reason))
            }
            Some(response) if !response.canceled => {
                let (updates, is_complete) = self.known.apply(&self.naming, &response.events);
                if is_complete {
                    self.watch = watch;
                }
                Ok(updates)
            }
            // The history was compacted. The next full read finds the missed changes.
            Some(_) | None => Ok(Vec::new()),
        }
    }

    /// Reads all endpoints and watches for later changes. The initial read is serializable. Later
    /// ones are linearizable, because stale data from a lagging member could undo updates that were
    /// already reported.
    async fn read_all(&mut self) -> Result<Vec<Update>, Error> {
        let serializable = !self.initialized;
        let (found, revision) = self.naming.read(serializable).await?;

        let request = pb::WatchCreateRequest {
            key: self.naming.prefix.clone(),
            range_end: prefix_end(&self.naming.prefix),
            start_revision: revision + 1,
            // Progress notifications let the watch resume from a recent revision instead of the
            // last change, which may have been compacted.
            progress_notify: true,
            ..Default::default()
        };
        self.watch = Some(self.naming.client.watch_with(request));

        self.initialized = true;
        Ok(self.known.replace(found))
    }
}

/// The endpoints reported to the caller so far.
#[derive(Debug, Default)]
struct KnownEndpoints(BTreeMap<Bytes, Endpoint>);

impl KnownEndpoints {
    /// Replaces the set with `found` and returns the differences as updates.
    fn replace(&mut self, found: BTreeMap<Bytes, Endpoint>) -> Vec<Update> {
        let old = std::mem::replace(&mut self.0, found);

        let gone = old.keys().filter(|name| !self.0.contains_key(*name));
        let deleted = gone.map(|name| Update::Delete { name: name.clone() });

        let fresh = self.0.iter().filter(|(name, endpoint)| old.get(*name) != Some(endpoint));
        let added = fresh
            .map(|(name, endpoint)| Update::Add { name: name.clone(), endpoint: endpoint.clone() });

        deleted.chain(added).collect()
    }

    /// Applies watch events. Returns the updates, and `false` if it stopped early at
    /// `ENDPOINTS_MAX`.
    fn apply(&mut self, naming: &Naming, events: &[Event]) -> (Vec<Update>, bool) {
        let mut updates = Vec::new();
        for event in events {
            let Some(kv) = &event.kv else { continue };
            let Some(name) = naming.name(&kv.key) else { continue };
            let endpoint = match event.r#type() {
                EventType::Put => Endpoint::parse(&kv.value),
                EventType::Delete => None,
            };

            match endpoint {
                Some(_) if self.0.len() >= ENDPOINTS_MAX && !self.0.contains_key(&name) => {
                    return (updates, false);
                }
                Some(endpoint) => {
                    self.0.insert(name.clone(), endpoint.clone());
                    updates.push(Update::Add { name, endpoint });
                }
                // The key was deleted, or its value is no longer a valid endpoint.
                None => {
                    let was_known = self.0.remove(&name).is_some();
                    if was_known {
                        updates.push(Update::Delete { name });
                    }
                }
            }
        }

        (updates, true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    async fn naming() -> Naming {
        Naming::new(&Client::connect(crate::Config::default()).await.unwrap(), "svc").unwrap()
    }

    fn kv(key: &'static str, value: String) -> KeyValue {
        KeyValue { key: key.into(), value: value.into(), ..Default::default() }
    }

    fn put(key: &'static str, value: String) -> Event {
        Event { kv: Some(kv(key, value)), ..Default::default() }
    }

    fn add(name: &'static str, addr: &str) -> Update {
        Update::Add { name: name.into(), endpoint: Endpoint::new(addr) }
    }

    fn delete(name: &'static str) -> Update {
        Update::Delete { name: name.into() }
    }

    /// The expected values were written by Go's endpoint manager (client/v3 v3.7.1).
    #[test]
    fn encoding_matches_go() {
        let all = json!({"b": ["<&>", 1, null], "a": {"x": true}});
        for (addr, metadata, value) in [
            ("127.0.0.1:1", Value::Null, r#"{"Op":0,"Addr":"127.0.0.1:1","Metadata":null}"#),
            (
                "a",
                json!("{\"name\":\"h\"}"),
                r#"{"Op":0,"Addr":"a","Metadata":"{\"name\":\"h\"}"}"#,
            ),
            (
                "<é>",
                all,
                r#"{"Op":0,"Addr":"\u003cé\u003e","Metadata":{"a":{"x":true},"b":["\u003c\u0026\u003e",1,null]}}"#,
            ),
            ("", json!("\u{2028}"), r#"{"Op":0,"Addr":"","Metadata":"\u2028"}"#),
        ] {
            let endpoint = Endpoint { addr: addr.into(), metadata };
            assert_eq!(endpoint.encode(), value);
            assert_eq!(Endpoint::parse(value.as_bytes()), Some(endpoint));
        }
    }

    #[test]
    fn parsing_matches_go() {
        for value in [
            r#"{"Addr":"a"}"#,
            r#"{"addr":"a","op":1,"more":[]}"#,
            r#" {"ADDR":"a","Op":null,"metadata":null} "#,
        ] {
            assert_eq!(Endpoint::parse(value.as_bytes()), Some(Endpoint::new("a")), "{value}");
        }

        for value in [
            "",
            "null",
            "[]",
            "{}",
            "\"a\"",
            r#"{"Addr":1}"#,
            r#"{"Addr":"a","Op":-1}"#,
            r#"{"Addr":"a","Op":256}"#,
        ] {
            assert_eq!(Endpoint::parse(value.as_bytes()), None, "{value}");
        }

        let long = |size: usize| {
            Endpoint::new("a".repeat(size - Endpoint::new("").encode().len())).encode()
        };
        assert!(Endpoint::parse(long(VALUE_BYTES_MAX).as_bytes()).is_some());
        assert!(Endpoint::parse(long(VALUE_BYTES_MAX + 1).as_bytes()).is_none());
    }

    #[tokio::test]
    async fn updates_converge_to_current_endpoints() {
        let naming = naming().await;
        let value = |addr: &str| Endpoint::new(addr).encode();
        let mut known = KnownEndpoints::default();
        let all = |all: &[(&'static str, &str)]| {
            all.iter()
                .map(|(name, addr)| (Bytes::from(*name), Endpoint::new(*addr)))
                .collect::<BTreeMap<_, _>>()
        };

        assert_eq!(known.replace(all(&[("a", "1"), ("b", "2")])), [add("a", "1"), add("b", "2")]);

        let gone = Event { r#type: EventType::Delete as i32, ..put("svc/b", String::new()) };
        let events = [
            put("svc/c", value("3")),
            gone.clone(),
            gone,
            put("svc/a", "junk".into()),
            put("svc/d", "junk".into()),
        ];
        assert_eq!(
            known.apply(&naming, &events),
            (vec![add("c", "3"), delete("b"), delete("a")], true)
        );

        // Simulate the full read after a compaction: endpoint c changed its address, and d is new.
        assert_eq!(known.replace(all(&[("c", "4"), ("d", "5")])), [add("c", "4"), add("d", "5")]);
        assert_eq!(known.replace(all(&[("d", "5")])), [delete("c")]);
    }

    #[tokio::test]
    async fn apply_stops_at_endpoint_limit() {
        let naming = naming().await;
        let many = (0..ENDPOINTS_MAX).map(|n| (Bytes::from(n.to_string()), Endpoint::new("x")));
        let mut known = KnownEndpoints(many.collect());
        let value = || Endpoint::new("y").encode();

        let (updates, is_complete) =
            known.apply(&naming, &[put("svc/0", value()), put("svc/new", value())]);
        assert_eq!((updates, is_complete), (vec![add("0", "y")], false));
        assert_eq!(known.0.len(), ENDPOINTS_MAX);
    }

    #[tokio::test]
    async fn invalid_arguments_are_rejected() {
        let client = Client::connect(crate::Config::default()).await.unwrap();
        assert_eq!(Naming::new(&client, "").unwrap_err().code(), Some(Code::InvalidArgument));

        let large = Endpoint::new("a".repeat(VALUE_BYTES_MAX));
        let error = naming().await.add("a", &large, 0).await.unwrap_err();
        assert!(
            error.message().starts_with("endpoints: endpoint b\"a\" is 65570 bytes"),
            "{error}"
        );
    }
}
