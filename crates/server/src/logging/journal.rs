//! Logging to the systemd journal (`--log-outputs=systemd/journal`) over its native protocol. Each
//! line is one datagram, with the log level as its priority.

use super::Level;
use std::io;
use std::os::unix::net::UnixDatagram;
use std::path::Path;

/// Path of the journald socket.
pub const SOCKET: &str = "/run/systemd/journal/socket";
const IDENTIFIER: &str = "etcd";

/// A connection to journald.
#[derive(Debug)]
pub struct Journal(UnixDatagram);

impl Journal {
    /// Connects to the journald socket.
    ///
    /// # Errors
    /// Returns Go etcd's message if the connection fails.
    pub fn open(socket: &Path) -> Result<Journal, String> {
        let open = || {
            let journal = UnixDatagram::unbound()?;
            journal.connect(socket)?;
            Ok(Journal(journal))
        };
        let format_error = |e: io::Error| {
            format!(
                "can't find journal (dial unixgram {}: connect: {})",
                socket.display(),
                gocompat::format_os_error(&e)
            )
        };

        open().map_err(format_error)
    }

    /// Sends a log line to the journal.
    ///
    /// # Errors
    /// Fails if journald is unreachable or the line does not fit in a datagram.
    pub fn send(&self, level: Level, caller: &str, line: &str) -> io::Result<()> {
        let package = caller.split('/').next().unwrap_or_default();

        let mut message = Vec::with_capacity(line.len() + 128);
        field(&mut message, "PRIORITY", priority(level));
        field(&mut message, "PACKAGE", package);
        field(&mut message, "SYSLOG_IDENTIFIER", IDENTIFIER);
        field(&mut message, "MESSAGE", line.trim_end_matches('\n'));

        self.0.send(&message)?;
        Ok(())
    }
}

/// Appends a journal field. A multi-line value is prefixed with its little-endian length.
fn field(message: &mut Vec<u8>, name: &str, value: &str) {
    message.extend_from_slice(name.as_bytes());
    if value.contains('\n') {
        message.push(b'\n');
        message.extend_from_slice(&(value.len() as u64).to_le_bytes());
    } else {
        message.push(b'=');
    }

    message.extend_from_slice(value.as_bytes());
    message.push(b'\n');
}

/// Returns the syslog priority for a log level.
fn priority(level: Level) -> &'static str {
    match level {
        Level::Debug => "7",
        Level::Info => "6",
        Level::Warn => "4",
        Level::Error => "3",
        Level::DPanic | Level::Panic | Level::Fatal => "2",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_use_native_journal_protocol() {
        let path = std::env::temp_dir().join(format!("oxetcd-journal-{}", std::process::id()));
        let error = Journal::open(&path).unwrap_err();
        assert!(error.starts_with("can't find journal (dial unixgram /"), "{error}");
        assert!(error.ends_with(": connect: no such file or directory)"), "{error}");

        let systemd = UnixDatagram::bind(&path).unwrap();
        let journal = Journal::open(&path).unwrap();
        journal.send(Level::Warn, "driver/start.rs:7", "{\"msg\":\"x\"}\n").unwrap();
        journal.send(Level::Fatal, "main.rs:7", "a\nb\n").unwrap();

        let mut buffer = [0; 256];
        let len = systemd.recv(&mut buffer).unwrap();
        let text = "PRIORITY=4\nPACKAGE=driver\nSYSLOG_IDENTIFIER=etcd\nMESSAGE={\"msg\":\"x\"}\n";
        assert_eq!(std::str::from_utf8(&buffer[..len]), Ok(text));

        let len = systemd.recv(&mut buffer).unwrap();
        let text = b"PRIORITY=2\nPACKAGE=main.rs:7\nSYSLOG_IDENTIFIER=etcd\nMESSAGE\n\x03\0\0\0\0\0\0\0a\nb\n";
        assert_eq!(&buffer[..len], text);

        std::fs::remove_file(&path).unwrap();
    }
}
