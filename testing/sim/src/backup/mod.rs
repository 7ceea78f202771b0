//! Helpers for simulated backups.

pub(crate) mod source;
