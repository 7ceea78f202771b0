//! The initial cluster of a restore: parses `--initial-cluster`, derives the IDs and runs etcd's
//! bootstrap checks.

use crate::log;
use api::{ClusterId, MemberId};
use gocompat::log_string;
use sha1::{Digest as _, Sha1};
use std::collections::{BTreeMap, BTreeSet};
use std::net::ToSocketAddrs as _;

pub use member::InitialMember as Member;

/// The ID and initial members of a new cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cluster {
    pub id: ClusterId,
    /// Members, sorted by ID.
    pub members: Vec<Member>,
}

impl Cluster {
    /// Derives the member and cluster IDs from `--initial-cluster` and the cluster token.
    ///
    /// # Errors
    /// Fails with Go etcd's message if two members get the same ID.
    pub fn new(urls: &BTreeMap<String, Vec<String>>, token: &str) -> Result<Cluster, String> {
        let mut members = Vec::new();
        for (name, peer_urls) in urls {
            let id = member_id(peer_urls, token);
            if members.iter().any(|member: &Member| member.id == id) {
                return Err(format!(
                    "member exists with identical ID {}",
                    format_member(id, name, peer_urls)
                ));
            }
            members.push(Member { id, name: name.clone(), peer_urls: peer_urls.clone() });
        }
        members.sort_by_key(|member| member.id);

        let mut hash = Sha1::new();
        for member in &members {
            hash.update(member.id.0.to_be_bytes());
        }
        let id = ClusterId(id_from_digest(&hash.finalize()));
        Ok(Cluster { id, members })
    }
}

fn format_member(id: MemberId, name: &str, urls: &[String]) -> String {
    format!("{{ID:{id:x} name:{name} peerURLs:[{}]}}", urls.join(" "))
}

fn id_from_digest(digest: &[u8]) -> u64 {
    u64::from_be_bytes(std::array::from_fn(|i| digest[i]))
}

/// Computes an initial member's ID from its sorted peer URLs and the cluster token.
fn member_id(peer_urls: &[String], token: &str) -> MemberId {
    let mut hash = Sha1::new();
    for url in peer_urls {
        hash.update(url);
    }
    hash.update(token);
    MemberId(id_from_digest(&hash.finalize()))
}

/// Parses an `--initial-cluster` value of the form `name=url,name=url`.
///
/// # Errors
/// Returns Go etcd's message for the first invalid URL.
pub fn initial_cluster(text: &str) -> Result<BTreeMap<String, Vec<String>>, String> {
    let mut urls: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for part in text.split(',').filter(|part| !part.is_empty()) {
        let (name, url) = part.split_once('=').unwrap_or((part, ""));
        urls.entry(name.to_owned()).or_default().push(url.to_owned());
    }

    urls.into_iter().map(|(name, list)| Ok((name, sorted_urls(&list)?))).collect()
}

/// Parses a comma-separated list of URLs and sorts it.
///
/// # Errors
/// Returns Go etcd's message for the first invalid URL.
pub fn url_list(text: &str) -> Result<Vec<String>, String> {
    sorted_urls(text.split(','))
}

