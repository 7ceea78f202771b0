//! Sums the keys of a database file by prefix, for `etcdctl du --snapshot`.

use crate::checksum::{self, Checksum};
use crate::file;
use crate::status::Newest;
use api::pb::etcdserverpb::ResponseHeader;
use api::pb::oxetcdpb::{SizeRequest, SizeResponse};
use bolt::Db;
use cli::Exit;
use cli::progress::Progress;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use store::{KeySize, SizeTally};

/// Returns what a member with the database at `path` would respond to `request`. The file is a
/// snapshot, or the backend of a stopped member.
///
/// # Errors
/// The file is missing, damaged, or in use by a member.
pub fn snapshot_sizes(path: &Path, request: &SizeRequest) -> Result<SizeResponse, Exit> {
    file::must_exist(path)?;
    let db = file::open(path, true, Duration::ZERO)?;
    if let Checksum::Mismatch(_) | Checksum::BadLength = checksum::verify_path(path)? {
        let path = path.display();
        return Err(Exit::error(format!("{path} is damaged or not a snapshot; use another one")));
    }

    let mut tally = SizeTally::new(request);
    for (key, size) in key_sizes(&db, &request.prefix)? {
        tally.add(&key, size);
    }

    let revision = store::offline::revision(&db.view()).map_err(file::db_error_at(path))?;
    let header = ResponseHeader { revision: revision.0, ..ResponseHeader::default() };
    Ok(SizeResponse { header: Some(header), ..tally.finish() })
}

/// Checks all pages of `db`, and returns the size of each key with `prefix`.
fn key_sizes(db: &Db, prefix: &[u8]) -> Result<BTreeMap<Box<[u8]>, KeySize>, Exit> {
    let progress = Progress::bytes("reading the database", db.size());
    let mut records = Newest::default();
    let mut sizes = BTreeMap::<Box<[u8]>, KeySize>::new();

    let checked = db.check_with(&mut |bucket, key, value| {
        let bytes = value.len();
        progress.advance(key.len() + bytes);

        // A restore that raises the revision writes a record without a key.
        let Some(record) = records.visit(bucket, key, value) else { return };
        if record.key.is_empty() || !record.key.starts_with(prefix) {
            return;
        }

        // Records are in the order of their revisions, so each turns the last one into history.
        let size = sizes.entry(record.key[..].into()).or_default();
        size.history_bytes += size.current_bytes.unwrap_or(0);
        size.current_bytes = (!record.tombstone).then_some(bytes as u64);
    });

    checked.map_err(file::db_error_at(db.path()))?;
    records.revision()?;
    Ok(sizes)
}
