//! Integration tests of the backend.

mod full_disk;
mod meta_pages;
mod model;
mod reference;
mod upkeep;

/// Returns the bytes of a database snapshot of `view`.
fn read_db_snapshot(view: &bolt::View) -> Result<Vec<u8>, bolt::Error> {
    let snapshot = view.db_snapshot();
    let mut bytes = vec![0; snapshot.len() as usize];
    snapshot.read_at(&mut bytes, 0)?;
    Ok(bytes)
}
