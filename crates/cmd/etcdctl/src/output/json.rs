//! The `json` output format: one line per response, as Go's `encoding/json` encodes the protobuf
//! structs.

use super::{Health, Output};
use api::pb::authpb::Permission;
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::{Event, KeyValue};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use pb::response_op::Response as OpResponse;

/// Builder for a JSON object that keeps fields in insertion order.
#[derive(Debug, Default)]
pub struct Object {
    text: String,
}

impl Object {
    /// Begins a field, and returns the text to which its value must be appended.
    fn field(&mut self, name: &str) -> &mut String {
        self.text.push(if self.text.is_empty() { '{' } else { ',' });
        self.text += &gocompat::json_string(name);
        self.text.push(':');
        &mut self.text
    }

    /// Adds a field whose value is already JSON-encoded.
    pub fn raw(mut self, name: &str, json: &str) -> Object {
        self.field(name).push_str(json);
        self
    }

    /// Adds a numeric field.
    pub fn number(self, name: &str, n: impl ToString) -> Object {
        self.raw(name, &n.to_string())
    }

    /// Adds a string field.
    pub fn text(self, name: &str, text: &str) -> Object {
        self.raw(name, &gocompat::json_string(text))
    }

    /// Adds a numeric field unless it is zero, like Go's `omitempty`.
    fn opt_number(self, name: &str, n: impl ToString + Default + PartialEq + Copy) -> Object {
        if n == Default::default() { self } else { self.number(name, n) }
    }

    fn opt_text(self, name: &str, text: &str) -> Object {
        if text.is_empty() { self } else { self.text(name, text) }
    }

    fn opt_bool(self, name: &str, value: bool) -> Object {
        if value { self.raw(name, "true") } else { self }
    }

    fn opt_bytes(self, name: &str, bytes: &[u8]) -> Object {
        if bytes.is_empty() { self } else { self.raw(name, &base64(bytes)) }
    }

    fn opt_list(mut self, name: &str, items: impl IntoIterator<Item = String>) -> Object {
        let mut items = items.into_iter().peekable();
        if items.peek().is_some() {
            append_list(self.field(name), items);
        }
        self
    }

    fn opt_object(self, name: &str, object: Option<Object>) -> Object {
        match object {
            Some(object) => self.raw(name, &object.finish()),
            None => self,
        }
    }

    /// Returns the encoded object.
    pub fn finish(self) -> String {
        if self.text.is_empty() { "{}".to_owned() } else { self.text + "}" }
    }

    fn then(self, more: impl FnOnce(Object) -> Object) -> Object {
        more(self)
    }
}

fn list(items: Vec<String>) -> String {
    let mut text = String::new();
    append_list(&mut text, items.into_iter());
    text
}

fn append_list(text: &mut String, items: impl Iterator<Item = String>) {
    text.push('[');
    for (position, item) in items.enumerate() {
        if position > 0 {
            text.push(',');
        }
        text.push_str(&item);
    }
    text.push(']');
}

/// Encodes bytes as a JSON string in padded standard base64.
fn base64(bytes: &[u8]) -> String {
    format!("\"{}\"", STANDARD.encode(bytes))
}

/// Renders a result as one line of JSON, without a trailing newline.
pub fn render(output: Output<'_>, hex: bool) -> String {
    let object = Object::default();
    match output {
        Output::Get(r) => range(r),
        Output::Put(r) => put(r),
        Output::Del(r) => del(r),
        Output::Txn(r) => txn(r),
        Output::Watch(r) => watch(r),

        Output::Grant(r) => object
            .then(with_inline_header(&r.header))
            .number("ID", r.id)
            .number("TTL", r.ttl)
            .text("Error", &r.error),
        Output::KeepAlive(r) => {
            object.then(with_inline_header(&r.header)).number("ID", r.id).number("TTL", r.ttl)
        }
        Output::TimeToLive(r, _) => {
            let keys = if r.keys.is_empty() {
                "null".into()
            } else {
                list(r.keys.iter().map(|k| base64(k)).collect())
            };
            let object =
                object.then(with_inline_header(&r.header)).number("id", r.id).number("ttl", r.ttl);
            object.number("granted-ttl", r.granted_ttl).raw("keys", &keys)
        }
        Output::Leases(r) => {
            let leases = r
                .leases
                .iter()
                .map(|lease| Object::default().number("id", lease.id).finish())
                .collect();
            object.then(with_inline_header(&r.header)).raw("leases", &list(leases))
        }

        Output::Revoke(_, r) => object.then(with_header(&r.header)),

        Output::Members(r) => members(&r.header, &r.members, hex),
        Output::MemberRemove(_, r) => members(&r.header, &r.members, hex),
        Output::MemberUpdate(_, r) => members(&r.header, &r.members, hex),
        Output::MemberPromote(_, r) => members(&r.header, &r.members, hex),
        Output::MemberAdd(r) => {
            let object = if hex {
                object.raw("header", &hex_header(&r.header))
            } else {
                object.then(with_header(&r.header))
            };
            let object = object.opt_object("member", r.member.as_ref().map(|m| member(m, hex)));
            with_members(object, &r.members, hex)
        }

        Output::MoveLeader(_, _, r) => object.then(with_header(&r.header)),
        Output::Downgrade(_, r) => {
            object.then(with_header(&r.header)).opt_text("version", &r.version)
        }
        Output::Alarm(r) => {
            let alarm = |a: &pb::AlarmMember| {
                Object::default()
                    .opt_number("memberID", a.member_id)
                    .opt_number("alarm", a.alarm)
                    .finish()
            };
            object.then(with_header(&r.header)).opt_list("alarms", r.alarms.iter().map(alarm))
        }

        Output::AuthChange(_, header) => object.then(with_header(&header)),
        Output::AuthStatus(r) => object
            .then(with_header(&r.header))
            .opt_bool("enabled", r.enabled)
            .opt_number("authRevision", r.auth_revision),
        Output::User(_, r) => {
            object.then(with_header(&r.header)).opt_list("roles", texts(&r.roles))
        }
        Output::Users(r) => object.then(with_header(&r.header)).opt_list("users", texts(&r.users)),
        Output::Roles(r) => object.then(with_header(&r.header)).opt_list("roles", texts(&r.roles)),
        Output::Role(_, r) => {
            let perms = r.perm.iter().map(|perm| permission(perm).finish());
            object.then(with_header(&r.header)).opt_list("perm", perms)
        }

        Output::Health(healths) => {
            return list(healths.iter().map(|h| health(h).finish()).collect());
        }
        Output::Status(list) => return per_endpoint("Status", list, status),
        Output::HashKv(list) => return per_endpoint("HashKV", list, hash_kv),
    }
    .finish()
}

