//! The stored data: the schema of the database file, the overlay of unflushed changes above it, and
//! what derives from its records alone. Code here needs no published state and no store.

pub mod capture;
pub mod checkpoint;
mod layers;
mod members;
pub mod offline;
mod record_table;
mod restore;
pub mod schema;

pub use layers::{
    Backend, CancelCheck, InlineError, InlineReader, Layer, Record, RecordReader, Revisions,
    ThrottledReader, decode_key, decode_kv, load_at, missing_revision, revision_of,
};
pub use members::{
    ChangeContext, ConfStateJson, Downgrade, Member, go_json, member_json, promotion_json,
};
pub use record_table::{RecordInfo, RecordTable, shift_crc};
pub use restore::{Derived, Restore};
