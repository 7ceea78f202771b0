//! Fuzzing entry points for the parsers of the peer protocol. Not part of the public API.

use crate::endpoints;
use crate::{HashKv, MemberInfo, probe};
use api::Revision;

/// Parses a `GET /members` response, and returns the result with its re-encoded form.
pub fn members(body: &[u8]) -> Option<(Vec<MemberInfo>, String)> {
    let members = endpoints::parse_members(body)?;
    Some((members.clone(), endpoints::members_json(&members)))
}

/// Parses a `GET /members/hashkv` response, and returns the result with its re-encoded form.
pub fn hash_kv(body: &[u8]) -> Option<(HashKv, String)> {
    endpoints::parse_hash_kv(body).map(|hash| (hash, endpoints::hash_kv_json(&hash)))
}

/// Parses a `GET /members/hashkv` request, and returns the revision with the re-encoded request.
pub fn hash_kv_request(body: &[u8]) -> Option<(Revision, String)> {
    endpoints::parse_hash_kv_request(body)
        .map(|revision| (revision, endpoints::hash_kv_request(revision)))
}

/// Parses a probe response, and returns the peer's time with the re-encoded response.
pub fn clock(body: &[u8]) -> Option<(jiff::Timestamp, String)> {
    probe::parse_response(body).map(|now| (now, probe::format_response(now)))
}