fn header(h: &pb::ResponseHeader) -> Object {
    let object = Object::default()
        .opt_number("cluster_id", h.cluster_id)
        .opt_number("member_id", h.member_id);
    object.opt_number("revision", h.revision).opt_number("raft_term", h.raft_term)
}

fn with_header(h: &Option<pb::ResponseHeader>) -> impl FnOnce(Object) -> Object {
    let header = h.as_ref().map(header);
    move |object| object.opt_object("header", header)
}

/// Returns a function that adds the response header's fields at the top level of a JSON object
/// instead of under `header`, as Go's etcdctl does for lease responses.
fn with_inline_header(h: &Option<pb::ResponseHeader>) -> impl FnOnce(Object) -> Object {
    let h = h.unwrap_or_default();
    move |object| {
        let object =
            object.opt_number("cluster_id", h.cluster_id).opt_number("member_id", h.member_id);
        object.opt_number("revision", h.revision).opt_number("raft_term", h.raft_term)
    }
}

fn kv(kv: &KeyValue) -> Object {
    Object::default()
        .opt_bytes("key", &kv.key)
        .opt_number("create_revision", kv.create_revision)
        .opt_number("mod_revision", kv.mod_revision)
        .opt_number("version", kv.version)
        .opt_bytes("value", &kv.value)
        .opt_number("lease", kv.lease)
}

fn kvs(kvs: &[KeyValue]) -> impl Iterator<Item = String> {
    kvs.iter().map(|pair| kv(pair).finish())
}

fn range(r: &pb::RangeResponse) -> Object {
    let object = Object::default().then(with_header(&r.header)).opt_list("kvs", kvs(&r.kvs));
    object.opt_bool("more", r.more).opt_number("count", r.count)
}

fn put(r: &pb::PutResponse) -> Object {
    Object::default().then(with_header(&r.header)).opt_object("prev_kv", r.prev_kv.as_ref().map(kv))
}

fn del(r: &pb::DeleteRangeResponse) -> Object {
    Object::default()
        .then(with_header(&r.header))
        .opt_number("deleted", r.deleted)
        .opt_list("prev_kvs", kvs(&r.prev_kvs))
}

fn txn(r: &pb::TxnResponse) -> Object {
    let object = Object::default().then(with_header(&r.header)).opt_bool("succeeded", r.succeeded);
    let responses = r.responses.iter().map(|response| {
        let inner = match &response.response {
            Some(OpResponse::ResponseRange(r)) => {
                Object::default().raw("response_range", &range(r).finish())
            }
            Some(OpResponse::ResponsePut(r)) => {
                Object::default().raw("response_put", &put(r).finish())
            }
            Some(OpResponse::ResponseDeleteRange(r)) => {
                Object::default().raw("response_delete_range", &del(r).finish())
            }
            Some(OpResponse::ResponseTxn(r)) => {
                Object::default().raw("response_txn", &txn(r).finish())
            }
            None => return "{\"Response\":null}".to_owned(),
        };
        Object::default().raw("Response", &inner.finish()).finish()
    });

    object.opt_list("responses", responses)
}

