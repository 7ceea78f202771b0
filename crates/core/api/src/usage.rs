//! The limits of the `oxetcdpb.Usage` service, and its view of keys as a tree.

/// Maximum number of entries in each list of a response.
pub const ROWS_MAX: usize = 50;
/// Maximum length of a key, name or request in a response, in bytes.
pub const NAME_MAX: usize = 256;

/// Returns at most the first [`NAME_MAX`] bytes of `name`.
pub fn shorten(name: &[u8]) -> &[u8] {
    &name[..name.len().min(NAME_MAX)]
}

/// Returns `key` up to and including its next `/` after `prefix_len` bytes, or `None` if there is
/// none. A key's leading slash does not count, so `/a/b` is in the top-level directory `/a/`.
pub fn directory(key: &[u8], prefix_len: usize) -> Option<&[u8]> {
    let start = prefix_len.max(1);
    let slash = key.get(start..)?.iter().position(|byte| *byte == b'/')?;
    Some(&key[..=start + slash])
}
