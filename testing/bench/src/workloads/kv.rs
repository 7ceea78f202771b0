//! Put, range and transaction workloads.
//!
//! Every response must have an OK status, and the expected number of results where that is known. A
//! put must return a higher revision than the worker's previous response. A read must not return a
//! lower one, unless it is serializable and may have been served by another member.

use crate::conn::Conn;
use crate::keys::{KeyEncoder, Random};
use crate::runner::Workload;
use crate::skim;
use crate::wire::{Failure, Rpc, frame};
use api::pb::etcdserverpb as pb;
use bytes::Bytes;

/// The set of keys that a workload uses, and how they are chosen.
#[derive(Clone, Copy, Debug)]
pub struct KeySpace {
    pub key_size: usize,
    pub size: u64,
    /// Whether request `i` uses key `i % size` instead of a random key.
    pub sequential: bool,
}

impl KeySpace {
    /// Returns an encoder for the keys of this key space.
    pub fn encoder(&self) -> KeyEncoder {
        KeyEncoder::new(self.key_size)
    }

    fn number(&self, sequence: u64, random: &mut Random) -> i64 {
        let number =
            if self.sequential { sequence % self.size.max(1) } else { random.below(self.size) };
        i64::try_from(number).unwrap_or(i64::MAX)
    }
}

/// Per-worker state of the key-value workloads.
#[derive(Debug)]
pub struct KeyWorker {
    random: Random,
    encoder: KeyEncoder,
    revision: i64,
}

impl KeyWorker {
    /// Creates a worker with its own randomly seeded generator.
    pub fn new(space: &KeySpace) -> KeyWorker {
        KeyWorker { random: Random::from_entropy(), encoder: space.encoder(), revision: 0 }
    }

    fn key(&mut self, space: &KeySpace, sequence: u64) -> Result<Bytes, Failure> {
        let number = space.number(sequence, &mut self.random);
        self.encode(number)
    }

    fn encode(&mut self, number: i64) -> Result<Bytes, Failure> {
        let key = self.encoder.key(number).ok_or_else(|| {
            Failure::InvalidResponse(format!("key {number} does not fit the key size"))
        })?;
        Ok(Bytes::copy_from_slice(key))
    }

    fn check_write_revision(&mut self, revision: Option<i64>) -> Result<(), Failure> {
        let revision = revision.ok_or_else(malformed)?;
        if revision <= self.revision {
            return Err(Failure::InvalidResponse(
                "revision did not increase after a write".to_owned(),
            ));
        }
        self.revision = revision;
        Ok(())
    }

    fn check_read_revision(&mut self, revision: i64, may_lag: bool) -> Result<(), Failure> {
        if revision == 0 || (revision < self.revision && !may_lag) {
            return Err(Failure::InvalidResponse(
                "read returned an older revision than an earlier response".to_owned(),
            ));
        }
        self.revision = self.revision.max(revision);
        Ok(())
    }
}

/// Returns the error for a response that cannot be decoded.
pub fn malformed() -> Failure {
    Failure::InvalidResponse("malformed message".to_owned())
}

/// Puts of one value to the keys of a key space.
#[derive(Clone, Debug)]
pub struct Put {
    pub space: KeySpace,
    pub value: Bytes,
}

impl Workload for Put {
    type Worker = KeyWorker;

    async fn prepare(&self, _conn: &mut Conn) -> Result<KeyWorker, Failure> {
        Ok(KeyWorker::new(&self.space))
    }

    async fn send_one(
        &self,
        worker: &mut KeyWorker,
        conn: &mut Conn,
        sequence: u64,
    ) -> (usize, Result<(), Failure>) {
        (0, self.put(worker, conn, sequence).await)
    }
}

impl Put {
    async fn put(
        &self,
        worker: &mut KeyWorker,
        conn: &mut Conn,
        sequence: u64,
    ) -> Result<(), Failure> {
        let key = worker.key(&self.space, sequence)?;
        let request =
            pb::PutRequest { key, value: self.value.clone(), ..pb::PutRequest::default() };
        let response = conn.unary(Rpc::Put, frame(&request)).await?;
        worker.check_write_revision(skim::revision(&response))
    }
}

