//! Support for installing signal handlers.

#![expect(unsafe_code, reason = "rustix does not wrap signal masks and dispositions")]

use std::{mem, ptr};

/// Runs `install`, and delays the calling thread's signals until it returns.
///
/// `signal-hook`, which tokio also uses, discards a signal that arrives while the first handler for
/// it is being registered. This prevents that, provided that the process has no other threads yet.
pub fn with_signals_blocked<T>(install: impl FnOnce() -> T) -> T {
    // SAFETY: a zeroed `sigset_t` is valid, and both pointers refer to local variables.
    let previous = unsafe {
        let mut all = mem::zeroed();
        let mut previous = mem::zeroed();
        libc::sigfillset(&raw mut all);
        libc::pthread_sigmask(libc::SIG_BLOCK, &raw const all, &raw mut previous);
        previous
    };

    let result = install();

    // SAFETY: `previous` is an initialized mask, and the last argument may be null.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, &raw const previous, ptr::null_mut()) };
    result
}

/// Returns whether the process ignores `signal`, as a shell's background job ignores SIGINT.
pub fn is_signal_ignored(signal: i32) -> bool {
    // SAFETY: a zeroed `sigaction` is valid. With a null action, the call only fills in `current`.
    unsafe {
        let mut current: libc::sigaction = mem::zeroed();
        libc::sigaction(signal, ptr::null(), &raw mut current);
        current.sa_sigaction == libc::SIG_IGN
    }
}
