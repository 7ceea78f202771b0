//! Blocking I/O on descriptors that another process may have made non-blocking.
//!
//! `O_NONBLOCK` belongs to the open file, which a program shares with its parent. Node.js, ssh and
//! some supervisors set it. Clearing it would disturb them, so these types wait, as Go does.

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsFd;
use std::time::Duration;

/// A writer that waits while its descriptor is full.
#[derive(Debug)]
pub struct Blocking<W>(pub W);

impl<W: Write + AsFd> Blocking<W> {
    fn retry<T>(&mut self, call: impl Fn(&mut W) -> io::Result<T>) -> io::Result<T> {
        loop {
            match call(&mut self.0) {
                Err(e) if e.kind() == ErrorKind::WouldBlock => {
                    wait(&self.0, PollFlags::OUT, None)?;
                }
                result => return result,
            }
        }
    }
}

impl<W: Write + AsFd> Write for Blocking<W> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.retry(|writer| writer.write(data))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.retry(W::flush)
    }
}

/// Standard input without a buffer, so that one reader leaves the rest of the input to the next.
#[derive(Clone, Copy, Debug)]
pub struct Stdin;

impl Stdin {
    /// Returns whether data or the end of the input arrives within `timeout`.
    ///
    /// # Errors
    /// Fails if standard input cannot be polled.
    pub fn is_ready_within(self, timeout: Duration) -> io::Result<bool> {
        wait(&io::stdin(), PollFlags::IN, Timespec::try_from(timeout).ok())
    }
}

impl Read for Stdin {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            match rustix::io::retry_on_intr(|| rustix::io::read(io::stdin(), &mut *buffer)) {
                Err(rustix::io::Errno::AGAIN) => wait(&io::stdin(), PollFlags::IN, None)?,
                result => return Ok(result?),
            };
        }
    }
}

/// Waits for one of `events`. Returns `false` if the timeout passes first.
fn wait(file: &impl AsFd, events: PollFlags, timeout: Option<Timespec>) -> io::Result<bool> {
    let files = &mut [PollFd::new(file, events)];
    let ready_count = rustix::io::retry_on_intr(|| poll(files, timeout.as_ref()))?;
    Ok(ready_count > 0)
}
