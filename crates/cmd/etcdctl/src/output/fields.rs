//! The `fields` output format: one `"Name" : value` pair per line.

use super::{Output, alarm_name, event_type};
use api::pb::etcdserverpb as pb;
use api::pb::mvccpb::KeyValue;

use pb::response_op::Response as OpResponse;
use std::fmt::{Display, Write as _};

/// Builder for output in the `fields` format.
struct Lines {
    text: String,
    hex: bool,
}

/// Renders a result in the `fields` format, or returns `None` if the command does not support it.
pub fn render(output: Output<'_>, hex: bool) -> Option<String> {
    let mut out = Lines { text: String::new(), hex };
    match output {
        Output::Get(r) => out.get(r),
        Output::Put(r) => out.put(r),
        Output::Del(r) => out.del(r),
        Output::Txn(r) => out.txn(r),
        Output::Watch(r) => {
            out.header(&r.header);
            for event in &r.events {
                out.line("Type", event_type(event));
                if let Some(kv) = &event.prev_kv {
                    out.kv("Prev", kv);
                }
                if let Some(kv) = &event.kv {
                    out.kv("", kv);
                }
            }
        }

        Output::Grant(r) => {
            out.header(&r.header);
            out.lease("ID", r.id);
            out.line("TTL", r.ttl);
        }
        Output::KeepAlive(r) => {
            out.header(&r.header);
            out.lease("ID", r.id);
            out.line("TTL", r.ttl);
        }
        Output::TimeToLive(r, _) => {
            out.header(&r.header);
            out.lease("ID", r.id);
            out.line("TTL", r.ttl);
            out.line("GrantedTTL", r.granted_ttl);
            for key in &r.keys {
                out.line("Key", gocompat::quote(key));
            }
        }
        Output::Leases(r) => {
            out.header(&r.header);
            for lease in &r.leases {
                out.lease("ID", lease.id);
            }
        }
        Output::Revoke(_, r) => out.header(&r.header),

        Output::Members(r) => {
            out.header(&r.header);
            for member in &r.members {
                out.member(member);
            }
        }
        Output::Alarm(r) => {
            out.header(&Some(r.header.unwrap_or_default()));
            for alarm in &r.alarms {
                out.id("MemberID", alarm.member_id);
                out.line("AlarmType", alarm_name(alarm.alarm));
                out.text.push('\n');
            }
        }

        Output::Health(list) => {
            for health in list {
                out.line("Endpoint", gocompat::quote(&health.endpoint));
                out.line("Health", health.healthy);
                out.line("Took", gocompat::format_duration(health.took));
                out.line("Error", &health.error);
                out.text.push('\n');
            }
        }
        Output::Status(list) => {
            for (endpoint, status) in list {
                out.status(endpoint, status);
            }
        }
        Output::HashKv(list) => {
            for (endpoint, response) in list {
                out.header(&response.header);
                out.line("Endpoint", gocompat::quote(endpoint));
                out.line("Hash", response.hash);
                out.line("HashRevision", response.hash_revision);
                out.text.push('\n');
            }
        }

        Output::AuthChange(_, header) => out.header(&header),
        Output::Role(_, r) => {
            out.header(&r.header);
            for perm in &r.perm {
                // The extra space matches Go's etcdctl, which prints two spaces after the colon of
                // `PermType`.
                out.line("PermType", format!(" {}", perm.perm_type().as_str_name()));
                out.line("Key", gocompat::quote(&perm.key));
                out.line("RangeEnd", gocompat::quote(&perm.range_end));
            }
        }
        Output::Roles(r) => {
            out.header(&r.header);
            let roles: String =
                r.roles.iter().map(|role| format!(" {}", gocompat::quote(role))).collect();
            out.text += &format!("\"Roles\" :{roles}\n");
        }

        Output::AuthStatus(_)
        | Output::User(..)
        | Output::Users(_)
        | Output::MemberAdd(_)
        | Output::MemberRemove(..)
        | Output::MemberUpdate(..)
        | Output::MemberPromote(..)
        | Output::MoveLeader(..)
        | Output::Downgrade(..) => return None,
    }

    Some(out.text)
}

