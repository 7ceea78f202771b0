//! Checks that a peer request has a compatible version and the local cluster ID (rafthttp's
//! `http.go` and `util.go`).
//!
//! The order of the checks and the error messages match Go etcd, because Go members compare the
//! messages.

use api::version::{MIN_CLUSTER, SERVER, Version};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};

pub(crate) const SERVER_FROM: HeaderName = HeaderName::from_static("x-server-from");
pub(crate) const SERVER_VERSION: HeaderName = HeaderName::from_static("x-server-version");
pub(crate) const MIN_CLUSTER_VERSION: HeaderName = HeaderName::from_static("x-min-cluster-version");
pub(crate) const CLUSTER_ID: HeaderName = HeaderName::from_static("x-etcd-cluster-id");
pub(crate) const PEER_URLS: HeaderName = HeaderName::from_static("x-peerurls");
pub(crate) const RAFT_TO: HeaderName = HeaderName::from_static("x-raft-to");

/// The error message for a raft message that is addressed to another member.
pub(crate) const MISMATCH_MEMBER: &str = "cannot process message to mismatch member";
/// The error message for a raft message from a removed member.
pub(crate) const REMOVED_MEMBER: &str = "cannot process message from removed member";
pub(crate) const INCOMPATIBLE_VERSION: &str = "incompatible version";
pub(crate) const CLUSTER_ID_MISMATCH: &str = "cluster ID mismatch";

/// The version assumed when a version header is missing, because etcd 2.0 sent none.
const DEFAULT_VERSION: Version = Version { major: 2, minor: 0, patch: 0 };

/// The reason why a peer request fails the compatibility checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CheckError {
    /// Respond with status 412 and this message.
    Precondition(&'static str),
    /// A version header is malformed. Go etcd's handler panics on this, which closes the
    /// connection.
    InvalidVersion,
}

/// Checks the version headers and then the cluster ID of a peer request. `cluster` is the local
/// cluster ID in hex.
pub(crate) fn compatible(headers: &HeaderMap, cluster: &HeaderValue) -> Result<(), CheckError> {
    let server = version(headers, &SERVER_VERSION).ok_or(CheckError::InvalidVersion)?;
    let min_cluster = version(headers, &MIN_CLUSTER_VERSION).ok_or(CheckError::InvalidVersion)?;

    let is_incompatible = minor(server) < minor(builtin_version(MIN_CLUSTER))
        || minor(min_cluster) > minor(builtin_version(SERVER));
    if is_incompatible {
        return Err(CheckError::Precondition(INCOMPATIBLE_VERSION));
    }

    if headers.get(CLUSTER_ID) != Some(cluster) {
        return Err(CheckError::Precondition(CLUSTER_ID_MISMATCH));
    }
    Ok(())
}

/// The end of the error for a response that may be a proxy's.
pub const NOT_FROM_MEMBER: &str =
    "is not from a running etcd member; check the peer URL and any proxy";

/// Checks that a response has the cluster ID header, and is therefore not a proxy's. Members of
/// all versions send it for raft messages, streams, members, promotions, downgrades and hashes,
/// except when a hash request fails.
pub(crate) fn from_member(status: StatusCode, headers: &HeaderMap) -> Result<(), String> {
    if headers.contains_key(CLUSTER_ID) { Ok(()) } else { Err(not_from_member(status)) }
}

/// Describes a response that may be a proxy's. It omits the body, because etcdctl 0.2.0 searches
/// errors for the texts of TLS failures and timeouts.
pub(crate) fn not_from_member(status: StatusCode) -> String {
    format!("http status {} {NOT_FROM_MEMBER}", status.as_u16())
}

/// Returns whether the peer version in the response `headers` supports streams (Go etcd's
/// `checkStreamSupport`). Unknown older versions do not. Returns `None` if the version is
/// malformed.
pub(crate) fn supports_streams(headers: &HeaderMap) -> Option<bool> {
    const FIRST: (u64, u64) = (2, 1);
    let theirs = minor(version(headers, &SERVER_VERSION)?);
    let is_known =
        (FIRST..=(2, 3)).contains(&theirs) || theirs >= minor(builtin_version(MIN_CLUSTER));
    Some(is_known)
}

