//! A user's effective permissions: the key ranges that the user's roles allow reading and writing.

use super::AccessType;
use super::intervals::{Intervals, compare, point_end};
use api::pb::authpb::{Permission, permission::Type};
use bytes::Bytes;

/// The merged permissions of all of a user's roles.
#[derive(Clone, Debug, Default)]
pub struct RangePermissions {
    read: Intervals,
    write: Intervals,
}

/// The `range_end` that means all keys greater than or equal to `key`.
const OPEN_END: &[u8] = &[0];

impl RangePermissions {
    /// Merges a user's permissions into interval trees. They must be passed in stored order, role
    /// by role, as in Go etcd: insertion order determines the shape of the trees, which affects the
    /// result for an inverted range.
    pub fn new<'a>(permissions: impl Iterator<Item = &'a Permission>) -> RangePermissions {
        let mut perms = RangePermissions::default();
        for permission in permissions {
            let (begin, end) = interval(permission);
            match Type::try_from(permission.perm_type) {
                Ok(Type::Read) => perms.read.insert(begin, end),
                Ok(Type::Write) => perms.write.insert(begin, end),
                Ok(Type::Readwrite) => {
                    perms.read.insert(begin.clone(), end.clone());
                    perms.write.insert(begin, end);
                }
                // An unknown permission type grants nothing.
                Err(_) => {}
            }
        }
        perms
    }

    /// Returns whether `access` is allowed to `key`, or to all keys in `[key, range_end)`.
    pub fn allow(&self, key: &[u8], range_end: &[u8], access: AccessType) -> bool {
        let intervals = match access {
            AccessType::Read => &self.read,
            AccessType::Write => &self.write,
        };
        match range_end {
            [] => intervals.contains_key(key),
            OPEN_END => intervals.contains(key, &[]),
            end => intervals.contains(key, end),
        }
    }
}

/// Returns the key interval of a permission. An empty end means unbounded.
fn interval(permission: &Permission) -> (Bytes, Bytes) {
    let key = permission.key.clone();
    match permission.range_end.as_ref() {
        [] => (key.clone(), point_end(&key)),
        OPEN_END => (key, Bytes::new()),
        _ => (key, permission.range_end.clone()),
    }
}

/// Returns whether the key range is valid for a permission grant.
pub fn is_valid_range(key: &[u8], range_end: &[u8]) -> bool {
    !key.is_empty()
        && (range_end.is_empty() || range_end == OPEN_END || compare(key, range_end).is_lt())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn permission(kind: Type, key: &'static str, range_end: &'static str) -> Permission {
        Permission { perm_type: kind as i32, key: key.into(), range_end: range_end.into() }
    }

    #[test]
    fn permissions_merge_and_open_range_needs_open_grant() {
        let granted = [
            permission(Type::Read, "a", "c"),
            permission(Type::Readwrite, "c", "d"),
            permission(Type::Write, "x", "\0"),
            permission(Type::Read, "k", ""),
        ];
        let perms = RangePermissions::new(granted.iter());
        let read =
            |key: &str, end: &str| perms.allow(key.as_bytes(), end.as_bytes(), AccessType::Read);
        let write =
            |key: &str, end: &str| perms.allow(key.as_bytes(), end.as_bytes(), AccessType::Write);

        assert!(read("a", "d") && read("b", "") && read("k", "") && read("k", "k\0"));
        assert!(!read("a", "d\0") && !read("k", "k\0\0") && !read("a", "\0") && !read("x", ""));
        assert!(write("x", "\0") && write("y", "z") && write("zzz", "") && write("c", "d"));
        assert!(!write("a", "") && !write("b", "d") && !write("c", "\0"));
    }

    #[test]
    fn zero_byte_range_end_is_checked_as_unbounded() {
        let perms = RangePermissions::new([permission(Type::Read, "a", "b")].iter());
        assert!(!perms.allow(b"a", &[0], AccessType::Read), "GHSA-xg4h-6gfc-h4m8");
    }

    #[test]
    fn grant_requires_nonempty_key_and_nonempty_range() {
        for (key, end, valid) in [
            ("a", "", true),
            ("a", "b", true),
            ("a", "\0", true),
            ("b", "a", false),
            ("a", "a", false),
            ("", "b", false),
            ("", "\0", false),
        ] {
            assert_eq!(is_valid_range(key.as_bytes(), end.as_bytes()), valid, "{key:?} {end:?}");
        }
    }
}
