//! Default settings for tests, which override the ones that they depend on.

use api::{ClusterId, MemberId};
use disk::SharedDisk;
use member::{
    BootConfig, Config, InitialCluster, InitialMember, RELEASE_DELAY_MS, RELEASE_ENTRIES, Tuning,
};

/// Returns the settings of member 1.
pub fn member_config() -> Config {
    Config {
        name: "m1".into(),
        client_urls: vec!["http://10.0.0.1:2379".into()],
        tick_ms: 100,
        election_ticks: 10,
        pre_vote: true,
        seed: 1,
        snapshot_count: 100_000,
        catchup_entries: 10,
        release_entries: RELEASE_ENTRIES,
        release_delay_ms: RELEASE_DELAY_MS,
        max_snapshots: 2,
        max_wals: 2,
        max_request_bytes: 1 << 20,
        max_txn_ops: 128,
        quota_bytes: 0,
        auto_compaction: None,
        compaction_batch: 100,
        compaction_sleep_ms: 10,
        strict_reconfig_check: true,
        lease_checkpoint_ms: None,
        tuning: Tuning::default(),
        flush_bytes: 1 << 20,
        flush_interval_ms: 5000,
        max_unwritten_bytes: usize::MAX,
    }
}

/// Returns a new cluster of the members `ids`, as seen by member 1.
pub fn initial_cluster(ids: &[u64]) -> InitialCluster {
    let initial_member = |id: &u64| InitialMember {
        id: MemberId(*id),
        name: format!("m{id}"),
        peer_urls: vec![format!("http://10.0.0.{id}:2380")],
    };
    InitialCluster {
        cluster_id: ClusterId(7),
        id: MemberId(1),
        members: ids.iter().map(initial_member).collect(),
    }
}

/// Returns the settings that boot member 1 from `/data` on `disk`, as the only initial member.
pub fn boot_config(disk: SharedDisk) -> BootConfig {
    BootConfig {
        disk,
        data_dir: "/data".into(),
        wal_dir: None,
        wal: wal::WalOptions { segment_bytes: 64 << 10, ..wal::WalOptions::default() },
        store: store::Options::default(),
        member: member_config(),
        initial: Ok(initial_cluster(&[1])),
        joined: Default::default(),
        force_new_cluster: None,
        has_running_peer: false,
        now_ms: 0,
        wall_ms: 1_700_000_000_000,
    }
}
