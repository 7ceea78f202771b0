//! The synchronization primitives, which the `interleavings` feature replaces with shuttle's
//! (docs/internals/testing.md). All other code is the same in both builds.

#[cfg(feature = "interleavings")]
pub use shuttle::sync::{Condvar, Mutex, MutexGuard, atomic::AtomicBool};
#[cfg(not(feature = "interleavings"))]
pub use std::sync::{Condvar, Mutex, MutexGuard, atomic::AtomicBool};
