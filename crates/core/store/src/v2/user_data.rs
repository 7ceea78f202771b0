//! Counts the user data in the v2 store of etcd 3.5 and older, which later releases cannot serve.
//!
//! That store is not in the backend. It exists only as JSON in the newest `.snap` file, plus the v2
//! requests in the WAL after it. Its tree has the membership under `/0`, keys under `/1`, and v2
//! users and roles under `/2`.

use api::raft::{Entry, EntryKind};
use bytes::Bytes;
use prost::Message as _;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::fmt;

const KEYS: &str = "/1/";
const USERS: &str = "/2/users/";
const ROLES: &str = "/2/roles/";

/// The leaves of a v2 store, by path. Directories are not tracked, because an empty one holds no
/// data.
#[derive(Debug, Default)]
pub struct V2Data(BTreeMap<String, Leaf>);

#[derive(Debug)]
struct Leaf {
    value: Bytes,
    /// Expiration time in nanoseconds since the Unix epoch, or 0 if the key does not expire or was
    /// loaded from the `.snap` file.
    expiration: i64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Tree {
    root: Node,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Node {
    path: String,
    value: String,
    /// The entries of a v2 directory by name, or `None` if this node is a key.
    children: Option<BTreeMap<String, Node>>,
}

/// The fields of 3.5's `etcdserverpb.Request` that identify it, or decide whether a key exists.
#[derive(prost::Message)]
pub(super) struct Request {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(string, tag = "2")]
    pub method: String,
    #[prost(bytes = "bytes", tag = "3")]
    pub path: Bytes,
    #[prost(bytes = "bytes", tag = "4")]
    pub value: Bytes,
    #[prost(bool, tag = "5")]
    dir: bool,
    #[prost(bytes = "bytes", tag = "6")]
    prev_value: Bytes,
    #[prost(uint64, tag = "7")]
    prev_index: u64,
    #[prost(bool, optional, tag = "8")]
    prev_exist: Option<bool>,
    #[prost(int64, tag = "9")]
    expiration: i64,
    #[prost(bool, tag = "12")]
    recursive: bool,
    #[prost(int64, tag = "15")]
    time: i64,
}

impl Request {
    fn of(entry: &Entry) -> Option<Request> {
        // A v2 request starts with its ID, field 1. Checking that first keeps v3 entries from being
        // decoded twice.
        let is_candidate = entry.kind == EntryKind::Normal && entry.data.first() == Some(&0x08);
        if !is_candidate {
            return None;
        }
        Request::decode(entry.data.clone()).ok()
    }
}

impl V2Data {
    /// Reads the data of a raft snapshot.
    ///
    /// # Errors
    /// The data is not the JSON of a v2 store, or has directories nested more than about 60 deep.
    pub fn from_snapshot(json: &[u8]) -> Result<V2Data, serde_json::Error> {
        let mut data = V2Data::default();
        let mut nodes = if json.is_empty() {
            Vec::new()
        } else {
            vec![serde_json::from_slice::<Tree>(json)?.root]
        };

        while let Some(node) = nodes.pop() {
            match node.children {
                Some(children) => nodes.extend(children.into_values()),
                None => {
                    data.0.insert(node.path, Leaf { value: node.value.into(), expiration: 0 });
                }
            }
        }
        Ok(data)
    }

    /// Replays one WAL entry. Entries that are not v2 requests are ignored.
    ///
    /// If a request's outcome cannot be determined, the key is kept: a delete with a `prev_index`
    /// condition does not remove it, and a key from the `.snap` file never expires. The number of
    /// v2 keys is therefore never underestimated.
    pub fn apply(&mut self, entry: &Entry) {
        let Some(request) = Request::of(entry) else { return };

        let path = String::from_utf8_lossy(&request.path).trim_end_matches('/').to_owned();
        let old = self.0.get(&path);
        let value_matches =
            request.prev_value.is_empty() || old.is_some_and(|old| old.value == request.prev_value);
        let mut leaf = Leaf { value: request.value, expiration: request.expiration };

        match request.method.as_str() {
            "POST" if !request.dir => {
                self.0.insert(format!("{path}/{}", entry.index), leaf);
            }
            "PUT" if !request.dir && value_matches => {
                // A `prev_index` condition cannot be checked, so assume that it holds if the key
                // exists, and never let the key expire.
                let has_index_condition = request.prev_index > 0;
                if has_index_condition {
                    leaf.expiration = 0;
                }

                let existence_matches = match request.prev_exist {
                    Some(must_exist) => must_exist == old.is_some(),
                    None => !has_index_condition || old.is_some(),
                };
                if existence_matches {
                    self.0.insert(path, leaf);
                }
            }
            "DELETE" if request.prev_index == 0 && value_matches => {
                self.0.remove(&path);
                // A recursive delete also removes everything below the path, except for `/1`, the
                // root of the v2 key space, which cannot be deleted.
                if request.recursive && request.prev_value.is_empty() && path != "/1" {
                    let below = format!("{path}/");
                    self.0.retain(|path, _| !path.starts_with(&below));
                }
            }
            "SYNC" => {
                self.0.retain(|_, leaf| leaf.expiration == 0 || leaf.expiration > request.time)
            }
            _ => {}
        }
    }

