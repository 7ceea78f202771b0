//! Lets SIGHUP, SIGINT and SIGTERM end a command that is the first process of a container.
//!
//! The kernel drops a signal for PID 1 unless that has a handler, so Ctrl-C would not end
//! `docker run IMAGE etcdctl watch`. Go programs always have handlers.

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

/// The exit code of a Go program that such a signal fails to terminate.
const EXIT_CODE: i32 = 2;

static SHOULD_EXIT: LazyLock<Arc<AtomicBool>> = LazyLock::new(|| Arc::new(AtomicBool::new(true)));

/// Makes these signals exit the process with code 2, if it is PID 1. Call this first in `main`.
pub fn install_default() {
    if std::process::id() != 1 {
        return;
    }

    // No command has a handler of its own for SIGHUP.
    let always = Arc::new(AtomicBool::new(true));

    for (signal, should_exit) in
        [(SIGHUP, &always), (SIGINT, &SHOULD_EXIT), (SIGTERM, &SHOULD_EXIT)]
    {
        // The command still works without the handler.
        let _ = signal_hook::flag::register_conditional_shutdown(
            signal,
            EXIT_CODE,
            should_exit.clone(),
        );
    }
}

/// Undoes [`install_default`] for SIGINT and SIGTERM, in a command that handles them itself.
pub fn disable_default() {
    SHOULD_EXIT.store(false, Ordering::SeqCst);
}