impl Lines {
    fn line(&mut self, name: impl Display, value: impl Display) {
        // Writing to a String can't fail.
        let _ = writeln!(self.text, "\"{name}\" : {value}");
    }

    fn id(&mut self, name: &str, id: u64) {
        if self.hex { self.line(name, format!("{id:x}")) } else { self.line(name, id) }
    }

    fn lease(&mut self, name: impl Display, id: i64) {
        if self.hex { self.line(name, format!("{id:016x}")) } else { self.line(name, id) }
    }

    fn header(&mut self, header: &Option<pb::ResponseHeader>) {
        let header = header.unwrap_or_default();
        self.id("ClusterID", header.cluster_id);
        self.id("MemberID", header.member_id);
        // Membership responses have no revision.
        if header.revision > 0 {
            self.line("Revision", header.revision);
        }
        self.line("RaftTerm", header.raft_term);
    }

    fn kv(&mut self, prefix: &str, kv: &KeyValue) {
        let name = |name: &'static str| std::fmt::from_fn(move |f| write!(f, "{prefix}{name}"));
        self.line(name("Key"), gocompat::quote(&kv.key));
        self.line(name("CreateRevision"), kv.create_revision);
        self.line(name("ModRevision"), kv.mod_revision);
        self.line(name("Version"), kv.version);
        self.line(name("Value"), gocompat::quote(&kv.value));
        self.lease(name("Lease"), kv.lease);
    }

    fn get(&mut self, r: &pb::RangeResponse) {
        self.header(&r.header);
        for kv in &r.kvs {
            self.kv("", kv);
        }
        self.line("More", r.more);
        self.line("Count", r.count);
    }

    fn put(&mut self, r: &pb::PutResponse) {
        self.header(&r.header);
        if let Some(kv) = &r.prev_kv {
            self.kv("Prev", kv);
        }
    }

    fn del(&mut self, r: &pb::DeleteRangeResponse) {
        self.header(&r.header);
        self.line("Deleted", r.deleted);
        for kv in &r.prev_kvs {
            self.kv("Prev", kv);
        }
    }

    fn txn(&mut self, r: &pb::TxnResponse) {
        self.header(&r.header);
        self.line("Succeeded", r.succeeded);

        for response in r.responses.iter().filter_map(|r| r.response.as_ref()) {
            match response {
                OpResponse::ResponseRange(r) => self.get(r),
                OpResponse::ResponsePut(r) => self.put(r),
                OpResponse::ResponseDeleteRange(r) => self.del(r),
                OpResponse::ResponseTxn(r) => self.txn(r),
            }
        }
    }

    fn member(&mut self, m: &pb::Member) {
        self.id("ID", m.id);
        self.line("Name", gocompat::quote(&m.name));
        for url in &m.peer_ur_ls {
            self.line("PeerURL", gocompat::quote(url));
        }
        for url in &m.client_ur_ls {
            self.line("ClientURL", gocompat::quote(url));
        }
        self.line("IsLearner", m.is_learner);
        self.text.push('\n');
    }

    fn status(&mut self, endpoint: &str, s: &pb::StatusResponse) {
        let downgrade = s.downgrade_info.clone().unwrap_or_default();

        self.header(&s.header);
        self.line("Version", gocompat::quote(&s.version));
        self.line("StorageVersion", gocompat::quote(&s.storage_version));
        self.line("DBSize", s.db_size);
        self.line("DBSizeInUse", s.db_size_in_use);
        self.line("DBSizeQuota", s.db_size_quota);
        self.line("Leader", s.leader);
        self.line("IsLearner", s.is_learner);
        self.line("RaftIndex", s.raft_index);
        self.line("RaftAppliedIndex", s.raft_applied_index);
        self.line("Errors", format!("[{}]", s.errors.join(" ")));
        self.line("Endpoint", gocompat::quote(endpoint));
        self.line("DowngradeTargetVersion", gocompat::quote(&downgrade.target_version));
        self.line("DowngradeEnabled", downgrade.enabled);
        self.text.push('\n');
    }
}
