//! Downloads a sequence of objects, and tells a bad object from a failure of the store.

use super::Invalid;
use crate::{Error, Object, ObjectStore, names};
use std::collections::VecDeque;
use std::io::{self, Read};

/// Why an object was not read.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The object is unusable. Other objects may replace it.
    Object(Invalid),
    /// The store or the local disk failed, which says nothing about the object.
    Other(Error),
}

impl From<Error> for Failure {
    fn from(e: Error) -> Failure {
        Failure::Other(e)
    }
}

impl From<io::Error> for Failure {
    /// Converts an error from reading an object.
    fn from(e: io::Error) -> Failure {
        if let Some(reason) = e.get_ref().and_then(|inner| inner.downcast_ref::<Invalid>()) {
            return Failure::Object(reason.clone());
        }

        Failure::Object(Invalid::Contents(match e.kind() {
            io::ErrorKind::NotFound => "it is missing".to_owned(),
            io::ErrorKind::UnexpectedEof => "it is truncated or corrupt".to_owned(),
            _ => format!("it is corrupt or truncated ({e})"),
        }))
    }
}

/// Reads objects in order, while the store downloads ahead.
pub(crate) struct ObjectReader<'a> {
    store: &'a dyn ObjectStore,
    unread: VecDeque<Object>,
    /// The download of `unread`, if one has been started.
    download: Option<Download<'a>>,
    /// Receives the number of stored bytes in each read.
    progress: &'a dyn Fn(usize),
}

impl<'a> ObjectReader<'a> {
    pub fn new(
        store: &'a dyn ObjectStore,
        objects: Vec<Object>,
        progress: &'a dyn Fn(usize),
    ) -> ObjectReader<'a> {
        ObjectReader { store, unread: objects.into(), download: None, progress }
    }

    /// Passes the stored bytes of the next object to `consume`, which must read all or fail.
    ///
    /// # Panics
    /// All objects have been read.
    pub fn next<T>(
        &mut self,
        consume: impl FnOnce(&mut dyn Read) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let mut download = self.download.take().unwrap_or_else(|| {
            let paths = self.unread.iter().map(|object| (names::object(object), object.size));
            let stored = self.store.get(paths.collect());
            Download { stored, progress: self.progress, failure: None }
        });
        let object = self.unread.pop_front().expect("an object is left");

        let result = consume(&mut (&mut download).take(object.size));
        if let Some(error) = download.failure {
            return Err(Failure::Other(error));
        }

        // After a failure, the download is at an unknown offset.
        if result.is_ok() {
            self.download = Some(download);
        }
        result
    }
}

/// Remembers a failure of the store, because decoders replace the errors that pass through them.
struct Download<'a> {
    stored: Box<dyn Read + 'a>,
    progress: &'a dyn Fn(usize),
    failure: Option<Error>,
}

impl Read for Download<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let result = self.stored.read(buffer);

        match &result {
            Ok(len) => (self.progress)(*len),
            Err(e) => {
                if let Some(error) = e.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
                    self.failure = Some(error.clone());
                }
            }
        }
        result
    }
}
