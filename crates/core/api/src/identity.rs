//! Computes member and cluster IDs exactly as Go etcd does (`server/etcdserver/api/membership`).

use crate::{ClusterId, MemberId};
use sha1::{Digest, Sha1};

fn truncate_to_u64(digest: &[u8]) -> u64 {
    u64::from_be_bytes(std::array::from_fn(|i| digest[i]))
}

/// Computes a member ID by hashing the sorted peer URLs, the cluster token, and the Unix time in
/// seconds at which the member was added.
///
/// Initial members have no `added_s`. Members added later use an empty `token`.
pub fn member_id(peer_urls: &[String], token: &str, added_s: Option<u64>) -> MemberId {
    let mut urls: Vec<&str> = peer_urls.iter().map(String::as_str).collect();
    urls.sort_unstable();

    let mut hash = Sha1::new();
    for url in urls {
        hash.update(url);
    }
    hash.update(token);
    if let Some(seconds) = added_s {
        hash.update(seconds.to_string());
    }

    MemberId(truncate_to_u64(&hash.finalize()))
}

/// Computes the cluster ID by hashing the sorted IDs of the initial members.
pub fn cluster_id(members: &[MemberId]) -> ClusterId {
    let mut ids = members.to_vec();
    ids.sort_unstable();

    let mut hash = Sha1::new();
    for id in ids {
        hash.update(id.0.to_be_bytes());
    }

    ClusterId(truncate_to_u64(&hash.finalize()))
}

impl ClusterId {
    /// The bits that a cluster inherits when it is restored from a backup or recovered.
    const INHERITED_BITS: u64 = !0 << 32;

    /// Returns the ID for a cluster that continues this one's data. It differs from this ID, so
    /// that the new members reject surviving old ones.
    pub fn related(self, random: u64) -> ClusterId {
        ClusterId(self.0 ^ (random & !Self::INHERITED_BITS).max(1))
    }

    /// Returns whether the IDs are equal, or can be linked by [`ClusterId::related`].
    pub fn is_related_to(self, other: ClusterId) -> bool {
        (self.0 ^ other.0) & Self::INHERITED_BITS == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_ids_match_go_etcd() {
        let member = member_id(&["http://localhost:2380".into()], "etcd-cluster", None);
        assert_eq!(member, MemberId(0x8e9e_05c5_2164_694d));
        assert_eq!(cluster_id(&[member]), ClusterId(0xcdf8_1819_4e3a_8c32));
    }

    #[test]
    fn id_of_three_members_matches_go_etcd() {
        let id = |port| member_id(&[format!("http://127.0.0.1:{port}")], "etcd-cluster", None);
        assert_eq!(cluster_id(&[1, 3, 2].map(id)), ClusterId(0x8db7_cbf7_c4ca_d526));
    }

    /// The expected IDs come from the output shown in two etcd tutorials.
    #[test]
    fn member_ids_match_tutorial_output() {
        let id = |ip: &str| member_id(&[format!("http://{ip}:2380")], "etcd-cluster", None);
        let http_ids = ["192.168.144.129", "192.168.144.133", "192.168.144.136"].map(id);
        assert!(
            [0xae_1193_8136_e019, 0x50aa_2c95_a5a6_c74b, 0x1a36_316d_0859_0385]
                .iter()
                .all(|id| http_ids.contains(&MemberId(*id)))
        );

        let id = |ip: &str| member_id(&[format!("https://{ip}:2380")], "etcd-cluster", None);
        let https_ids = ["172.16.68.218", "172.16.68.219", "172.16.68.220"].map(id);
        assert!(
            [0x42f9_3285_6eb8_87aa, 0xa413_3386_5e3c_22ac, 0x7fc7_8604_4098_7164]
                .iter()
                .all(|id| https_ids.contains(&MemberId(*id)))
        );
    }

    #[test]
    fn ids_are_independent_of_input_order() {
        let a = "http://a:1".to_owned();
        let b = "http://b:1".to_owned();

        assert_eq!(member_id(&[a.clone(), b.clone()], "t", None), member_id(&[b, a], "t", None));
        assert_eq!(
            cluster_id(&[MemberId(1), MemberId(2)]),
            cluster_id(&[MemberId(2), MemberId(1)])
        );
    }
}