/// Reads of single keys, all of which must exist.
#[derive(Clone, Debug)]
pub struct Range {
    pub space: KeySpace,
    pub serializable: bool,
}

impl Range {
    async fn range(
        &self,
        worker: &mut KeyWorker,
        conn: &mut Conn,
        sequence: u64,
    ) -> Result<(), Failure> {
        let key = worker.key(&self.space, sequence)?;
        let request =
            pb::RangeRequest { key, serializable: self.serializable, ..Default::default() };
        let response = conn.unary(Rpc::Range, frame(&request)).await?;

        let summary = skim::range(&response).ok_or_else(malformed)?;
        if summary.kvs != 1 {
            return Err(Failure::InvalidResponse(format!("got {} keys, expected 1", summary.kvs)));
        }

        let may_lag = self.serializable && !conn.has_single_channel();
        worker.check_read_revision(summary.revision, may_lag)
    }
}

impl Workload for Range {
    type Worker = KeyWorker;

    async fn prepare(&self, _conn: &mut Conn) -> Result<KeyWorker, Failure> {
        Ok(KeyWorker::new(&self.space))
    }

    async fn send_one(
        &self,
        worker: &mut KeyWorker,
        conn: &mut Conn,
        sequence: u64,
    ) -> (usize, Result<(), Failure>) {
        (0, self.range(worker, conn, sequence).await)
    }
}

/// Transactions with several puts.
#[derive(Clone, Debug)]
pub struct TxnPut {
    pub space: KeySpace,
    pub value: Bytes,
    pub ops: u64,
}

impl TxnPut {
    async fn txn(
        &self,
        worker: &mut KeyWorker,
        conn: &mut Conn,
        sequence: u64,
    ) -> Result<(), Failure> {
        let mut request = pb::TxnRequest::default();
        for op in 0..self.ops {
            let number = sequence.wrapping_mul(self.ops).wrapping_add(op) % self.space.size.max(1);
            let key = worker.encode(i64::try_from(number).unwrap_or(i64::MAX))?;
            request.success.push(put_op(key, self.value.clone()));
        }
        let response = conn.unary(Rpc::Txn, frame(&request)).await?;
        let summary = skim::txn(&response).ok_or_else(malformed)?;
        if !summary.succeeded || summary.responses != self.ops {
            return Err(Failure::InvalidResponse(format!(
                "got {} operation responses, expected {}",
                summary.responses, self.ops
            )));
        }
        worker.check_write_revision(Some(summary.revision))
    }
}

impl Workload for TxnPut {
    type Worker = KeyWorker;

    async fn prepare(&self, _conn: &mut Conn) -> Result<KeyWorker, Failure> {
        Ok(KeyWorker::new(&self.space))
    }

    async fn send_one(
        &self,
        worker: &mut KeyWorker,
        conn: &mut Conn,
        sequence: u64,
    ) -> (usize, Result<(), Failure>) {
        (0, self.txn(worker, conn, sequence).await)
    }
}

/// Builds a put operation for a transaction.
fn put_op(key: Bytes, value: Bytes) -> pb::RequestOp {
    let put = pb::PutRequest { key, value, ..pb::PutRequest::default() };
    pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
}

/// Builds a range operation for a transaction.
fn range_op(range: pb::RangeRequest) -> pb::RequestOp {
    pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(range)) }
}

/// Transactions that each contain one read or one put, with equal probability.
#[derive(Clone, Debug)]
pub struct TxnMixed {
    pub space: KeySpace,
    pub value: Bytes,
    /// The ranges to read. All of their keys must exist.
    pub window: Window,
}

fn read_txn(range: pb::RangeRequest) -> Bytes {
    frame(&pb::TxnRequest { success: vec![range_op(range)], ..pb::TxnRequest::default() })
}

/// All keys of a key space in sorted order, used to build ranges of adjacent keys.
///
/// Sorting is needed because keys are little-endian varints, so consecutive key numbers are not
/// adjacent.
#[derive(Clone, Debug)]
pub struct Window {
    /// The sorted keys, concatenated. Each is `key_size` bytes long.
    sorted: Bytes,
    key_size: usize,
    keys: usize,
    /// Number of keys per range.
    width: usize,
}

