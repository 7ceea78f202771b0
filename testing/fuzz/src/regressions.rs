//! Inputs that triggered bugs in the past.

/// Pairs of target name and input. Every run of a target replays its inputs.
pub const REGRESSIONS: &[(&str, &[u8])] = &[
    // Regression input: a stored key with version `i64::MAX`. Incrementing the version on the next
    // put overflowed.
    (
        "stored-records",
        b"\x0a\x03\x6b\x65\x79\x12\x11\x00\x00\x00\x00\x00\x00\x00\x04\x5f\x00\x00\x00\x00\x00\x00\x00\x00\x1a\x11\x0a\x01\x6b\x10\x04\x18\x04\x20\xff\xff\xff\xff\xff\xff\xff\xff\x7f",
    ),
    // Regression input: a host name that fails a debug assertion in the `idna_adapter` crate.
    ("backup-settings", b"file://4SFQJ\xff\xff7U4SFQJGAX"),
    // Regression input: a stored auth revision of `u64::MAX`. Incrementing it on the next auth
    // change must not panic.
    (
        "stored-records",
        b"\x32\x10\xfb\x5f\x24\xfd\x9c\xeb\x32\x55\x4f\xb9\xfc\xac\x75\xa6\xd4\xea\x0a\x04\x61\x75\x74\x68\x12\x0c\x61\x75\x74\x68\x52\x65\x76\x69\x73\x69\x6f\x6e\x1a\x08\xff\xff\xff\xff\xff\xff\xff\xff",
    ),
];
