//! The work on a write before it is applied, which any thread can do: validating the request,
//! decoding its log entry, checksumming its values, and reading the records that it will need.

mod entry;
mod prefetch;
pub mod validate;
mod values;

pub use entry::{CheckedEntry, InvalidEntry, check_entry, decode_request, is_v2, min_etcd_version};
pub use prefetch::Prefetch;
pub use values::{EntryValues, PreparedValues};
