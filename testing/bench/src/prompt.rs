//! Prompts for a password without echoing it.
//!
//! Line editing and signal keys are disabled while reading. Ctrl-C arrives as ordinary input, so it
//! cannot kill the process and leave echo turned off.

use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcsetattr,
};
use std::io::{self, BufRead, Write};

const INTERRUPT: u8 = 3;
const END: u8 = 4;
const BACKSPACE: u8 = 8;
const DELETE: u8 = 127;

/// Prints a prompt to stderr and reads a password from stdin.
pub fn password() -> io::Result<String> {
    err!("Password: ");
    io::stderr().flush()?;
    let echo_guard = NoEchoGuard::new();
    let line = edit_line(io::stdin().lock());
    if echo_guard.is_some() {
        err!("\n");
    }
    line
}

/// A guard that disables terminal echo until it is dropped.
struct NoEchoGuard(Termios);

impl NoEchoGuard {
    /// Disables echo. Returns `None` if stdin is not a terminal.
    fn new() -> Option<NoEchoGuard> {
        let before = tcgetattr(io::stdin()).ok()?;
        let mut modes = before.clone();
        modes.local_modes.remove(LocalModes::ECHO | LocalModes::ICANON | LocalModes::ISIG);
        modes.special_codes[SpecialCodeIndex::VMIN] = 1;
        modes.special_codes[SpecialCodeIndex::VTIME] = 0;
        tcsetattr(io::stdin(), OptionalActions::Flush, &modes).ok()?;
        Some(NoEchoGuard(before))
    }
}

impl Drop for NoEchoGuard {
    fn drop(&mut self) {
        // Ignore errors, because the same call succeeded when echo was disabled.
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}

/// Reads one line of input, handling Backspace, Ctrl-C and Ctrl-D.
fn edit_line(input: impl BufRead) -> io::Result<String> {
    let mut line = Vec::new();
    for key in input.bytes() {
        match key? {
            b'\r' | b'\n' | END => break,
            INTERRUPT => return Err(io::Error::other("interrupted")),
            // Erase all bytes of a multi-byte UTF-8 character.
            BACKSPACE | DELETE => while line.pop().is_some_and(|byte| byte & 0xc0 == 0x80) {},
            key => line.push(key),
        }
    }
    Ok(String::from_utf8_lossy(&line).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handles_backspace_eof_and_interrupt() {
        let table: [(&[u8], Option<&str>); 6] = [
            (b"secret\nmore\n", Some("secret")),
            (b"secret", Some("secret")),
            (b" a b \r", Some(" a b ")),
            ("sä\u{7f}\u{8}\u{8}pass\n".as_bytes(), Some("pass")),
            (b"half\x04\n", Some("half")),
            (b"sec\x03ret\n", None),
        ];
        for (keys, password) in table {
            assert_eq!(edit_line(keys).ok().as_deref(), password, "{keys:?}");
        }
    }
}