/// Returns the URLs sorted and formatted exactly as Go formats them, because a member's ID is a
/// hash of its peer URL strings.
fn sorted_urls(texts: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Vec<String>, String> {
    let urls = gocompat::MemberUrl::parse_all(texts)?;
    Ok(urls.iter().map(ToString::to_string).collect())
}

/// Validates a member's bootstrap configuration.
///
/// # Errors
/// Returns Go etcd's message if `name` is not in the cluster, its advertised URLs do not match, or
/// a URL is duplicated.
pub fn verify(
    name: &str,
    urls: &BTreeMap<String, Vec<String>>,
    advertised: &[String],
) -> Result<(), String> {
    let Some(own) = urls.get(name) else {
        return Err(format!(
            "couldn't find local name {} in the initial cluster configuration",
            gocompat::quote(name)
        ));
    };
    advertise_matches_cluster(name, own, advertised)?;

    let mut seen = BTreeSet::new();
    let are_distinct = urls.values().flatten().all(|url| seen.insert(url));
    if are_distinct {
        return Ok(());
    }

    let mut all: Vec<String> = urls
        .iter()
        .flat_map(|(name, list)| list.iter().map(move |url| format!("{name}={url}")))
        .collect();
    all.sort();
    Err(format!("initial cluster {} has duplicate url", all.join(",")))
}

/// Checks that the advertised peer URLs match the member's `--initial-cluster` entry, either
/// literally or after DNS resolution.
fn advertise_matches_cluster(
    name: &str,
    own: &[String],
    advertised: &[String],
) -> Result<(), String> {
    let Err(reason) = same_addresses(advertised, own) else { return Ok(()) };
    let join = |urls: Vec<&String>| {
        urls.iter().map(|url| format!("{name}={url}")).collect::<Vec<_>>().join(",")
    };

    let missing: Vec<&String> = own.iter().filter(|url| !advertised.contains(url)).collect();
    if !missing.is_empty() {
        return Err(format!(
            "--initial-cluster has {} but missing from --initial-advertise-peer-urls={} ({reason})",
            join(missing),
            advertised.join(",")
        ));
    }

    // To match Go etcd, the errors below show the advertised URLs as the value of
    // `--initial-cluster`, instead of the member's actual entry.
    let reported = join(advertised.iter().collect());
    let surplus: Vec<&str> =
        advertised.iter().filter(|url| !own.contains(url)).map(String::as_str).collect();
    if surplus.is_empty() {
        let all = advertised.join(",");
        return Err(format!(
            "failed to resolve {all} to match --initial-cluster={reported} ({reason})"
        ));
    }

    let surplus = surplus.join(",");
    Err(format!(
        "--initial-advertise-peer-urls has {surplus} but missing from --initial-cluster={reported}"
    ))
}

fn same_addresses(a: &[String], b: &[String]) -> Result<(), String> {
    let quoted = |urls: &[String]| {
        let urls: Vec<String> = urls.iter().map(gocompat::quote).collect();
        format!("[{}]", urls.join(" "))
    };

    if a.len() != b.len() {
        return Err(format!("len({}) != len({})", quoted(a), quoted(b)));
    }
    if a == b {
        return Ok(());
    }

    let mut left = resolve(a)?;
    let mut right = resolve(b)?;
    left.sort();
    right.sort();

    match left.iter().zip(&right).find(|(a, b)| a != b) {
        None => Ok(()),
        Some((a, b)) => Err(format!("resolved urls: {a:?} != {b:?}")),
    }
}

/// Replaces the host name in each URL with its resolved address.
fn resolve(urls: &[String]) -> Result<Vec<String>, String> {
    let resolve_url = |url: &String| -> Result<String, String> {
        let parsed = gocompat::MemberUrl::parse(url)?;
        let scheme = parsed.scheme_text();
        let host = parsed.authority();

        // Go does not resolve localhost, because it may have several addresses.
        if parsed.socket_path().is_some() || parsed.host == "localhost" {
            return Ok(url.clone());
        }

        let target = (gocompat::resolvable(&parsed.host), parsed.port);
        let mut addresses =
            target.to_socket_addrs().map_err(|e| format!("failed to resolve {url:?} ({e})"))?;
        let Some(address) = addresses.next() else {
            return Err(format!("failed to resolve {url:?} (no such host)"));
        };

        log::info(
            "netutil/netutil.go:112",
            "resolved URL Host",
            &[
                ("url", log_string(url)),
                ("host", log_string(host)),
                ("resolved-addr", log_string(&address.to_string())),
            ],
        );
        Ok(format!("{scheme}://{address}"))
    };

    urls.iter().map(resolve_url).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_match_go_etcd() {
        let urls = initial_cluster("default=http://localhost:2380").unwrap();
        let cluster = Cluster::new(&urls, "etcd-cluster").unwrap();
        assert_eq!(
            (cluster.id, cluster.members[0].id),
            (ClusterId(0xcdf8_1819_4e3a_8c32), MemberId(0x8e9e_05c5_2164_694d))
        );

        let three =
            initial_cluster("a=http://127.0.0.1:1,b=http://127.0.0.1:3,c=http://127.0.0.1:2")
                .unwrap();
        assert_eq!(
            Cluster::new(&three, "etcd-cluster").unwrap().id,
            ClusterId(0x8db7_cbf7_c4ca_d526)
        );
    }

    #[test]
    fn initial_cluster_parsing_matches_go() {
        let urls =
            initial_cluster("b=HTTP://127.0.0.1:2,a=http://127.0.0.1:3,,a= http://127.0.0.1:1,")
                .unwrap();

        let all: Vec<_> = urls.iter().map(|(name, list)| (name.as_str(), list.join(" "))).collect();
        let a = "http://127.0.0.1:1 http://127.0.0.1:3".to_owned();
        let b = "http://127.0.0.1:2".to_owned();
        assert_eq!(all, [("a", a), ("b", b)]);
    }

    #[test]
    fn invalid_clusters_fail_with_go_messages() {
        let urls = initial_cluster("a=http://127.0.0.1:1,b=http://127.0.0.1:2").unwrap();
        let own = vec!["http://127.0.0.1:1".to_owned()];
        assert_eq!(verify("a", &urls, &own), Ok(()));

        for (name, text) in [
            ("c", "couldn't find local name \"c\" in the initial cluster configuration"),
            (
                "b",
                "--initial-cluster has b=http://127.0.0.1:2 but missing from \
                 --initial-advertise-peer-urls=http://127.0.0.1:1 (resolved urls: \"http://127.0.0.1:1\" != \
                 \"http://127.0.0.1:2\")",
            ),
        ] {
            assert_eq!(verify(name, &urls, &own).unwrap_err(), text);
        }

        let more = ["http://127.0.0.1:1".to_owned(), "http://127.0.0.1:3".to_owned()];
        assert_eq!(
            verify("a", &urls, &more).unwrap_err(),
            "--initial-advertise-peer-urls has http://127.0.0.1:3 but missing from \
             --initial-cluster=a=http://127.0.0.1:1,a=http://127.0.0.1:3"
        );

        let same = ["http://127.0.0.1:1".to_owned(), "http://127.0.0.1:1".to_owned()];
        assert_eq!(
            verify("a", &urls, &same).unwrap_err(),
            "failed to resolve http://127.0.0.1:1,http://127.0.0.1:1 to match \
             --initial-cluster=a=http://127.0.0.1:1,a=http://127.0.0.1:1 (len([\"http://127.0.0.1:1\" \
             \"http://127.0.0.1:1\"]) != len([\"http://127.0.0.1:1\"]))"
        );

        let twice = initial_cluster("a=http://127.0.0.1:1,b=http://127.0.0.1:1").unwrap();
        assert_eq!(
            verify("a", &twice, &own).unwrap_err(),
            "initial cluster a=http://127.0.0.1:1,b=http://127.0.0.1:1 has duplicate url"
        );
    }
}
