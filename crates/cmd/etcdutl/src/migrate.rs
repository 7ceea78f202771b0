//! The `migrate` command, which converts a stopped member's data directory to another minor version
//! of etcd.
//!
//! Versions 3.5, 3.6 and 3.7 differ only in the field `meta/storageVersion`, which 3.5 lacks.
//! Migration proceeds one minor version at a time. A downgrade requires that the older version can
//! read every entry in the WAL.

use crate::{file, log};
use api::raft::{Entry, EntryKind};
use api::version::Version;
use bolt::{Db, Fill, View};
use cli::{Call, Exit, Flag, Kind};
use disk::RealDisk;
use gocompat::log_string;
use std::path::Path;
use wal::Wal;

/// Flags of `migrate`.
pub static FLAGS: &[Flag] = &[
    Flag::new("data-dir", Kind::Text, "", "Path to the etcd data dir").required(),
    Flag::new(
        "target-version",
        Kind::Text,
        "",
        "Target etcd version to migrate contents of data dir. Minimal value 3.5. Format \"X.Y\" \
         for example 3.6.",
    )
    .required(),
    Flag::switch(
        "force",
        "Ignore migration failure and forcefully override storage version. Not recommended.",
    ),
];

const META: &[u8] = b"meta";
const STORAGE_VERSION: &[u8] = b"storageVersion";
const TERM: &[u8] = b"term";
/// The oldest supported target version.
const OLDEST: Version = minor(3, 5);
/// Versions that store `storageVersion`. Each can be migrated to and from its predecessor.
const STEPS: &[Version] = &[minor(3, 6), minor(3, 7)];

const fn minor(major: u64, minor: u64) -> Version {
    Version { major, minor, patch: 0 }
}

/// Runs `migrate --data-dir DIR --target-version X.Y`.
pub fn run(call: &mut Call) -> Result<(), Exit> {
    file::refuse_second_directory(call)?;

    let target = parse_target(call.parsed.text("target-version")).map_err(Exit::arguments)?;
    let dir = Path::new(call.parsed.text("data-dir"));
    let path = dir.join("member/snap/db");
    file::must_exist(&path)?;
    let db = file::open(&path, false, file::lock_timeout(call))?;

    let current = detect_storage_version(&db.view())?;
    if current == target {
        let version = ("storage-version", log_string(&major_minor(current)));
        log::info("etcdutl/migrate_command.go:138", "storage version up-to-date", &[version]);
        return Ok(());
    }

    let needed = min_version_for_wal(&dir.join("member/wal")).map_err(|reason| {
        log::error(
            "etcdutl/migrate_command.go:143",
            "Failed to finalize config",
            &[("error", log_string(&reason))],
        );
        Exit::error(reason)
    })?;

    let plan = steps(current, target).and_then(|steps| {
        check_wal_compatible(current, target, needed)?;
        Ok(steps)
    });
    let outcome = match plan {
        Ok(steps) => apply_steps(&db, &steps),
        Err(reason) if call.parsed.is_true("force") => force(&db, target, &reason),
        Err(reason) => Err(Exit::error(reason)),
    };
    drop(db);
    outcome?;

    crate::verify::directory(dir, None)
}

/// Parses `--target-version`, with the error messages of Go etcd and go-semver.
fn parse_target(text: &str) -> Result<Version, String> {
    if text.matches('.').count() != 1 {
        return Err(format!(
            "wrong target version format, expected \"X.Y\", got {}",
            gocompat::quote(text)
        ));
    }

    let failed = |reason: String| format!("failed to parse target version: {reason}");
    // Reject `+` and `-` with go-semver's error. Go etcd appends `.0` to the version, but go-semver
    // drops everything from the first `+` or `-` and then finds too few components.
    let core = text.split(['+', '-']).next().unwrap_or_default();
    if core != text {
        return Err(failed(format!("{core} is not in dotted-tri format")));
    }

    let number = |digits: &str| gocompat::parse_int(digits, 10).map_err(|e| failed(e.to_string()));
    let (major_digits, minor_digits) = text.split_once('.').unwrap_or((text, ""));
    // The major and minor numbers cannot be negative, because a version containing `-` was rejected
    // above.
    let version = minor(number(major_digits)?.unsigned_abs(), number(minor_digits)?.unsigned_abs());

    if version < OLDEST {
        return Err(format!(
            "target version {} not supported. Minimal \"3.5\"",
            gocompat::quote(major_minor(version))
        ));
    }
    Ok(version)
}

