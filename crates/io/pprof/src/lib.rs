//! Profiles the current process in the pprof format (gzipped `profile.proto`), for `go tool pprof`
//! and profile collectors.
//!
//! * [`cpu`]: CPU profiles, sampled by a timer that interrupts the running thread.
//! * [`heap`]: heap profiles, sampled by jemalloc.
//! * [`memory`]: allocator statistics.
//! * [`threads`]: the list of threads. It has no stack traces, because Rust cannot pause a thread
//!   to capture one.
//! * [`symbols`]: resolves addresses to function names.

#[cfg_attr(feature = "jemalloc", path = "jemalloc.rs")]
mod allocator;
pub mod cpu;
mod format;
pub mod heap;
pub mod memory;
mod proto;
pub mod symbols;
pub mod threads;

pub use allocator::create_thread_arena;
pub use format::Profile;
