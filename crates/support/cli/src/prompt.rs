//! Prompts for passwords without echoing them.

use crate::terminal::Modes;
use crate::{Exit, Stdin, print};
use std::io::{self, Read};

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
    let line = read_line(Stdin, ends);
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
    let typed = check_new_password(password(&format!("Password of {user}: "))?)?;

    let confirmation = password(&format!("Type password of {user} again for confirmation: "))?;
    if confirmation != typed {
        return Err(Exit::arguments("given passwords are different"));
    }
    Ok(typed)
}

/// Reads a new password without a prompt, for use in scripts: the next line of `input`, trimmed as
/// [`password`] trims it.
///
/// # Errors
/// Fails if `input` cannot be read, or like [`check_new_password`].
pub fn read_new_password(input: impl Read) -> Result<String, Exit> {
    let line = read_line(input, b"\n").map_err(|e| {
        Exit::error(format!("failed to read a password: {}", gocompat::format_os_error(&e)))
    })?;
    check_new_password(line.trim().to_owned())
}

/// Returns `password` if it is fit to be set.
///
/// # Errors
/// Exits with code 128 if the password is empty, which would let every client log in, or begins
/// with a byte order mark, which cannot be typed.
pub fn check_new_password(password: String) -> Result<String, Exit> {
    match password.chars().next() {
        None => Err(Exit::arguments("empty password")),
        Some('\u{feff}') => Err(Exit::arguments(
            "the password begins with a byte order mark; save its file as UTF-8 without one",
        )),
        Some(_) => Ok(password),
    }
}

/// Reads up to and including the first byte that is in `ends`, and leaves the remaining input
/// unread.
#[expect(clippy::unbuffered_bytes, reason = "a buffer would take input from the next reader")]
fn read_line(input: impl Read, ends: &[u8]) -> io::Result<String> {
    let mut line = Vec::new();
    for byte in input.bytes() {
        let byte = byte?;
        line.push(byte);
        if ends.contains(&byte) {
            break;
        }
        if line.len() > BYTES_MAX {
            return Err(io::Error::other("the line is longer than 64 KiB"));
        }
    }
    String::from_utf8(line).map_err(|_| io::Error::other("the line is not UTF-8 text"))
}

#[cfg(test)]
mod tests {
    use super::{CTRL_C, read_line, read_new_password};

    #[test]
    fn new_password_is_a_whole_trimmed_line() {
        let read = |input: &[u8]| read_new_password(input).map_err(|exit| exit.error.unwrap());

        assert_eq!(read(b" blue horse battery \r\nmore\n").unwrap(), "blue horse battery");
        for (input, cause) in [
            (&b""[..], "empty"),
            (b" \nsecret\n", "empty"),
            (b"p\xe4ss\n", "not UTF-8"),
            (b"\xef\xbb\xbfsecret\n", "byte order mark"),
            (&[b'a'; 70_000], "longer than"),
        ] {
            assert!(read(input).unwrap_err().contains(cause), "{cause}");
        }
    }

    #[test]
    fn reading_stops_at_line_terminator() {
        assert_eq!(read_line(&b"secret\nmore\n"[..], b"\n").unwrap(), "secret\n");
        assert_eq!(read_line(&b"secret"[..], b"\n").unwrap(), "secret");
        assert_eq!(read_line(&b""[..], b"\n").unwrap(), "");
        assert_eq!(read_line(&b"sec\x03ret\n"[..], &[b'\n', CTRL_C]).unwrap(), "sec\x03");
    }
}
