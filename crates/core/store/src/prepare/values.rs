//! Does the work that depends on the size of a write's values before the write is applied.
//!
//! The thread that receives a request checksums its large values, and copies those that cannot
//! share the memory of their log entry. Apply then touches none of their bytes, and the backend
//! writer encodes them. An entry without [`PreparedValues`], as during WAL replay, has the same
//! effect, but apply does that work.

use crate::backend::shift_crc;
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use pb::request_op::Request as Op;
use std::collections::BTreeMap;

/// Size in bytes from which a value is prepared. Checksumming a smaller one costs less than passing
/// the result between threads.
const LARGE_VALUE_BYTES: usize = 1 << 10;

#[derive(Clone, Debug)]
struct PreparedValue {
    len: usize,
    crc: u32,
    /// A copy of the value, unless it may share the memory of its entry.
    copy: Option<Bytes>,
}

/// The large values of one request, in the order of its puts.
#[derive(Debug, Default)]
pub struct PreparedValues(Vec<PreparedValue>);

impl PreparedValues {
    /// Prepares the values of `request`, whose log entry has about `entry_bytes` of data.
    pub fn new(request: &pb::InternalRaftRequest, entry_bytes: usize) -> PreparedValues {
        let prepare = |value: &Bytes| {
            let needs_copy = !may_share(value, entry_bytes);
            let copy = needs_copy.then(|| Bytes::copy_from_slice(value));
            PreparedValue { len: value.len(), crc: crc32c::crc32c(value), copy }
        };
        PreparedValues(large_values(request).into_iter().map(prepare).collect())
    }

    /// Returns whether the request has no large value.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Returns whether the store may keep `value` as a slice of its entry. The slice keeps the whole
/// entry in memory, while memory limits count only the value.
fn may_share(value: &[u8], entry_bytes: usize) -> bool {
    value.len() >= entry_bytes - entry_bytes / 4
}

fn large_values(request: &pb::InternalRaftRequest) -> Vec<&Bytes> {
    fn add_put<'a>(put: &'a pb::PutRequest, values: &mut Vec<&'a Bytes>) {
        if put.value.len() >= LARGE_VALUE_BYTES {
            values.push(&put.value);
        }
    }

    fn add_txn<'a>(txn: &'a pb::TxnRequest, values: &mut Vec<&'a Bytes>) {
        for op in txn.success.iter().chain(&txn.failure) {
            match &op.request {
                Some(Op::RequestPut(put)) => add_put(put, values),
                Some(Op::RequestTxn(nested)) => add_txn(nested, values),
                _ => {}
            }
        }
    }

    let mut values = Vec::new();
    if let Some(put) = &request.put {
        add_put(put, &mut values);
    }
    if let Some(txn) = &request.txn {
        add_txn(txn, &mut values);
    }
    values
}

/// The values of the entry that is being applied.
#[derive(Debug, Default)]
pub struct EntryValues {
    entry_bytes: usize,
    /// The prepared values, by the address of their bytes in the decoded request.
    prepared: BTreeMap<usize, PreparedValue>,
}

impl EntryValues {
    /// Matches `prepared` with the puts of `request`, which must outlive all uses of the result.
    ///
    /// # Panics
    /// Panics if the sizes show that `prepared` belongs to another request.
    pub fn new(
        request: &pb::InternalRaftRequest,
        entry_bytes: usize,
        prepared: PreparedValues,
    ) -> EntryValues {
        let mut values = EntryValues { entry_bytes, prepared: BTreeMap::new() };
        if prepared.is_empty() {
            return values;
        }

        for (value, prepared) in large_values(request).into_iter().zip(prepared.0) {
            assert_eq!(value.len(), prepared.len, "the values were prepared for another request");
            values.prepared.insert(value.as_ptr().addr(), prepared);
        }
        values
    }

    /// Returns the bytes that the store keeps for the value of a put, and their CRC-32C if it is
    /// known.
    pub fn retain(&self, value: &Bytes) -> (Bytes, Option<u32>) {
        if let Some(PreparedValue { len, crc, copy }) = self.prepared.get(&value.as_ptr().addr())
            && *len == value.len()
        {
            return (copy.as_ref().unwrap_or(value).clone(), Some(*crc));
        }

        match may_share(value, self.entry_bytes) {
            true => (value.clone(), None),
            false => (Bytes::copy_from_slice(value), None),
        }
    }

    /// Returns the CRC-32C of the entry's `data`, without reading the prepared values in it.
    pub fn entry_crc(&self, data: &[u8]) -> u32 {
        let start = data.as_ptr().addr();
        let mut crc = 0;
        let mut done = 0;

        for (address, value) in self.prepared.range(start..start + data.len()) {
            let offset = address - start;
            crc = crc32c::crc32c_append(crc, &data[done..offset]);
            crc = shift_crc(crc, value.len as u32) ^ value.crc;
            done = offset + value.len;
        }

        crc32c::crc32c_append(crc, &data[done..])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the entry data, the decoded request and the values of a txn with puts of `sizes`.
    fn txn_entry(sizes: &[usize]) -> (Bytes, pb::InternalRaftRequest, EntryValues) {
        let put = |(n, size): (usize, &usize)| {
            let put = pb::PutRequest { value: vec![n as u8; *size].into(), ..Default::default() };
            pb::RequestOp { request: Some(Op::RequestPut(put)) }
        };
        let success = sizes.iter().enumerate().map(put).collect();
        let txn = Some(pb::TxnRequest { success, ..Default::default() });
        let sent = pb::InternalRaftRequest { txn, ..Default::default() };

        let data = Bytes::from(api::wire::encode_entry(sent.clone()));
        let decoded = api::wire::decode_entry(&data).unwrap();
        let values = EntryValues::new(&decoded, data.len(), PreparedValues::new(&sent, data.len()));
        (data, decoded, values)
    }

    #[test]
    fn entry_crc_equals_crc_of_data() {
        for sizes in [&[][..], &[5], &[2000], &[2000, 0, 7, 2000, 70_000]] {
            let (data, _decoded, values) = txn_entry(sizes);
            assert_eq!(values.entry_crc(&data), crc32c::crc32c(&data), "{sizes:?}");
        }
    }

    #[test]
    fn only_a_value_that_fills_its_entry_shares_its_memory() {
        let (_data, decoded, values) = txn_entry(&[2000, 70_000, 2000]);

        for value in large_values(&decoded) {
            let (kept, crc) = values.retain(value);
            assert_eq!(kept, value);
            assert_eq!(crc, Some(crc32c::crc32c(value)));
            assert_eq!(kept.as_ptr() == value.as_ptr(), value.len() == 70_000);
        }
    }
}