/// Formats a version as `major.minor`.
fn major_minor(version: Version) -> String {
    format!("{}.{}", version.major, version.minor)
}

/// Returns the `storageVersion` in the database's `meta` bucket. A database that lacks it but has a
/// nonzero `term` key is from etcd 3.5.
fn detect_storage_version(view: &View) -> Result<Version, Exit> {
    let stored = |name: &[u8]| {
        view.get(META, name).map_err(file::db_error_at(view.path())).map(Option::unwrap_or_default)
    };

    let version = std::str::from_utf8(&stored(STORAGE_VERSION)?).ok().and_then(Version::parse);
    if let Some(version) = version {
        return Ok(version);
    }

    if stored(TERM)?.iter().any(|byte| *byte != 0) {
        return Ok(OLDEST);
    }

    log::error(
        "etcdutl/migrate_command.go:134",
        "failed to detect storage version. Please make sure you are using data dir from etcd v3.5 \
         and older",
        &[],
    );
    Err(Exit::error("missing term information"))
}

/// Returns the oldest version that can read the WAL entries after the last raft snapshot, or `None`
/// if any version can.
fn min_version_for_wal(dir: &Path) -> Result<Option<Version>, String> {
    let disk = RealDisk::shared();
    let snapshots = wal::valid_snapshots(&disk, dir)
        .map_err(|e| format!("failed to get the lastest snapshot: {e}"))?;
    let newest = snapshots.last().cloned().unwrap_or_default();
    let log =
        Wal::read_only(&disk, dir, &newest).map_err(|e| format!("failed to read wal: {e}"))?;

    let needed: Result<Vec<_>, String> = log.entries.iter().map(min_version_for_entry).collect();
    Ok(needed?.into_iter().flatten().max())
}

/// Returns the oldest version that can read `entry`, or `None` if any version can. The only request
/// newer than 3.5 is `DowngradeVersionTestRequest`, which carries its own version.
///
/// # Errors
/// Fails if the entry or its version cannot be decoded.
pub fn min_version_for_entry(entry: &Entry) -> Result<Option<Version>, String> {
    if entry.kind != EntryKind::Normal {
        return Ok(None);
    }

    let failed = |reason: &dyn std::fmt::Display| {
        format!("failed to read wal: entry {}: {reason}", entry.index)
    };
    let request = api::wire::decode_entry(&entry.data).map_err(|e| failed(&e))?;

    let Some(mark) = request.downgrade_version_test else { return Ok(None) };
    let version = Version::parse(&mark.ver)
        .ok_or_else(|| failed(&format!("invalid version {:?}", mark.ver)))?;
    Ok(Some(version.max(minor(3, 6))))
}

/// Returns the sequence of versions to migrate through, ending with `target`.
fn steps(current: Version, target: Version) -> Result<Vec<Version>, String> {
    let failed = |reason: &str| format!("cannot create migration plan: {reason}");
    if current.major != target.major {
        let versions = [("storage-version", current), ("target-storage-version", target)]
            .map(|(name, version)| (name, quoted(version)));
        log::error(
            "schema/migration.go:33",
            "Changing major storage version is not supported",
            &versions,
        );
        return Err(failed("changing major storage version is not supported"));
    }

    let mut version = minor(current.major, current.minor);
    let mut steps = Vec::new();
    while version != target {
        let is_upgrade = version < target;
        // `STEPS` identifies a migration between two adjacent minor versions by the newer one, for
        // upgrades and downgrades alike.
        let newer = if is_upgrade { minor(version.major, version.minor + 1) } else { version };
        if !STEPS.contains(&newer) {
            return Err(failed(&format!("version \"{newer}\" is not supported")));
        }

        version = if is_upgrade { newer } else { minor(version.major, version.minor - 1) };
        steps.push(version);
    }
    Ok(steps)
}

fn check_wal_compatible(
    current: Version,
    target: Version,
    needed: Option<Version>,
) -> Result<(), String> {
    let is_downgrade = target < current;
    if is_downgrade
        && let Some(needed) = needed
        && target < needed
    {
        return Err(format!(
            "cannot downgrade storage, WAL contains newer entries, as the target version \
             ({target}) is lower than the version ({needed}) detected from WAL logs"
        ));
    }
    Ok(())
}

fn quoted(version: Version) -> String {
    log_string(&version.to_string())
}

fn apply_steps(db: &Db, steps: &[Version]) -> Result<(), Exit> {
    if let Some(last) = steps.last() {
        set_storage_version(db, *last)?;
    }

    for step in steps {
        let version = ("new-storage-version", quoted(*step));
        log::info("schema/migration.go:65", "updated storage version", &[version]);
    }
    Ok(())
}

