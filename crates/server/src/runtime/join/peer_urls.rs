//! Detects a member whose stored peer URLs differ from `--initial-advertise-peer-urls`.

use super::url_strings;
use crate::config::{self, Config};
use api::MemberId;
use api::pb::etcdserverpb as pb;
use std::collections::BTreeSet;

/// Logs a warning with the fix if member `id` is stored with other peer URLs than it advertises.
/// The member still starts, because Go etcd ignores the flag after the first start.
pub fn warn_of_mismatch(config: &Config, id: MemberId, members: &[pb::Member]) {
    let Some(own) = members.iter().find(|m| MemberId(m.id) == id) else { return };
    let configured = url_strings(&config.initial_advertise_peer_urls);

    // Operators often drop the `--initial-*` flags after the first start.
    let is_unset =
        config.initial_advertise_peer_urls == Config::default().initial_advertise_peer_urls;
    if is_unset || BTreeSet::from_iter(&configured) == BTreeSet::from_iter(&own.peer_ur_ls) {
        return;
    }

    let configured = configured.join(",");
    let listed = config::initial_members(config).map_or(0, |members| members.len());
    let is_alone_unexpectedly = members.len() == 1 && listed > 1;
    let hint = match is_alone_unexpectedly {
        true => format!(
            "this member is alone in its cluster although --initial-cluster lists {listed} \
             members, as happens after a restore without --name. Stop all members and restore \
             each again; for this one, run `etcdutl snapshot restore FILE --data-dir=DIR \
             --name={} --initial-cluster={} --initial-advertise-peer-urls={configured}`",
            config.name, config.initial_cluster
        ),
        false => format!(
            "peers connect to the stored URLs. If this member has moved, run `etcdctl member \
             update {id:x} --peer-urls={configured}`; otherwise correct the flag"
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