fn version(headers: &HeaderMap, name: &HeaderName) -> Option<Version> {
    match headers.get(name) {
        None => Some(DEFAULT_VERSION),
        Some(text) if text.is_empty() => Some(DEFAULT_VERSION),
        Some(text) => Version::parse(text.to_str().ok()?),
    }
}

fn minor(version: Version) -> (u64, u64) {
    (version.major, version.minor)
}

fn builtin_version(text: &str) -> Version {
    Version::parse(text).expect("built-in version constants are valid")
}

/// Formats a member or cluster ID in hex, as used in URLs and headers.
pub(crate) fn hex(id: impl std::fmt::LowerHex) -> String {
    format!("{id:x}")
}

/// Parses a hex ID like Go's `strconv.ParseUint(text, 16, 64)`, which accepts no sign.
pub(crate) fn parse_hex(text: &str) -> Option<u64> {
    let is_digits = !text.is_empty() && text.bytes().all(|b| b.is_ascii_hexdigit());
    if is_digits { u64::from_str_radix(text, 16).ok() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(server: Option<&str>, min: Option<&str>, cluster: Option<&str>) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in
            [(SERVER_VERSION, server), (MIN_CLUSTER_VERSION, min), (CLUSTER_ID, cluster)]
        {
            if let Some(value) = value {
                headers.insert(name, HeaderValue::from_str(value).unwrap());
            }
        }
        headers
    }

    #[test]
    fn versions_are_checked_before_the_cluster() {
        let old = Err(CheckError::Precondition(INCOMPATIBLE_VERSION));
        let other = Err(CheckError::Precondition(CLUSTER_ID_MISMATCH));

        for (server, min, cluster, expected) in [
            (Some("3.7.5"), Some("3.0.0"), Some("ab"), Ok(())),
            (Some("3.0.0"), Some("3.7.9"), Some("ab"), Ok(())),
            (Some("4.1.0"), Some("3.0.0"), Some("ab"), Ok(())),
            (Some("3.8.0-alpha.0"), Some("3.0.0"), Some("ab"), Ok(())),
            (Some("2.3.8"), Some("2.1.0"), Some("ab"), old),
            (None, Some("3.0.0"), Some("ab"), old),
            (Some(""), Some("3.0.0"), Some("ab"), old),
            (Some("3.7.5"), Some("3.8.0"), Some("ab"), old),
            // A missing minimum version defaults to 2.0, which is always satisfied.
            (Some("3.7.5"), None, Some("ab"), Ok(())),
            (Some("2.3.8"), None, Some("cd"), old),
            (Some("3.7.5"), Some("3.0.0"), Some("AB"), other),
            (Some("3.7.5"), Some("3.0.0"), Some("0ab"), other),
            (Some("3.7.5"), Some("3.0.0"), None, other),
            (Some("new"), Some("3.0.0"), Some("ab"), Err(CheckError::InvalidVersion)),
            (Some("3.7.5"), Some("3.x"), Some("ab"), Err(CheckError::InvalidVersion)),
        ] {
            let outcome =
                compatible(&headers(server, min, cluster), &HeaderValue::from_static("ab"));
            assert_eq!(outcome, expected, "{server:?} {min:?} {cluster:?}");
        }
    }

    #[test]
    fn streams_of_unknown_old_versions_are_refused() {
        for (server, expected) in [
            (Some("3.7.5"), Some(true)),
            (Some("3.9.0"), Some(true)),
            (Some("3.0.0"), Some(true)),
            (Some("2.1.0"), Some(true)),
            (Some("2.0.0"), Some(false)),
            (Some("2.4.0"), Some(false)),
            (None, Some(false)),
            (Some("x"), None),
        ] {
            assert_eq!(supports_streams(&headers(server, None, None)), expected, "{server:?}");
        }
    }

    #[test]
    fn ids_are_hex_without_signs() {
        assert_eq!(parse_hex("8e9e05c52164694d"), Some(0x8e9e_05c5_2164_694d));
        assert_eq!(parse_hex("0000000000000000000000001"), Some(1));
        for bad in ["", "+1", "-1", "0x1", "g", "10000000000000000", " 1"] {
            assert_eq!(parse_hex(bad), None, "{bad}");
        }

        assert_eq!(hex(0xAB), "ab");
    }
}