fn watch(r: &pb::WatchResponse) -> Object {
    let header = r.header.as_ref().map_or_else(|| "{}".to_owned(), |h| header(h).finish());
    let events = if r.events.is_empty() {
        "null".to_owned()
    } else {
        list(r.events.iter().map(|e| event(e).finish()).collect())
    };

    Object::default()
        .raw("Header", &header)
        .raw("Events", &events)
        .number("CompactRevision", r.compact_revision)
        .number("Canceled", r.canceled)
        .number("Created", r.created)
        .text("CancelReason", &r.cancel_reason)
}

fn event(e: &Event) -> Object {
    let object =
        Object::default().opt_number("type", e.r#type).opt_object("kv", e.kv.as_ref().map(kv));
    object.opt_object("prev_kv", e.prev_kv.as_ref().map(kv))
}

fn hex_header(h: &Option<pb::ResponseHeader>) -> String {
    let h = h.unwrap_or_default();
    Object::default()
        .text("cluster_id", &format!("{:x}", h.cluster_id))
        .text("member_id", &format!("{:x}", h.member_id))
        .opt_number("revision", h.revision)
        .opt_number("raft_term", h.raft_term)
        .finish()
}

fn members(h: &Option<pb::ResponseHeader>, members: &[pb::Member], hex: bool) -> Object {
    let object = if hex {
        Object::default().raw("header", &hex_header(h))
    } else {
        Object::default().then(with_header(h))
    };
    with_members(object, members, hex)
}

fn with_members(object: Object, members: &[pb::Member], hex: bool) -> Object {
    let items: Vec<String> = members.iter().map(|m| member(m, hex).finish()).collect();
    if hex { object.raw("members", &list(items)) } else { object.opt_list("members", items) }
}

fn texts(texts: &[String]) -> Vec<String> {
    texts.iter().map(|text| gocompat::json_string(text)).collect()
}

fn permission(perm: &Permission) -> Object {
    let object = Object::default().opt_number("permType", perm.perm_type);
    object.opt_bytes("key", &perm.key).opt_bytes("range_end", &perm.range_end)
}

fn member(m: &pb::Member, hex: bool) -> Object {
    let object = if hex {
        Object::default().text("ID", &format!("{:x}", m.id))
    } else {
        Object::default().opt_number("ID", m.id)
    };
    object
        .opt_text("name", &m.name)
        .opt_list("peerURLs", texts(&m.peer_ur_ls))
        .opt_list("clientURLs", texts(&m.client_ur_ls))
        .opt_bool("isLearner", m.is_learner)
}

fn health(h: &Health) -> Object {
    Object::default()
        .text("endpoint", &h.endpoint)
        .number("health", h.healthy)
        .text("took", &gocompat::format_duration(h.took))
        .opt_text("error", &h.error)
}

fn per_endpoint<R>(name: &str, responses: &[(String, R)], object: impl Fn(&R) -> Object) -> String {
    if responses.is_empty() {
        return "null".to_owned();
    }

    let item = |(endpoint, response): &(String, R)| {
        Object::default().text("Endpoint", endpoint).raw(name, &object(response).finish()).finish()
    };
    list(responses.iter().map(item).collect())
}

fn status(s: &pb::StatusResponse) -> Object {
    let downgrade = s.downgrade_info.as_ref().map(|d| {
        Object::default()
            .opt_bool("enabled", d.enabled)
            .opt_text("targetVersion", &d.target_version)
    });

    Object::default()
        .then(with_header(&s.header))
        .opt_text("version", &s.version)
        .opt_number("dbSize", s.db_size)
        .opt_number("leader", s.leader)
        .opt_number("raftIndex", s.raft_index)
        .opt_number("raftTerm", s.raft_term)
        .opt_number("raftAppliedIndex", s.raft_applied_index)
        .opt_list("errors", s.errors.iter().map(|e| gocompat::json_string(e)))
        .opt_number("dbSizeInUse", s.db_size_in_use)
        .opt_bool("isLearner", s.is_learner)
        .opt_text("storageVersion", &s.storage_version)
        .opt_number("dbSizeQuota", s.db_size_quota)
        .opt_object("downgradeInfo", downgrade)
}

fn hash_kv(h: &pb::HashKvResponse) -> Object {
    Object::default()
        .then(with_header(&h.header))
        .opt_number("hash", h.hash)
        .opt_number("compact_revision", h.compact_revision)
        .opt_number("hash_revision", h.hash_revision)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_padded_base64() {
        for (bytes, text) in [
            (&b"foo"[..], "\"Zm9v\""),
            (b"a", "\"YQ==\""),
            (b"ab", "\"YWI=\""),
            (b"\xff", "\"/w==\""),
        ] {
            assert_eq!(base64(bytes), text);
        }
    }

    #[test]
    fn zero_fields_are_left_out() {
        assert_eq!(range(&pb::RangeResponse::default()).finish(), "{}");
        assert_eq!(
            render(Output::Watch(&pb::WatchResponse::default()), false),
            r#"{"Header":{},"Events":null,"CompactRevision":0,"Canceled":false,"Created":false,"CancelReason":""}"#
        );
    }
}
