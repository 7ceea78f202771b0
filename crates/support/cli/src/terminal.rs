//! Sets terminal modes by running `stty`, as Go's etcdctl does.

use std::io::{self, IsTerminal as _};
use std::process::{Command, Stdio};

/// Guard that restores the previous terminal modes when dropped.
pub struct Modes {
    /// The previous modes, as printed by `stty -g`.
    saved_modes: String,
}

impl Modes {
    /// Applies `modes`. Returns `None` if standard input is not a terminal.
    ///
    /// # Errors
    /// Fails if `stty` is missing or fails.
    pub fn set(modes: &[&str]) -> io::Result<Option<Modes>> {
        if !io::stdin().is_terminal() {
            return Ok(None);
        }

        let saved = stty(&["-g"])?;
        let guard = Modes { saved_modes: saved.trim().to_owned() };
        stty(modes)?;
        Ok(Some(guard))
    }
}

impl Drop for Modes {
    fn drop(&mut self) {
        // Ignore a failure to restore the terminal modes. It is unlikely, because `stty` worked
        // when they were changed.
        let _ = stty(&[&self.saved_modes]);
    }
}

fn stty(arguments: &[&str]) -> io::Result<String> {
    let output = Command::new("stty").args(arguments).stdin(Stdio::inherit()).output()?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();

    if !output.status.success() {
        return Err(io::Error::other(text(&output.stderr).trim().to_owned()));
    }
    Ok(text(&output.stdout))
}
