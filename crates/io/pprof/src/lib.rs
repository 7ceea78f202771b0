//! Profiles the current process in the pprof format (gzipped `profile.proto`), for `go tool pprof`
//! and profile collectors.
//!
//! * [`cpu`]: CPU profiles, sampled by a timer that interrupts the running thread.
//! * [`heap`]: heap profiles, sampled by jemalloc.
//! * [`memory`]: allocator statistics.
//! * [`threads`]: the list of threads. It has no stack traces, because Rust cannot pause a thread
//!   to capture one.
//! * [`symbols`]: resolves addresses to function names.
//!
//! All modules except [`memory`] need the `profiles` feature.

#[cfg_attr(feature = "jemalloc", path = "jemalloc.rs")]
mod allocator;
#[cfg(feature = "profiles")]
pub mod cpu;
#[cfg(feature = "profiles")]
mod format;
#[cfg(feature = "profiles")]
pub mod heap;
pub mod memory;
#[cfg(feature = "profiles")]
mod proto;
#[cfg(feature = "profiles")]
pub mod symbols;
#[cfg(feature = "profiles")]
pub mod threads;

pub use allocator::create_thread_arena;
#[cfg(feature = "profiles")]
pub use format::Profile;

/// The options for jemalloc, which a program exports as `_rjem_malloc_conf`.
///
/// A background thread releases memory, because doing so can stall a network thread for
/// milliseconds. Heap profiling is available, but inactive until `heap::start` is called.
pub const JEMALLOC_OPTIONS: &std::ffi::CStr =
    c"background_thread:true,dirty_decay_ms:100,prof:true,prof_active:false,prof_accum:true";
