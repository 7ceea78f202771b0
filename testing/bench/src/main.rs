//! The `oxetcd-bench` program.

use std::process::ExitCode;

// Use jemalloc, like the server, to keep the load generator's own overhead low.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// jemalloc options. Unlike the server, this tool never returns freed memory to the OS. A purging
/// thread would compete with the measured requests for CPU, and reacquiring the memory would double
/// the cost of a watch event.
#[expect(unsafe_code, reason = "jemalloc reads its options from an exported symbol")]
// SAFETY: jemalloc declares this symbol as a weak `const char *` for programs to override, and the
// string is NUL-terminated.
#[unsafe(export_name = "_rjem_malloc_conf")]
static ALLOCATOR_OPTIONS: &[u8; 63] =
    b"background_thread:false,dirty_decay_ms:-1,oversize_threshold:0\0";

fn main() -> ExitCode {
    let args = std::env::args_os().skip(1).collect();
    ExitCode::from(cli::run(&bench::commands::PROGRAM, args))
}
