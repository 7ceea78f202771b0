//! The interface to the objects under one backup URL.

use crate::Error;
use std::io::{self, Read, Write};

/// A function that writes the contents of an object.
pub type Contents<'a> = &'a mut dyn FnMut(&mut dyn Write) -> io::Result<()>;

/// The objects under one backup URL. Paths are relative to it. All methods block, and fail with
/// [`Error::Store`] or [`Error::Canceled`].
///
/// The store must be strongly consistent: a listing shows every upload that finished before it.
pub trait ObjectStore: Send + Sync {
    /// Returns the URL without a trailing slash, for messages.
    fn url(&self) -> &str;

    /// Returns whether the provider charges for each byte that is downloaded.
    fn is_metered(&self) -> bool;

    /// Returns the names of the directories in `parent`, which is empty for the top level.
    fn directories(&self, parent: &str) -> Result<Vec<String>, Error>;

    /// Returns the name and the size of each object in `directory` whose name sorts after `after`.
    fn list(&self, directory: &str, after: &str) -> Result<Vec<(String, u64)>, Error>;

    /// Stores an object of about `size_hint` bytes, and returns its size. It appears complete or
    /// not at all, and may appear despite an error.
    fn put(&self, path: &str, size_hint: u64, contents: Contents<'_>) -> Result<u64, Error>;

    /// Returns when an object was stored, as Unix milliseconds on the store's clock.
    fn modified_ms(&self, path: &str) -> Result<u64, Error>;

    /// Returns a reader of the concatenated objects with these paths and sizes.
    ///
    /// A read fails with `NotFound` if an object is missing, and with `UnexpectedEof` if it is too
    /// short. If the store fails, the `io::Error` wraps an [`Error`].
    fn get(&self, objects: Vec<(String, u64)>) -> Box<dyn Read + '_>;

    /// Deletes objects in any order. Missing ones are ignored.
    fn delete(&self, paths: Vec<String>) -> Result<(), Error>;
}
