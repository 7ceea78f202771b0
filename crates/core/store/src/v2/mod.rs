//! Compatibility with etcd's v2 store: translates the v2 requests that 3.5 members wrote to the
//! raft log, and produces the JSON in `.snap` files that 3.5 and 3.6 need at startup.

mod user_data;

pub use user_data::V2Data;

use crate::backend::{Member, go_json};
use crate::state::Applied;
use api::LogIndex;
use api::pb::{etcdserverpb as pb, membershippb};
use bytes::Bytes;
use prost::Message as _;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use user_data::Request;

#[derive(Deserialize)]
struct Attributes {
    #[serde(default)]
    name: String,
    #[serde(rename = "clientURLs", default)]
    client_urls: Option<Vec<String>>,
}

/// Translates a v2 request to its v3 equivalent, as etcd 3.6 does. Requests on the v2 key space
/// become no-ops. Returns `None` if the data is not a v2 request.
pub(crate) fn translate(data: &Bytes) -> Option<pb::InternalRaftRequest> {
    let Request { id, method, path, value, .. } = Request::decode(data.clone()).ok()?;
    if !["PUT", "POST", "DELETE", "QGET", "SYNC", "GET"].contains(&method.as_str()) {
        return None;
    }
    let path = String::from_utf8_lossy(&path);
    let value = String::from_utf8_lossy(&value).into_owned();

    let header = Some(pb::RequestHeader { id, ..Default::default() });
    let mut request = pb::InternalRaftRequest { header, ..Default::default() };

    let member = path.strip_prefix("/0/members/").and_then(|p| p.strip_suffix("/attributes"));
    if method == "PUT" && path == "/0/version" {
        request.cluster_version_set = Some(membershippb::ClusterVersionSetRequest { ver: value });
    } else if let ("PUT", Some(hex)) = (method.as_str(), member) {
        let attributes: Attributes = serde_json::from_str(&value).ok()?;
        request.cluster_member_attr_set = Some(membershippb::ClusterMemberAttrSetRequest {
            member_id: u64::from_str_radix(hex, 16).ok()?,
            member_attributes: Some(membershippb::Attributes {
                name: attributes.name,
                client_urls: attributes.client_urls.unwrap_or_default(),
            }),
        });
    } else {
        request.downgrade_version_test = Some(pb::DowngradeVersionTestRequest::default());
    }

    Some(request)
}

/// Builds the nodes of a v2 store tree, assigning each the next store index.
struct TreeBuilder {
    index: LogIndex,
}

impl TreeBuilder {
    fn node(&mut self, path: &str, value: &str, children: Option<Map<String, Value>>) -> Value {
        self.index += 1;
        json!({
            "Path": path, "CreatedIndex": self.index, "ModifiedIndex": self.index,
            "ExpireTime": "0001-01-01T00:00:00Z", "Value": value, "Children": children,
        })
    }

    fn member(&mut self, m: &Member) -> Value {
        let base = format!("/0/members/{:x}", m.id);
        let mut raft = Map::new();
        raft.insert("peerURLs".into(), json!(m.peer_urls));
        if m.is_learner {
            raft.insert("isLearner".into(), json!(true));
        }

        let mut children = Map::new();
        let raft = self.node(&format!("{base}/raftAttributes"), &go_json(&raft), None);
        children.insert("raftAttributes".into(), raft);

        if let Some(urls) = &m.client_urls {
            let mut attributes = Map::new();
            if !m.name.is_empty() {
                attributes.insert("name".into(), json!(m.name));
            }
            if !urls.is_empty() {
                attributes.insert("clientURLs".into(), json!(urls));
            }
            let node = self.node(&format!("{base}/attributes"), &go_json(&attributes), None);
            children.insert("attributes".into(), node);
        }

        self.node(&base, "", Some(children))
    }

    /// Returns the `/0` directory, which holds the members and the cluster version.
    fn cluster(&mut self, applied: &Applied) -> Value {
        let mut members = Map::new();
        for member in applied.members.values() {
            members.insert(format!("{:x}", member.id), self.member(member));
        }

        let mut removed = Map::new();
        for id in applied.removed.iter() {
            let node = self.node(&format!("/0/removed_members/{id:x}"), "", None);
            removed.insert(format!("{id:x}"), node);
        }

        let mut children = Map::new();
        children.insert("members".into(), self.node("/0/members", "", Some(members)));
        if !removed.is_empty() {
            let node = self.node("/0/removed_members", "", Some(removed));
            children.insert("removed_members".into(), node);
        }
        if let Some(version) = applied.cluster_version() {
            children.insert("version".into(), self.node("/0/version", version, None));
        }

        self.node("/0", "", Some(children))
    }
}

/// Encodes the cluster membership as v2 store JSON for a `.snap` file.
pub fn v2_snapshot_json(applied: &Applied) -> Vec<u8> {
    const EVENTS: usize = 1000;

    // The root holds the cluster's directory and `/1`, the v2 key space, which is empty.
    let mut tree = TreeBuilder { index: LogIndex(0) };
    let mut directories = Map::new();
    directories.insert("0".into(), tree.cluster(applied));
    directories.insert("1".into(), tree.node("/1", "", Some(Map::new())));

    let index = tree.index;
    let root = json!({
        "Path": "/", "CreatedIndex": 0, "ModifiedIndex": 0, "ExpireTime": "0001-01-01T00:00:00Z", "Value": "",
        "Children": directories,
    });

    // The rest of the store is empty: zeroed statistics and no watch events.
    let stats: Map<_, _> = STATS.iter().map(|name| ((*name).to_owned(), json!(0))).collect();
    let queue = json!({"Events": vec![Value::Null; EVENTS], "Size": 0, "Front": 0, "Back": 0, "Capacity": EVENTS});
    let store = json!({
        "Root": root,
        "WatcherHub": {"EventHistory": {"Queue": queue, "StartIndex": 0, "LastIndex": 0}},
        "CurrentIndex": index, "Stats": stats, "CurrentVersion": 2,
    });

    go_json(&store).into_bytes()
}

/// JSON field names of the v2 store's counters.
const STATS: [&str; 16] = [
    "getsSuccess",
    "getsFail",
    "setsSuccess",
    "setsFail",
    "deleteSuccess",
    "deleteFail",
    "updateSuccess",
    "updateFail",
    "createSuccess",
    "createFail",
    "compareAndSwapSuccess",
    "compareAndSwapFail",
    "compareAndDeleteSuccess",
    "compareAndDeleteFail",
    "expireCount",
    "watchers",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_well_formed_v2_requests_are_translated() {
        let version = Bytes::from_static(b"\x08\x07\x12\x03PUT\x1a\x0a/0/version\x22\x053.5.0");
        // Go etcd also writes the fields that are zero, such as 5, 10 and 16.
        let padded = [&version[..], b"\x28\x00\x50\x00\x80\x01\x00"].concat();

        let request = translate(&padded.into()).unwrap();
        assert_eq!(request.header.unwrap().id, 7);
        assert_eq!(request.cluster_version_set.unwrap().ver, "3.5.0");

        assert_eq!(translate(&version.slice(..version.len() - 1)), None);
        assert_eq!(translate(&Bytes::from_static(b"\x08\x07\x12\x03ADD")), None);
    }
}
