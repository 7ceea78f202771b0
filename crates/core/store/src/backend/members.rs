//! Cluster membership and downgrade state, and their JSON encoding in the backend.

use api::MemberId;
use api::pb::etcdserverpb as pb;
use serde::{Deserialize, Serialize};

/// A member as stored in the `members` bucket and in conf changes. The field order matches Go
/// etcd's JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub id: MemberId,
    #[serde(rename = "peerURLs", default)]
    pub peer_urls: Option<Vec<String>>,
    #[serde(rename = "isLearner", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_learner: bool,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    #[serde(rename = "clientURLs", default, skip_serializing_if = "Option::is_none")]
    pub client_urls: Option<Vec<String>>,
}

/// A conf change's context: a member, and whether it is a promotion.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct ChangeContext {
    #[serde(flatten)]
    pub member: Member,
    #[serde(rename = "isPromote", default)]
    pub is_promote: bool,
}

impl Member {
    pub fn to_pb(&self) -> pb::Member {
        pb::Member {
            id: self.id.0,
            name: self.name.clone(),
            peer_ur_ls: self.peer_urls.clone().unwrap_or_default(),
            client_ur_ls: self.client_urls.clone().unwrap_or_default(),
            is_learner: self.is_learner,
        }
    }

    /// Returns the member as JSON, escaping `<`, `>`, `&`, U+2028 and U+2029 like Go's
    /// `encoding/json`.
    pub fn json(&self) -> String {
        go_json(self)
    }
}

/// Serializes a value to the same JSON as Go's `encoding/json`.
pub fn go_json(value: &impl Serialize) -> String {
    let text = serde_json::to_string(value).expect("serializing plain data cannot fail");

    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => {
                out.push_str(&format!("\\u{:04x}", c as u32))
            }
            c => out.push(c),
        }
    }
    out
}

/// Returns the JSON context of a conf change that adds a member.
pub fn member_json(id: MemberId, peer_urls: &[String], name: &str) -> String {
    let mut peer_urls = peer_urls.to_vec();
    peer_urls.sort();
    Member { id, peer_urls: Some(peer_urls), name: name.into(), ..Member::default() }.json()
}

/// Returns the JSON context of a conf change that promotes a learner to a voter.
pub fn promotion_json(id: MemberId) -> String {
    format!(r#"{{"id":{id},"peerURLs":null,"isPromote":true}}"#)
}

/// The state of a requested cluster downgrade.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Downgrade {
    #[serde(rename = "target-version", default)]
    pub target_version: String,
    #[serde(default)]
    pub enabled: bool,
}

/// The JSON form of raft's `ConfState`, stored under `confState` in the `meta` bucket.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ConfStateJson {
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub voters: Vec<MemberId>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub learners: Vec<MemberId>,
    #[serde(default)]
    pub auto_leave: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_json_matches_go() {
        let m = Member {
            id: MemberId(1 << 60),
            peer_urls: Some(vec!["http://a:1".into()]),
            ..Member::default()
        };
        assert_eq!(m.json(), r#"{"id":1152921504606846976,"peerURLs":["http://a:1"]}"#);

        let full = Member {
            name: "a<b".into(),
            client_urls: Some(vec!["u".into()]),
            is_learner: true,
            ..m
        };
        assert_eq!(
            full.json(),
            r#"{"id":1152921504606846976,"peerURLs":["http://a:1"],"isLearner":true,"name":"a\u003cb","clientURLs":["u"]}"#
        );
        assert_eq!(serde_json::from_str::<Member>(&full.json()).unwrap(), full);
    }
}
