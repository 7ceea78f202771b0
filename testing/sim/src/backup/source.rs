//! The cluster as one task of an uploader sees it.

use archive::upload::{Confirmation, Database, Source};
use archive::{Error, Now, Period};
use member::Provenance;
use std::cell::Cell;
use store::Applied;
use store::capture::Point;

/// A cluster at one instant. Simulated tasks take no time.
pub struct Instant {
    pub now: Now,
    pub confirmation: Confirmation,
    pub provenance: Provenance,
    /// The database, if the task is a snapshot and the cluster can provide one.
    pub database: Cell<Option<Database>>,
}

impl Source for Instant {
    fn now(&self) -> Now {
        self.now
    }

    fn confirm(&self) -> Result<Confirmation, Error> {
        Ok(self.confirmation)
    }

    fn provenance(&self) -> Provenance {
        self.provenance.clone()
    }

    fn database(&self) -> Result<Database, Error> {
        self.database.take().ok_or_else(|| Error::Cluster("there is no snapshot".into()))
    }
}

/// Returns the flushed database of `applied`, or `None` if the disk fails.
pub fn read_database(applied: &Applied) -> Option<Vec<u8>> {
    let snapshot = applied.db_snapshot();
    let mut bytes = vec![0; snapshot.len() as usize];

    snapshot.read_at(&mut bytes, 0).ok()?;
    Some(bytes)
}

/// Wraps the `bytes` of a database that has the state `point`.
pub fn database(bytes: Vec<u8>, point: Point, period: Period) -> Database {
    Database {
        point,
        period,
        size: bytes.len() as u64,
        contents: Box::new(std::io::Cursor::new(bytes)),
    }
}
