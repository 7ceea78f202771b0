//! Lists and tidies the directories of a `file://` store.
//!
//! `object_store` leaves out a file whose metadata it cannot read. A restore would then take an
//! earlier state for the latest one.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;

/// Time without a write after which a partial file counts as abandoned.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);

/// Returns the entries of `directory` whose names sort after `after`. A missing one has none.
///
/// # Errors
/// The directory or the metadata of an entry cannot be read.
pub fn entries(directory: &Path, after: &str) -> io::Result<Vec<(String, fs::Metadata)>> {
    let listing = match fs::read_dir(directory) {
        Err(e) if e.kind() == ErrorKind::NotFound && !directory.is_symlink() => {
            return Ok(Vec::new());
        }
        listing => listing?,
    };

    let mut entries = Vec::new();
    for entry in listing {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.as_str() <= after {
            continue;
        }

        let path = entry.path();
        match path.metadata() {
            Ok(metadata) => entries.push((name, metadata)),
            // An uploader has renamed or deleted the file. NFS can also deny a file that it lists.
            Err(e) if e.kind() == ErrorKind::NotFound && !has_entry(directory, &name)? => {}
            Err(e) => return Err(io::Error::new(e.kind(), format!("{}: {e}", path.display()))),
        }
    }
    Ok(entries)
}

fn has_entry(directory: &Path, name: &str) -> io::Result<bool> {
    for entry in fs::read_dir(directory).into_iter().flatten() {
        if entry?.file_name() == name {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Removes from the `directory` below `root` the partial files that a killed uploader has left.
/// Then removes the directory of a timeline if it is empty.
pub fn tidy(root: &Path, directory: &str) {
    let path = root.join(directory);
    for file in path.read_dir().into_iter().flatten().flatten() {
        let age = || file.metadata().ok()?.modified().ok()?.elapsed().ok();
        let is_partial = file.file_name().to_string_lossy().contains('#');
        if is_partial && age() > Some(ABANDONED_AFTER) {
            let _ = fs::remove_file(file.path());
        }
    }

    // The shared directories stay, because other uploads may be using them.
    if let Some((top, _)) = directory.split_once('/')
        && fs::remove_dir(path).is_ok()
        && top != archive::names::CHANGES
    {
        let _ = fs::remove_dir(root.join(top));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_without_metadata_fails_the_listing() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        fs::write(path.join("a"), "").unwrap();
        assert_eq!(entries(path, "").unwrap().len(), 1);
        assert!(entries(&path.join("missing"), "").unwrap().is_empty());

        for target in ["b", "unmounted"] {
            std::os::unix::fs::symlink(target, path.join("b")).unwrap();
            assert!(entries(path, "").unwrap_err().to_string().contains("/b: "));
            assert!(entries(&path.join("b"), "").is_err());
            fs::remove_file(path.join("b")).unwrap();
        }
    }

    #[test]
    fn only_abandoned_partial_files_and_empty_timelines_are_removed() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let recent = root.join("changes/t/file#1");
        let abandoned = root.join("changes/t/file#2");
        fs::create_dir_all(root.join("changes/t")).unwrap();
        fs::File::create(&recent).unwrap();
        let long_ago = std::time::SystemTime::now() - 2 * ABANDONED_AFTER;
        fs::File::create(&abandoned).unwrap().set_modified(long_ago).unwrap();

        tidy(root, "changes/t");
        assert!(recent.exists() && !abandoned.exists());

        fs::remove_file(recent).unwrap();
        tidy(root, "changes/t");
        assert!(!root.join("changes/t").exists() && root.join("changes").exists());
    }
}