    /// Whether the store has no keys, users or roles.
    pub fn is_empty(&self) -> bool {
        [KEYS, USERS, ROLES].into_iter().all(|prefix| self.count(prefix) == 0)
    }

    /// Whether `entry` writes a v2 key, user or role.
    pub fn is_written_by(entry: &Entry) -> bool {
        Request::of(entry).is_some_and(|r| {
            matches!(r.method.as_str(), "PUT" | "POST") && !r.path.starts_with(b"/0/")
        })
    }

    fn count(&self, prefix: &str) -> usize {
        self.0.keys().filter(|path| path.starts_with(prefix)).count()
    }
}

/// Prints the counts, such as `3 v2 keys, 1 v2 user`. Users and roles are left out if there are
/// none.
impl fmt::Display for V2Data {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (prefix, separator, noun) in
            [(KEYS, "", "key"), (USERS, ", ", "user"), (ROLES, ", ", "role")]
        {
            let count = self.count(prefix);
            if count > 0 || prefix == KEYS {
                write!(f, "{separator}{count} v2 {noun}{}", if count == 1 { "" } else { "s" })?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::LogIndex;

    fn request(method: &str, path: &'static str) -> Request {
        Request {
            method: method.into(),
            path: path.into(),
            value: "v".into(),
            ..Request::default()
        }
    }

    fn after(requests: Vec<Request>) -> String {
        let mut data = V2Data::default();
        for (index, request) in (1..).zip(requests) {
            data.apply(&Entry {
                index: LogIndex(index),
                data: [vec![0x08, 1], request.encode_to_vec()].concat().into(),
                ..Entry::default()
            });
        }
        data.to_string()
    }

    #[test]
    fn requests_are_replayed_with_their_conditions() {
        let put = |path| request("PUT", path);
        let delete = |path| request("DELETE", path);
        let sync = |time| Request { time, ..request("SYNC", "") };

        let cases = [
            (
                vec![put("/1/a"), put("/1/a"), put("/0/version"), request("QGET", "/1/b")],
                "1 v2 key",
            ),
            (vec![request("POST", "/1/queue"), request("POST", "/1/queue")], "2 v2 keys"),
            (
                vec![
                    Request { dir: true, ..put("/1/a") },
                    Request { prev_exist: Some(true), ..put("/1/b") },
                ],
                "0 v2 keys",
            ),
            (vec![put("/1/a"), delete("/1/a")], "0 v2 keys"),
            (
                vec![put("/1/a"), Request { prev_value: "other".into(), ..delete("/1/a") }],
                "1 v2 key",
            ),
            (
                vec![put("/1/a/b"), delete("/1/a"), Request { recursive: true, ..delete("/1") }],
                "1 v2 key",
            ),
            (
                vec![put("/1/a/b"), put("/1/ab"), Request { recursive: true, ..delete("/1/a") }],
                "1 v2 key",
            ),
            (vec![Request { expiration: 5, ..put("/1/a") }, sync(4)], "1 v2 key"),
            (vec![Request { expiration: 5, ..put("/1/a") }, sync(5)], "0 v2 keys"),
            (
                vec![put("/2/enabled"), put("/2/users/a"), put("/2/roles/a")],
                "0 v2 keys, 1 v2 user, 1 v2 role",
            ),
        ];

        for (n, (requests, expected)) in cases.into_iter().enumerate() {
            assert_eq!(after(requests), expected, "case {n}");
        }
    }
}
