//! Detects a member whose stored peer URLs differ from `--initial-advertise-peer-urls`.

use crate::config::{self, Config};
use api::pb::etcdserverpb as pb;
use member::Member;

/// Logs a warning with the fix if the member is stored with other peer URLs than it advertises.
/// It still starts, because Go etcd ignores the flag after the first start.
pub fn warn_of_mismatch<T>(config: &Config, member: &Member<T>) {
    let id = member.identity().member_id;
    let members = member.applied().members();
    let Some(own) = members.iter().find(|m| m.id == id.0) else { return };

    let flags = member.peer_flags();
    let pending = member.moves().pending(id, &own.peer_ur_ls);
    let Some(configured) = flags.moved_to(pending.unwrap_or(&own.peer_ur_ls)) else { return };
    if let Some(pending) = pending {
        return tracing::warn!(
            readdressed_peer_urls = pending.join(","),
            configured_peer_urls = configured.join(","),
            "this member's move waits, because --initial-advertise-peer-urls has other URLs; correct \
             the flag, or run etcdutl readdress again"
        );
    }

    let is_rightful = |m: &&pb::Member| m.name == config.name && m.peer_ur_ls == configured;
    let rightful = members.iter().find(is_rightful);

    let configured = configured.join(",");
    let listed = config::initial_members(config).map_or(0, |members| members.len());
    let is_alone_unexpectedly = members.len() == 1 && listed > 1;
    let hint = match rightful {
        Some(rightful) => format!(
            "this data directory is member {}'s, but the flags are member {name}'s; check \
             --data-dir. A copy of a peer's directory cannot become another member, so to replace \
             lost data, run `etcdctl member replace {name} --peer-urls={configured}`",
            own.name,
            name = rightful.name
        ),
        None if is_alone_unexpectedly => format!(
            "this member is alone in its cluster although --initial-cluster lists {listed} \
             members, as happens after a restore without --name. Stop all members and restore \
             each again; for this one, run `etcdutl snapshot restore FILE --data-dir=DIR \
             --name={} --initial-cluster={} --initial-advertise-peer-urls={configured} \
             --bump-revision=1000000000 --mark-compacted`",
            config.name, config.initial_cluster
        ),
        None => format!(
            "peers connect to the stored URLs. If this member has moved, run `etcdctl member \
             update {id:x} --peer-urls={configured}`. If the cluster has no quorum because its \
             members have moved, stop each, and run `etcdutl readdress NAME=PEER-URL,... --data-dir \
             DIR`. Otherwise correct the flag"
        ),
    };

    tracing::warn!(
        local_member_id = format!("{id:x}"),
        stored_peer_urls = own.peer_ur_ls.join(","),
        configured_peer_urls = configured,
        hint,
        "stored peer URLs differ from --initial-advertise-peer-urls"
    );
}