impl Window {
    /// Creates a window of `width` adjacent keys of `space`, or of all keys if there are fewer.
    pub fn new(space: &KeySpace, width: usize) -> Window {
        let mut encoder = KeyEncoder::new(space.key_size);
        let numbers = 0..i64::try_from(space.size).unwrap_or(i64::MAX);
        let mut keys: Vec<Vec<u8>> =
            numbers.filter_map(|number| encoder.key(number).map(<[u8]>::to_vec)).collect();
        keys.sort_unstable();
        Window {
            sorted: keys.concat().into(),
            key_size: space.key_size.max(1),
            keys: keys.len(),
            width: width.min(keys.len()),
        }
    }

    /// Returns the number of indexes in the sorted keys at which a range of `width` keys can start.
    fn positions(&self) -> u64 {
        (self.keys - self.width + 1) as u64
    }

    fn key(&self, index: usize) -> Bytes {
        self.sorted.slice(index * self.key_size..(index + 1) * self.key_size)
    }

    /// Returns a request for the `width` keys starting at `index`.
    fn range(&self, index: usize) -> pb::RangeRequest {
        let end = index + self.width;
        // If the window includes the last key, leave the range open-ended.
        let range_end = if end < self.keys { self.key(end) } else { Bytes::from_static(&[0]) };
        pb::RangeRequest { key: self.key(index), range_end, ..pb::RangeRequest::default() }
    }
}

impl TxnMixed {
    async fn read(&self, worker: &mut KeyWorker, conn: &mut Conn) -> Result<(), Failure> {
        let position = worker.random.below(self.window.positions());
        let framed = read_txn(self.window.range(position as usize));
        let response = conn.unary(Rpc::Txn, framed).await?;

        let summary = skim::txn(&response).ok_or_else(malformed)?;
        let range = summary.range.and_then(skim::range).ok_or_else(malformed)?;
        let count = range.count.unsigned_abs();
        if range.kvs != self.window.width as u64 || range.kvs != count {
            return Err(Failure::InvalidResponse(format!(
                "got {} keys from a range with count {count}",
                range.kvs
            )));
        }
        worker.check_read_revision(summary.revision, false)
    }

    async fn write(
        &self,
        worker: &mut KeyWorker,
        conn: &mut Conn,
        sequence: u64,
    ) -> Result<(), Failure> {
        let key = worker.key(&self.space, sequence)?;
        let request = pb::TxnRequest {
            success: vec![put_op(key, self.value.clone())],
            ..pb::TxnRequest::default()
        };
        let response = conn.unary(Rpc::Txn, frame(&request)).await?;
        worker.check_write_revision(skim::revision(&response))
    }
}

impl Workload for TxnMixed {
    type Worker = KeyWorker;

    async fn prepare(&self, _conn: &mut Conn) -> Result<KeyWorker, Failure> {
        Ok(KeyWorker::new(&self.space))
    }

    async fn send_one(
        &self,
        worker: &mut KeyWorker,
        conn: &mut Conn,
        sequence: u64,
    ) -> (usize, Result<(), Failure>) {
        if worker.random.below(2) == 0 {
            (0, self.read(worker, conn).await)
        } else {
            (0, self.write(worker, conn, sequence).await)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn space(size: u64) -> KeySpace {
        KeySpace { key_size: 4, size, sequential: true }
    }

    #[test]
    fn every_window_contains_width_keys() {
        let mut encoder = space(300).encoder();
        let all: BTreeSet<Bytes> =
            (0..300).filter_map(|number| encoder.key(number).map(Bytes::copy_from_slice)).collect();
        let window = Window::new(&space(300), 10);
        assert_eq!(window.positions(), 291);
        for index in 0..291 {
            let range = window.range(index);
            let open_end = range.range_end == [0][..];
            let inside = all
                .iter()
                .filter(|key| **key >= range.key && (open_end || **key < range.range_end));
            assert_eq!(inside.count(), 10, "at {index}");
        }
    }

    #[test]
    fn window_is_clamped_to_key_space() {
        let window = Window::new(&space(3), 10);
        assert_eq!((window.width, window.positions()), (3, 1));
        assert_eq!(window.range(0).range_end, [0][..]);
    }
}
