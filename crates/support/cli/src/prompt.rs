//! Prompts for passwords without echoing them.

use crate::terminal::Modes;
use crate::{Exit, print};
use std::io::{self, BufRead};

/// Maximum number of bytes read for a password.
const BYTES_MAX: usize = 1 << 16;
/// Exit code when the user cancels the password prompt.
const INTERRUPTED: u8 = 255;
/// The byte that Ctrl-C produces when terminal signals are disabled.
const CTRL_C: u8 = 3;
/// `stty` modes for a password prompt. Echo is off, and Ctrl-C ends the line instead of killing the
/// process, so that the terminal can be restored first. A tokio signal handler would not work,
/// because it stays installed and would disable Ctrl-C for the rest of the command.
const HIDDEN: [&str; 4] = ["-echo", "-isig", "eol", "^C"];

/// Prints `label` and reads a password line, with surrounding whitespace removed.
///
/// # Errors
/// Fails on an I/O error, or with exit code 255 if the user presses Ctrl-C.
pub fn password(label: &str) -> Result<String, Exit> {
    let failed = |e: io::Error| {
        Exit::error(format!("failed during password entry: {}", gocompat::format_os_error(&e)))
    };

    // Disable echo before printing the prompt, because input may follow it immediately.
    let hidden = Modes::set(&HIDDEN).map_err(failed)?;
    let ends: &[u8] = if hidden.is_some() { &[b'\n', CTRL_C] } else { b"\n" };

    print(label)?;
    let line = read_line(io::stdin().lock(), ends);
    drop(hidden);
    print("\n")?;

    let line = line.map_err(failed)?;
    let is_interrupted = ends.contains(&CTRL_C) && line.ends_with(char::from(CTRL_C));
    if is_interrupted {
        return Err(Exit::code(INTERRUPTED));
    }
    Ok(line.trim().to_owned())
}

/// Prompts twice for a user's new password.
///
/// # Errors
/// Fails like [`password`], or with exit code 128 if the password is empty or the two entries
/// differ.
pub fn new_password(user: &str) -> Result<String, Exit> {
    let typed = password(&format!("Password of {user}: "))?;
    if typed.is_empty() {
        return Err(Exit::arguments("empty password"));
    }

    let confirmation = password(&format!("Type password of {user} again for confirmation: "))?;
    if confirmation != typed {
        return Err(Exit::arguments("given passwords are different"));
    }
    Ok(typed)
}

/// Reads the first word of the next line of standard input without a prompt, for use in scripts.
///
/// # Errors
/// Fails if standard input cannot be read.
pub fn read_word() -> Result<String, Exit> {
    let line = read_line(io::stdin().lock(), b"\n");
    let line = line.map_err(|e| {
        Exit::error(format!("failed to read a password: {}", gocompat::format_os_error(&e)))
    })?;
    Ok(line.split_whitespace().next().unwrap_or_default().to_owned())
}

/// Reads up to and including the first byte that is in `ends`, and leaves the remaining input
/// unread.
fn read_line(input: impl BufRead, ends: &[u8]) -> io::Result<String> {
    let mut line = Vec::new();
    for byte in input.bytes().take(BYTES_MAX) {
        let byte = byte?;
        line.push(byte);
        if ends.contains(&byte) {
            break;
        }
    }
    Ok(String::from_utf8_lossy(&line).into_owned())
}

#[cfg(test)]
mod tests {
    use super::{CTRL_C, read_line};

    #[test]
    fn reading_stops_at_line_terminator() {
        assert_eq!(read_line(&b"secret\nmore\n"[..], b"\n").unwrap(), "secret\n");
        assert_eq!(read_line(&b"secret"[..], b"\n").unwrap(), "secret");
        assert_eq!(read_line(&b""[..], b"\n").unwrap(), "");
        assert_eq!(read_line(&b"sec\x03ret\n"[..], &[b'\n', CTRL_C]).unwrap(), "sec\x03");
    }
}
