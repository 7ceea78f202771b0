//! Shows the steps of a restore on the terminal.

use archive::restore::Observer;
use cli::Exit;
use cli::progress::Progress;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag;
use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// An [`Observer`] with one progress bar at a time.
#[derive(Debug, Default)]
pub struct Steps {
    current: RefCell<Option<Progress>>,
    is_interrupted: Arc<AtomicBool>,
}

impl Steps {
    /// Makes SIGINT and SIGTERM cancel the restore, so that it removes its temporary files. A
    /// second signal ends the process at once.
    ///
    /// # Errors
    /// The signal handlers cannot be installed.
    pub fn cancelable() -> Result<Steps, Exit> {
        let steps = Steps::default();
        let failed = |e: std::io::Error| Exit::error(format!("cannot handle signals: {e}"));
        for signal in [SIGINT, SIGTERM] {
            // Handlers run in the order of registration. The terminating one comes first, so that
            // it finds the flag still unset on the first signal.
            let register = || {
                flag::register_conditional_default(signal, steps.is_interrupted.clone())?;
                flag::register(signal, steps.is_interrupted.clone())
            };
            platform::with_signals_blocked(register).map_err(failed)?;
        }

        cli::signals::disable_default();
        Ok(steps)
    }

    /// Returns the flag that a signal sets.
    pub fn cancellation(&self) -> Arc<AtomicBool> {
        self.is_interrupted.clone()
    }

    /// Erases the current progress bar.
    pub fn clear(&self) {
        self.current.take();
    }
}

impl Observer for Steps {
    fn begin(&self, step: &'static str, total: u64) {
        self.clear();
        let bar = if total == 0 { Progress::spinner(step) } else { Progress::bytes(step, total) };
        self.current.replace(Some(bar));
    }

    fn advance(&self, bytes: usize) {
        if let Some(bar) = self.current.borrow().as_ref() {
            bar.advance(bytes);
        }
    }

    fn is_canceled(&self) -> bool {
        self.is_interrupted.load(Ordering::Relaxed)
    }
}
