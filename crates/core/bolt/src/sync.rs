//! Re-exports the mutex from `std`, or from `shuttle` for tests that explore thread interleavings
//! (docs/internals/testing.md). All other code is the same in both builds.

#[cfg(feature = "interleavings")]
pub use shuttle::sync::{Mutex, MutexGuard};
#[cfg(not(feature = "interleavings"))]
pub use std::sync::{Mutex, MutexGuard};
