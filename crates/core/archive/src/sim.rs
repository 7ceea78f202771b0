//! An object store in memory, for the simulator and for tests.

use crate::{Contents, Error, ObjectStore};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Cursor, Read};
use std::sync::{Mutex, MutexGuard};

/// An [`ObjectStore`] with a clock that the caller sets, and with faults.
#[derive(Debug, Default)]
pub struct SimStore(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The contents of each object, and when it was stored.
    objects: BTreeMap<String, (Vec<u8>, u64)>,
    unix_ms: u64,
    is_down: bool,
    loses_responses: bool,
    lists_and_puts: u64,
    reads: u64,
    read_bytes: u64,
}

impl SimStore {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no method panics")
    }

    /// Returns the state for a request, unless the store is down.
    fn serve(&self) -> Result<MutexGuard<'_, State>, Error> {
        let state = self.state();
        if state.is_down { Err(Error::Store("the store is down".into())) } else { Ok(state) }
    }

    /// Sets the store's clock, in Unix milliseconds.
    pub fn set_time(&self, unix_ms: u64) {
        self.state().unix_ms = unix_ms;
    }

    /// Sets whether all requests fail.
    pub fn set_down(&self, is_down: bool) {
        self.state().is_down = is_down;
    }

    /// Sets whether uploads report a failure after they have succeeded.
    pub fn set_loses_responses(&self, loses_responses: bool) {
        self.state().loses_responses = loses_responses;
    }

    /// Returns the number of listings and uploads so far. Providers charge the same for both.
    pub fn lists_and_puts(&self) -> u64 {
        self.state().lists_and_puts
    }

    /// Returns the number of requests so far that have read an object or its time.
    pub fn reads(&self) -> u64 {
        self.state().reads
    }

    /// Returns the number of bytes that have been downloaded.
    pub fn read_bytes(&self) -> u64 {
        self.state().read_bytes
    }

    /// Returns the paths of all objects.
    pub fn paths(&self) -> Vec<String> {
        self.state().objects.keys().cloned().collect()
    }

    /// Returns the contents of an object.
    pub fn read(&self, path: &str) -> Option<Vec<u8>> {
        self.state().objects.get(path).map(|(contents, _)| contents.clone())
    }

    /// Replaces an object, or deletes it if `contents` is `None`. No fault applies.
    pub fn write(&self, path: &str, contents: Option<Vec<u8>>) {
        let state = &mut *self.state();
        match contents {
            Some(contents) => state.objects.insert(path.to_owned(), (contents, state.unix_ms)),
            None => state.objects.remove(path),
        };
    }
}

impl ObjectStore for SimStore {
    fn url(&self) -> &str {
        "sim://store"
    }

    fn is_metered(&self) -> bool {
        true
    }

    fn directories(&self, parent: &str) -> Result<Vec<String>, Error> {
        self.state().lists_and_puts += 1;
        let state = self.serve()?;

        let paths = state.objects.keys().filter_map(|path| path.strip_prefix(parent));
        let names = paths.filter_map(|path| Some(path.trim_start_matches('/').split_once('/')?.0));
        Ok(BTreeSet::from_iter(names).into_iter().map(str::to_owned).collect())
    }

    fn list(&self, directory: &str, after: &str) -> Result<Vec<(String, u64)>, Error> {
        self.state().lists_and_puts += 1;
        let state = self.serve()?;
        let prefix = format!("{directory}/");

        let later = state.objects.range(format!("{prefix}{after}\0")..);
        let listed = later.map_while(|(path, (contents, _))| {
            Some((path.strip_prefix(&prefix)?.to_owned(), contents.len() as u64))
        });
        Ok(listed.collect())
    }

    fn put(&self, path: &str, _size_hint: u64, contents: Contents<'_>) -> Result<u64, Error> {
        self.state().lists_and_puts += 1;
        let loses_response = self.serve()?.loses_responses;

        let mut bytes = Vec::new();
        contents(&mut bytes).map_err(|e| Error::Store(e.to_string()))?;
        let size = bytes.len() as u64;
        self.write(path, Some(bytes));

        if loses_response { Err(Error::Store("the response was lost".into())) } else { Ok(size) }
    }

    fn modified_ms(&self, path: &str) -> Result<u64, Error> {
        self.state().reads += 1;
        let stored_ms = self.serve()?.objects.get(path).map(|(_, stored_ms)| *stored_ms);
        let stored_ms = stored_ms.ok_or_else(|| Error::Store(format!("{path} is missing")))?;

        // Like S3, report whole seconds.
        Ok(stored_ms / 1000 * 1000)
    }

    fn get(&self, objects: Vec<(String, u64)>) -> Box<dyn Read + '_> {
        Box::new(Download { store: self, objects: objects.into_iter(), current: Cursor::default() })
    }

    fn delete(&self, paths: Vec<String>) -> Result<(), Error> {
        let mut state = self.serve()?;
        for path in paths {
            state.objects.remove(&path);
        }
        Ok(())
    }
}

struct Download<'a> {
    store: &'a SimStore,
    objects: std::vec::IntoIter<(String, u64)>,
    current: Cursor<Vec<u8>>,
}

impl Read for Download<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.position() == self.current.get_ref().len() as u64 {
            let Some((path, size)) = self.objects.next() else { return Ok(0) };
            self.store.state().reads += 1;
            self.store.state().read_bytes += size;
            let state = self.store.serve().map_err(io::Error::other)?;

            let (contents, _) = state.objects.get(&path).ok_or(io::ErrorKind::NotFound)?;
            let contents = contents.get(..size as usize).ok_or(io::ErrorKind::UnexpectedEof)?;
            self.current = Cursor::new(contents.to_vec());
        }

        self.current.read(buffer)
    }
}
