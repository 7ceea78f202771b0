//! Encodes the cluster membership as a v2 store, which `.snap` files contain for releases before
//! 3.8.

use crate::InitialMember as Member;
use gocompat::json_string;

/// Capacity of the v2 store's event history.
const EVENTS: usize = 1000;
const NEVER: &str = "0001-01-01T00:00:00Z";

fn node(path: &str, index: usize, value: &str, children: &str) -> String {
    format!(
        "{{\"Path\":\"{path}\",\"CreatedIndex\":{index},\"ModifiedIndex\":{index},\"ExpireTime\":\
         \"{NEVER}\",\"Value\":{},\"Children\":{children}}}",
        json_string(value)
    )
}

/// Returns the v2 store's JSON, byte-identical to Go etcd's after `members` were added in this
/// order.
pub fn v2_json(members: &[Member]) -> String {
    let root = root_node(members);

    let mut events: Vec<String> =
        (1..).zip(members).map(|(index, member)| create_event(index, member)).collect();
    events.resize(EVENTS.max(events.len()), "null".into());

    let count = members.len();
    format!(
        "{{\"Root\":{root},\"WatcherHub\":{{\"EventHistory\":{{\"Queue\":{{\"Events\":[{}],\
         \"Size\":{count},\"Front\":0,\"Back\":{count},\"Capacity\":{EVENTS}}},\"StartIndex\":1,\"\
         LastIndex\":{count}}}}},\"CurrentIndex\":{count},\"Stats\":{},\"CurrentVersion\":2}}",
        events.join(","),
        stats(count)
    )
}

/// Returns the whole tree: `/0` has the membership, and `/1` is the empty key space.
fn root_node(members: &[Member]) -> String {
    let mut by_name: Vec<(String, String)> = (1..)
        .zip(members)
        .map(|(index, member)| (format!("{:x}", member.id), member_node(index, member)))
        .collect();
    by_name.sort();
    let fields: Vec<String> =
        by_name.iter().map(|(name, json)| format!("\"{name}\":{json}")).collect();

    let members_node = node("/0/members", 1, "", &format!("{{{}}}", fields.join(",")));
    let cluster_node = node("/0", 0, "", &format!("{{\"members\":{members_node}}}"));
    let keys_node = node("/1", 0, "", "{}");
    node("/", 0, "", &format!("{{\"0\":{cluster_node},\"1\":{keys_node}}}"))
}

/// Returns the directory of `member`, which was created at `index`.
fn member_node(index: usize, member: &Member) -> String {
    let path = member_path(member);
    let attributes =
        node(&format!("{path}/raftAttributes"), index, &raft_attributes(member), "null");
    node(&path, index, "", &format!("{{\"raftAttributes\":{attributes}}}"))
}

/// Returns the event that records the addition of `member` at `index`.
fn create_event(index: usize, member: &Member) -> String {
    format!(
        "{{\"action\":\"create\",\"node\":{{\"key\":\"{}/raftAttributes\",\"value\":{},\"\
         modifiedIndex\":{index},\"createdIndex\":{index}}}}}",
        member_path(member),
        json_string(&raft_attributes(member))
    )
}

fn member_path(member: &Member) -> String {
    format!("/0/members/{:x}", member.id)
}

fn raft_attributes(member: &Member) -> String {
    let urls: Vec<String> = member.peer_urls.iter().map(|url| json_string(url)).collect();
    format!("{{\"peerURLs\":[{}]}}", urls.join(","))
}

fn stats(created: usize) -> String {
    format!(
        "{{\"getsSuccess\":0,\"getsFail\":1,\"setsSuccess\":0,\"setsFail\":0,\"deleteSuccess\":0,\
         \"deleteFail\":0,\"updateSuccess\":0,\"updateFail\":0,\"createSuccess\":{created},\"\
         createFail\":0,\"compareAndSwapSuccess\":0,\"compareAndSwapFail\":0,\"\
         compareAndDeleteSuccess\":0,\"compareAndDeleteFail\":0,\"expireCount\":0,\"watchers\":0}}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::MemberId;

    #[test]
    fn v2_json_contains_all_members() {
        let member = |id, url: &str| Member { id, name: "n".into(), peer_urls: vec![url.into()] };
        let text =
            v2_json(&[member(MemberId(2), "http://b:1"), member(MemberId(0x1f), "http://a:1")]);
        let store: serde_json::Value = serde_json::from_str(&text).unwrap();

        let members = &store["Root"]["Children"]["0"]["Children"]["members"]["Children"];
        assert_eq!(
            members["1f"]["Children"]["raftAttributes"]["Value"],
            "{\"peerURLs\":[\"http://a:1\"]}"
        );
        assert_eq!(members["2"]["CreatedIndex"], 1);
    }
}
