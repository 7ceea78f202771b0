//! Looks for damage in the objects that the latest state needs.
//!
//! Providers keep their own checksums, and charge for each downloaded byte. From such a store, a
//! check therefore reads only a sample, and a snapshot that has been overwritten.

use crate::format::{self, AuthKeys, Failure, Invalid, ObjectReader};
use crate::{Error, Object, ObjectStore, names};

/// Maximum number of bytes in the sample. Each hour, that costs about $0.50 a month at most.
const SAMPLE_BYTES: u64 = 8 << 20;
/// Maximum number of objects in the sample.
const SAMPLE_OBJECTS: usize = 256;

/// What one check hands on to the next.
#[derive(Clone, Copy, Debug, Default)]
pub struct Progress {
    /// The number of objects that have been considered for a sample.
    turn: usize,
    /// The snapshot, and when the store says that it was written.
    snapshot: Option<(Object, u64)>,
}

/// Verifies objects in one store.
pub(super) struct Checker<'a> {
    pub store: &'a dyn ObjectStore,
    pub auth: &'a AuthKeys,
    pub throttle: &'a dyn Fn(usize),
}

impl Checker<'_> {
    /// Checks some or all of `objects`, of which the first is a snapshot. Returns the damaged ones.
    pub fn run(
        &self,
        objects: Vec<Object>,
        progress: &mut Progress,
    ) -> Result<Vec<(Object, Invalid)>, Error> {
        if !self.store.is_metered() {
            return self.read(objects);
        }

        let mut sample = Vec::new();
        let mut bytes = 0;
        let in_turn = objects.iter().cycle().skip(progress.turn % objects.len());
        for object in in_turn.take(objects.len().min(SAMPLE_OBJECTS)) {
            if object.size <= SAMPLE_BYTES {
                bytes += object.size;
                if bytes > SAMPLE_BYTES {
                    break;
                }
                sample.push(*object);
            }
            progress.turn += 1;
        }

        let snapshot = objects[0];
        if !sample.contains(&snapshot) {
            let modified_ms = self.store.modified_ms(&names::object(&snapshot))?;
            let earlier = progress.snapshot.replace((snapshot, modified_ms));
            if earlier.is_some_and(|(known, known_ms)| known == snapshot && known_ms != modified_ms)
            {
                sample.push(snapshot);
            }
        }
        self.read(sample)
    }

    /// Returns whether `snapshot` is damaged. Trusts the store with a large one, unless it
    /// `is_last`, so that the latest state will depend on it alone.
    pub fn is_damaged(&self, snapshot: Object, is_last: bool) -> Result<bool, Error> {
        if self.store.is_metered() && snapshot.size > SAMPLE_BYTES && !is_last {
            return Ok(false);
        }
        Ok(!self.read(vec![snapshot])?.is_empty())
    }

    /// Verifies the checksums of `objects`, and returns the damaged ones with the reason.
    fn read(&self, objects: Vec<Object>) -> Result<Vec<(Object, Invalid)>, Error> {
        let mut reader = ObjectReader::new(self.store, objects.clone(), self.throttle);

        let mut damaged = Vec::new();
        for object in objects {
            match reader.next(|stored| Ok(format::verify_checksum(stored, &object, self.auth)?)) {
                Ok(()) => {}
                Err(Failure::Object(reason)) => damaged.push((object, reason)),
                Err(Failure::Other(error)) => return Err(error),
            }
        }
        Ok(damaged)
    }
}
