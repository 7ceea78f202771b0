//! The cluster as one task of an uploader sees it.

use archive::upload::{Confirmation, Database, Facts, Source};
use archive::{Error, Now, Period, Secret};
use std::cell::Cell;
use store::Applied;
use store::capture::Point;

/// A cluster at one instant. Simulated tasks take no time.
pub struct Instant {
    pub now: Now,
    pub confirmation: Confirmation,
    pub facts: Facts,
    /// The member's secret.
    pub secret: Cell<Secret>,
    pub peer_secrets: Vec<Secret>,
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

    fn facts(&self) -> Result<Facts, Error> {
        Ok(self.facts.clone())
    }

    fn secret(&self, wanted: Option<u32>) -> Result<Secret, Error> {
        if let Some(found) = self.peer_secrets.iter().find(|secret| Some(secret.id()) == wanted) {
            self.secret.set(*found);
        }
        Ok(self.secret.get())
    }

    /// The caller has added the entry before it runs the task.
    fn add_entry(&self) -> Result<Point, Error> {
        Ok(self.confirmation.point)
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
