//! What the store holds and has done, for metrics, reports and limits. Nothing here reads a value.
//!
//! | File | Measures |
//! |---|---|
//! | `stored_bytes.rs` | the stored bytes of a key, a range or a prefix |
//! | `prefix_report.rs` | the same for the largest children of a prefix, from any source of keys |
//! | `memory.rs` | the memory of the index, the leases and the users |
//! | `counts.rs` | the applied operations |

mod counts;
mod memory;
mod prefix_report;
mod stored_bytes;

pub use counts::{Counts, Kind, TTL_BOUNDS};
pub use prefix_report::{KeySize, SizeTally};
pub use stored_bytes::StoredSize;
