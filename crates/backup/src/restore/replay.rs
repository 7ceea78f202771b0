//! Executes one restore plan. Objects are used as they arrive and verified at their end, so the
//! file is worthless after any failure.

use super::{Observer, Request, open_db};
use crate::format::{self, ChangeReader};
use crate::repository::Download;
use crate::{Error, Object, Repository, Target, Timeline, names};
use api::Revision;
use bolt::Db;
use member::backup::Plan;
use sha2::{Digest as _, Sha256};
use std::io::{self, BufRead, Read, Write as _};
use std::path::Path;
use store::capture::{Point, Write};

/// Bytes of writes per backend commit.
const COMMIT_BYTES: usize = 32 << 20;
/// Estimated memory use of a write beyond its value, in bytes.
const WRITE_OVERHEAD_BYTES: usize = 256;

/// Why an object was not replayed.
pub enum Failure {
    /// The object is unusable for this reason.
    Object(String),
    /// The store or the local disk failed, so other objects would not help.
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
        Failure::Object(match (e.kind(), e.get_ref()) {
            (_, Some(reason)) if reason.is::<format::Invalid>() => reason.to_string(),
            (io::ErrorKind::UnexpectedEof, _) => "it is truncated".to_owned(),
            _ => format!("it is corrupt or truncated ({e})"),
        })
    }
}

/// Writes the database that `plan` describes to `path`. Returns its revision and time.
pub fn run(
    repository: &Repository,
    timeline: Timeline,
    plan: &Plan,
    request: &Request,
    path: &Path,
    observer: &dyn Observer,
) -> Result<(Revision, u64), (Object, Failure)> {
    let download = repository.download(timeline, [&[plan.snapshot], &plan.changes[..]].concat());
    let mut input = Input { download, timeline, request, observer };
    observer.begin("downloading the snapshot", plan.snapshot.size);
    let db = input.read_object(plan.snapshot, |payload| save_snapshot(payload, path))?;
    let mut replay = Replay {
        db,
        target: request.target,
        point: plan.snapshot.end,
        time_ms: plan.snapshot.time_ms,
        is_done: false,
        pending: Vec::new(),
        pending_bytes: 0,
    };
    observer.begin("replaying changes", plan.changes.iter().map(|object| object.size).sum());
    for object in &plan.changes {
        input.read_object(*object, |payload| replay.apply(object, payload))?;
    }
    replay.commit().map_err(|e| (plan.last(), e.into()))?;
    Ok((replay.point.revision, replay.time_ms))
}

/// The objects of a plan, in order.
struct Input<'a> {
    download: Download<'a>,
    timeline: Timeline,
    request: &'a Request,
    observer: &'a dyn Observer,
}

impl Input<'_> {
    /// Passes the payload of the next object to `consume`, which must read all of it.
    fn read_object<T>(
        &mut self,
        object: Object,
        consume: impl FnOnce(&mut dyn BufRead) -> Result<T, Failure>,
    ) -> Result<T, (Object, Failure)> {
        let (name, keys) = (names::object(self.timeline, &object), &self.request.identities);
        let payload = format::unseal(self.by_ref().take(object.size), &name, keys);
        let result = payload.map_err(Failure::from).and_then(|mut payload| consume(&mut payload));
        result.map_err(|e| (object, self.download.failure.take().map_or(e, Failure::Other)))
    }
}

impl Read for Input<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.download.read(buffer).inspect(|len| self.observer.advance(*len))
    }
}

/// Writes an etcd snapshot to `path` without its checksum, verifies it, and opens it.
fn save_snapshot(payload: &mut dyn BufRead, path: &Path) -> Result<Db, Failure> {
    let mut file = client::snapshot::create(path).map_err(Error::at(path))?;
    let (mut hash, mut tail) = (Sha256::new(), Vec::new());
    while (&mut *payload).take(1 << 20).read_to_end(&mut tail)? > 0 {
        let len = tail.len().saturating_sub(Sha256::output_size());
        hash.update(&tail[..len]);
        file.write_all(&tail[..len]).map_err(Error::at(path))?;
        tail.drain(..len);
    }
    if hash.finalize()[..] != tail[..] {
        return Err(Failure::Object("it is corrupt: the SHA-256 checksum does not match".into()));
    }
    open_db(path, false).map_err(|e| Failure::Object(format!("it is not a valid database ({e})")))
}

/// A database that is being brought forward to the target.
struct Replay {
    db: Db,
    target: Target,
    /// The state after `pending`, and its time.
    point: Point,
    time_ms: u64,
    /// Whether a delta beyond the target has been seen.
    is_done: bool,
    pending: Vec<Write>,
    pending_bytes: usize,
}

impl Replay {
    fn apply(&mut self, object: &Object, payload: &mut dyn BufRead) -> Result<(), Failure> {
        let mut reader = ChangeReader::new(payload);
        let (mut is_linked, mut last) = (self.is_done, None);
        while let Some(delta) = reader.next_delta()? {
            let point = *last.insert(delta.point());
            if !is_linked {
                is_linked = point.matches(&self.point);
                continue;
            }
            self.is_done |= !self.target.includes(point, delta.time_ms);
            if self.is_done {
                continue;
            }
            while let Some(write) = reader.next_write()? {
                let value_bytes = write.value.as_ref().map_or(0, |value| value.len());
                self.pending_bytes += write.key.len() + value_bytes + WRITE_OVERHEAD_BYTES;
                self.pending.push(write);
                if self.pending_bytes > COMMIT_BYTES {
                    self.commit()?;
                }
            }
            (self.point, self.time_ms) = (point, delta.time_ms);
        }
        match (last == Some(object.end), is_linked) {
            (false, _) => Err(Failure::Object("it is truncated".into())),
            (_, false) => {
                Err(Failure::Object("it continues the history of another cluster".into()))
            }
            (true, true) => Ok(()),
        }
    }

    fn commit(&mut self) -> Result<(), Error> {
        self.pending_bytes = 0;
        let committed = self.db.begin().and_then(|mut tx| {
            self.pending.drain(..).try_for_each(|write| write.apply(&mut tx))?;
            tx.commit()
        });
        committed.map_err(Error::at(self.db.path()))
    }
}