fn force(db: &Db, target: Version, reason: &str) -> Result<(), Exit> {
    let error = ("error", log_string(reason));
    log::info(
        "etcdutl/migrate_command.go:152",
        "normal migrate failed, trying with force",
        &[error],
    );

    set_storage_version(db, target)?;
    if target > OLDEST {
        let version = ("storage-version", log_string(&major_minor(target)));
        log::warn("etcdutl/migrate_command.go:168", "forcefully set storage version", &[version]);
    } else {
        log::warn("etcdutl/migrate_command.go:165", "forcefully cleared storage version", &[]);
    }
    Ok(())
}

/// Durably sets `storageVersion`, or deletes it for 3.5.
fn set_storage_version(db: &Db, version: Version) -> Result<(), Exit> {
    let mut tx = db.begin().map_err(file::db_error_at(db.path()))?;
    if version > OLDEST {
        let text = version.to_string();
        tx.put(META, STORAGE_VERSION.into(), text.into(), Fill::Half)
            .map_err(file::db_error_at(db.path()))?;
    } else {
        tx.delete(META, STORAGE_VERSION).map_err(file::db_error_at(db.path()))?;
    }

    tx.commit().map_err(file::db_error_at(db.path()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::pb::etcdserverpb::{DowngradeVersionTestRequest, InternalRaftRequest};
    use prost::Message as _;

    #[test]
    fn target_version_parsing_matches_go() {
        assert_eq!(parse_target("3.6"), Ok(minor(3, 6)));

        for (text, reason) in [
            ("3", "wrong target version format, expected \"X.Y\", got \"3\""),
            ("3.6.0", "wrong target version format, expected \"X.Y\", got \"3.6.0\""),
            (
                "3.x",
                "failed to parse target version: strconv.ParseInt: parsing \"x\": invalid syntax",
            ),
            (
                ".6",
                "failed to parse target version: strconv.ParseInt: parsing \"\": invalid syntax",
            ),
            ("3.6-rc", "failed to parse target version: 3.6 is not in dotted-tri format"),
            ("3.6+a-b", "failed to parse target version: 3.6 is not in dotted-tri format"),
            ("-3.6", "failed to parse target version:  is not in dotted-tri format"),
            ("3.4", "target version \"3.4\" not supported. Minimal \"3.5\""),
        ] {
            assert_eq!(parse_target(text).as_ref().map_err(String::as_str), Err(reason), "{text}");
        }
    }

    #[test]
    fn migration_steps_one_minor_at_a_time() {
        assert_eq!(steps(minor(3, 5), minor(3, 7)), Ok(vec![minor(3, 6), minor(3, 7)]));
        assert_eq!(steps(minor(3, 7), minor(3, 5)), Ok(vec![minor(3, 6), minor(3, 5)]));

        for (current, target, unsupported) in [
            (minor(3, 7), minor(3, 8), "3.8.0"),
            (minor(3, 9), minor(3, 6), "3.9.0"),
            (minor(3, 4), minor(3, 5), "3.5.0"),
        ] {
            let text =
                format!("cannot create migration plan: version \"{unsupported}\" is not supported");
            assert_eq!(steps(current, target), Err(text));
        }
    }

    #[test]
    fn newer_wal_entries_block_downgrade() {
        let marked = |ver: &str| {
            let mark = DowngradeVersionTestRequest { ver: ver.into() };
            let request =
                InternalRaftRequest { downgrade_version_test: Some(mark), ..Default::default() };
            min_version_for_entry(&Entry {
                data: request.encode_to_vec().into(),
                ..Entry::default()
            })
        };

        assert_eq!(min_version_for_entry(&Entry::default()), Ok(None));
        assert_eq!(marked("3.0.0"), Ok(Some(minor(3, 6))));
        assert_eq!(marked("3.7.0"), Ok(Some(minor(3, 7))));
        assert!(marked("x").is_err());

        assert_eq!(check_wal_compatible(minor(3, 7), minor(3, 6), Some(minor(3, 6))), Ok(()));
        assert_eq!(
            check_wal_compatible(minor(3, 5), minor(3, 6), Some(minor(3, 7))),
            Ok(()),
            "upgrades are always allowed"
        );
        assert!(check_wal_compatible(minor(3, 7), minor(3, 6), Some(minor(3, 7))).is_err());
    }
}
