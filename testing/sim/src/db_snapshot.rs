//! Opens and verifies the database snapshots that clients download.

use crate::model::Model;
use crate::verify;
use api::Revision;
use disk::{OpenOptions, SimDisk, SimOptions};
use std::path::Path;
use std::sync::Arc;
use store::{Applied, Store};

/// Opens a database snapshot with the production store and returns its state.
///
/// # Errors
/// Fails if the store cannot open the snapshot.
pub fn open(bytes: &[u8], options: store::Options) -> Result<Arc<Applied>, String> {
    let disk = SimDisk::new(SimOptions { seed: 0, capacity: u64::MAX });
    let path = Path::new("/db");
    let wrap = |e: &dyn std::fmt::Display| format!("failed to open the database snapshot: {e}");

    let file = disk.shared().open(path, OpenOptions::create()).map_err(|e| wrap(&e))?;
    file.write_at(bytes, 0).map_err(|e| wrap(&e))?;
    drop(file);

    let mut store = Store::open(disk.shared(), path, options).map_err(|e| wrap(&e))?;
    let (applied, _) = store.publish();
    Ok(applied)
}

/// Checks that a database snapshot's state and HashKV match the model.
///
/// # Errors
/// Describes the first difference.
pub fn check(applied: &Applied, model: &Model) -> Result<(), String> {
    verify::compare(model, applied)
        .map_err(|e| format!("database snapshot differs from the model: {e}"))?;

    if model.is_empty() {
        return Ok(());
    }

    let hash = applied
        .hash_kv(Revision(0), &|_| ())
        .map_err(|e| format!("failed to hash the database snapshot: {e}"))?
        .hash;
    let expected = model.hash_kv(model.revision);
    if hash != expected {
        return Err(format!("database snapshot has HashKV {hash:08x}, expected {expected:08x}"));
    }

    Ok(())
}
