//! Human-readable formatting of the records in the backend's buckets.

use super::prototext::quote_hex;
use api::pb::{authpb, leasepb, mvccpb};

/// Formats a record as its quoted key and value, without decoding.
pub fn format_raw(key: &[u8], value: &[u8]) -> String {
    format!("key={}, value={}", gocompat::quote(key), gocompat::quote(value))
}

/// Decodes a record according to its bucket and formats it.
///
/// # Errors
/// Fails if the record is not valid for the bucket.
pub fn format_decoded(bucket: &[u8], key: &[u8], value: &[u8]) -> Result<String, String> {
    let line = match bucket {
        b"key" => revision(key).and_then(|rev| format_key_value(&rev, value)),
        b"lease" => lease(key, value),
        b"auth" => auth(key, value),
        b"authRoles" => role(value),
        b"authUsers" => user(value),
        b"meta" => meta(key, value),
        _ => Ok(format_raw(key, value)),
    };
    line.map_err(|reason| format!("{reason}: {}", format_raw(key, value)))
}

/// Formats a revision key as Go etcd prints it.
///
/// # Errors
/// Fails if `key` is not a valid revision.
pub fn revision(key: &[u8]) -> Result<String, String> {
    let (main, sub, tombstone) = parse_revision(key)?;
    Ok(format!("{{Revision:{{Main:{main} Sub:{sub}}} tombstone:{tombstone}}}"))
}

/// Parses a revision key into the main revision, the sub revision and the tombstone flag.
///
/// # Errors
/// Fails if `key` is not a valid revision.
pub fn parse_revision(key: &[u8]) -> Result<(i64, i64, bool), String> {
    let number =
        |at: usize| key.get(at..at + 8).and_then(|b| b.try_into().ok()).map(i64::from_be_bytes);
    let (main, sub) = match (key.len(), number(0), number(9)) {
        (17 | 18, Some(main), Some(sub)) => (main, sub),
        (len, ..) => return Err(format!("invalid revision length: {len}")),
    };

    if key[8] != b'_' {
        return Err(format!(
            "invalid separator in bucket key: {}",
            gocompat::quote([key[8]]).replace('"', "'")
        ));
    }
    if main < 0 || sub < 0 {
        return Err(format!("negative revision: main={main} sub={sub}"));
    }

    let is_tombstone = key.get(17) == Some(&b't');
    Ok((main, sub, is_tombstone))
}

fn message<M: api::wire::Message>(value: &[u8]) -> Result<M, String> {
    api::wire::decode_stored(value).map_err(|e| format!("failed to decode the value ({e})"))
}

/// Formats a record of the `key` bucket.
///
/// # Errors
/// Fails if `value` is not an encoded `KeyValue`.
pub fn format_key_value(revision: &str, value: &[u8]) -> Result<String, String> {
    let kv: mvccpb::KeyValue = message(value)?;
    Ok(format!(
        "rev={revision}, value=[key {} | val {} | created {} | mod {} | ver {}]",
        gocompat::quote(&kv.key),
        gocompat::quote(&kv.value),
        kv.create_revision,
        kv.mod_revision,
        kv.version
    ))
}

fn lease(key: &[u8], value: &[u8]) -> Result<String, String> {
    let id_bytes = key.try_into().map_err(|_| "lease ID must be 8-byte".to_owned())?;
    let id = i64::from_be_bytes(id_bytes);
    let lease: leasepb::Lease = message(value)?;
    Ok(format!("lease ID={id:016x}, TTL={}s, remaining TTL={}s", lease.ttl, lease.remaining_ttl))
}

fn number(value: &[u8]) -> Result<u64, String> {
    let head = value.get(..8).and_then(|head| head.try_into().ok());
    head.map(u64::from_be_bytes)
        .ok_or_else(|| "the stored value is too short to be an 8-byte integer".to_owned())
}

fn auth(key: &[u8], value: &[u8]) -> Result<String, String> {
    let text = match key {
        b"authRevision" => number(value)?.to_string(),
        _ => {
            let bytes: Vec<String> = value.iter().map(u8::to_string).collect();
            format!("[{}]", bytes.join(" "))
        }
    };
    Ok(format!("key={}, value={text}", gocompat::quote(key)))
}

fn role(value: &[u8]) -> Result<String, String> {
    let role: authpb::Role = message(value)?;

    let permission = |permission: &authpb::Permission| {
        let kind = match permission.perm_type {
            0 => None,
            1 => Some("permType:WRITE".to_owned()),
            2 => Some("permType:READWRITE".to_owned()),
            other => Some(format!("permType:{other}")),
        };
        let format_bytes = |name: &str, bytes: &[u8]| {
            (!bytes.is_empty()).then(|| format!("{name}:{}", quote_hex(bytes)))
        };

        let key = format_bytes("key", &permission.key);
        let range_end = format_bytes("range_end", &permission.range_end);
        let fields = [kind, key, range_end];
        fields.into_iter().flatten().collect::<Vec<_>>().join(" ")
    };

    let permissions: Vec<String> = role.key_permission.iter().map(permission).collect();
    Ok(format!("role={}, keyPermission=[{}]", gocompat::quote(&role.name), permissions.join(" ")))
}

fn user(value: &[u8]) -> Result<String, String> {
    let user: authpb::User = message(value)?;
    let roles: Vec<String> = user.roles.iter().map(gocompat::quote).collect();
    let option = match user.options {
        None => "<nil>",
        Some(options) if options.no_password => "no_password:true",
        Some(_) => "",
    };

    Ok(format!(
        "user={}, roles=[{}], option={option}",
        gocompat::quote(&user.name),
        roles.join(" ")
    ))
}

fn meta(key: &[u8], value: &[u8]) -> Result<String, String> {
    let text = match key {
        b"consistent_index" | b"term" => number(value)?.to_string(),
        b"scheduledCompactRev" | b"finishedCompactRev" => {
            let (main, sub, _) = parse_revision(value)?;
            format!("{{{main} {sub}}}")
        }
        _ => return Ok(format_raw(key, value)),
    };
    Ok(format!("key={}, value={text}", gocompat::quote(key)))
}
