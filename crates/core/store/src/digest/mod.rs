//! The ways to tell whether two states hold the same data.
//!
//! | File | Compared with | Covers | Cost |
//! |---|---|---|---|
//! | `hash_rpcs.rs` | any member, including Go etcd | the stored records | a scan |
//! | `for_peers.rs` | oxetcd members | keys with their history, leases, auth | O(1) |
//! | `for_backups.rs` | a restored database | the same without the history | O(1) |
//! | `conflict.rs` | a peer's database snapshot | the records that both have | a scan |

mod conflict;
mod for_backups;
mod for_peers;
mod hash_rpcs;
mod set_hash;

pub use conflict::{Conflict, ConflictError};
pub use for_backups::hash_lease;
pub use for_peers::Digests;
pub use hash_rpcs::{BufferedCrc, KvHasher};
pub use set_hash::SetHash;
