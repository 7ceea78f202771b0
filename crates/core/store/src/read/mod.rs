//! A read's path through a published state: `cost.rs` estimates its memory, `requests.rs` starts
//! it, `range.rs` selects and loads its keys, and `encoded.rs` or `range_stream.rs` sends a large
//! result in parts. Writes use the same code for their compares and ranges.

mod compare;
mod cost;
mod encoded;
mod pins;
mod range;
mod range_stream;
mod requests;
mod response_limit;

pub use compare::{compare_all, needs_record, predict};
pub use cost::{Cost, Estimator};
pub use encoded::{EncodedRange, RangeCursor, RangeOutput, field_bytes};
pub use pins::{StatePin, StatePins};
pub use range::{check_txn_range, limit, range};
pub use range_stream::RangeStream;
pub use response_limit::{APPLIED_BUT_TOO_LARGE, ResponseSize, TOO_LARGE};
