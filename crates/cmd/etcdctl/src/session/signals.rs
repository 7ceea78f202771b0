//! Lets a command end cleanly on SIGINT and SIGTERM.

use cli::Exit;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Listens for SIGINT and SIGTERM.
pub struct Signals {
    interrupt: Signal,
    terminate: Signal,
}

impl Signals {
    /// Installs the signal handlers. From then on, the signals wake `recv` instead of terminating
    /// the process.
    ///
    /// # Errors
    /// Fails if a handler cannot be installed.
    pub fn listen() -> Result<Signals, Exit> {
        let listen = |kind| {
            platform::with_signals_blocked(|| signal(kind))
                .map_err(|e| Exit::error(format!("cannot wait for signals: {e}")))
        };
        let interrupt = listen(SignalKind::interrupt())?;
        let terminate = listen(SignalKind::terminate())?;

        cli::signals::disable_default();
        Ok(Signals { interrupt, terminate })
    }

    /// Waits for SIGINT or SIGTERM.
    pub async fn recv(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}
