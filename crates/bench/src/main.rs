//! The `oxetcd-bench` program.

use std::process::ExitCode;

// As our server: what the tool itself costs must stay small.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Unlike our server it keeps what it has freed: the thread that gives memory back would take the measured requests' processor,
/// and getting it again was half of what a watch event cost.
// SAFETY: jemalloc declares this name as a weak `const char *` for programs to define, and the text ends with a zero.
#[unsafe(export_name = "_rjem_malloc_conf")]
static ALLOCATOR_OPTIONS: &[u8; 63] = b"background_thread:false,dirty_decay_ms:-1,oversize_threshold:0\0";

fn main() -> ExitCode {
    let words: Result<Vec<String>, _> = std::env::args_os().skip(1).map(std::ffi::OsString::into_string).collect();
    match words {
        Ok(words) => bench::commands::run(&words),
        Err(word) => {
            cobra::tell(format!("Error: argument {word:?} is not UTF-8"));
            ExitCode::from(255)
        }
    }
}
