//! Size-based log rotation (`--enable-log-rotation`), with the settings and file names of Go's
//! lumberjack: `etcd.log` becomes `etcd-2006-01-02T15-04-05.000.log`. A background thread
//! compresses and deletes old files, so logging never waits for that.

use crate::config::json_kind;
use flate2::Compression;
use flate2::write::GzEncoder;
use gocompat::format_os_error;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp, ZonedDateTime, civil};
use serde_json::{Map, Value};
use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, channel};

const MEGABYTE: u64 = 1 << 20;
/// Maximum log file size in MiB when `maxsize` is unset.
const DEFAULT_MEGABYTES: u64 = 100;
const BACKUP_TIME_FORMAT: &str = "%Y-%m-%dT%H-%M-%S%.3f";
const COMPRESSED: &str = ".gz";

/// Log rotation settings, parsed from `--log-rotation-config-json`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rotation {
    /// Maximum size of a log file in bytes.
    pub max_bytes: u64,
    /// Number of days to retain rotated files. 0 means no limit.
    pub max_days: u64,
    /// Maximum number of rotated files to retain. 0 means no limit.
    pub max_backups: usize,
    /// Whether timestamps in file names use local time instead of UTC.
    pub local_time: bool,
    /// Whether rotated files are compressed with gzip.
    pub compress: bool,
}

impl Rotation {
    /// Parses the JSON settings. Keys are case-insensitive, and unknown keys are ignored.
    ///
    /// # Errors
    /// Fails on malformed JSON or a value of the wrong type. The message matches Go etcd's, except
    /// for the details of syntax errors.
    pub fn parse(text: &str) -> Result<Rotation, String> {
        let json: Value = serde_json::from_str(text)
            .map_err(|e| format!("improperly formatted log rotation config: {e}"))?;
        let settings = match json {
            Value::Object(settings) => settings,
            Value::Null => Map::new(),
            other => {
                let kind = json_kind(&other);
                return Err(format!(
                    "invalid log rotation config: json: cannot unmarshal {kind} into Go value of \
                     type embed.logRotationConfig"
                ));
            }
        };

        let number = |key| number(&settings, key);
        let flag = |key| flag(&settings, key);
        let megabytes = match number("maxsize")? {
            0 => DEFAULT_MEGABYTES,
            given => given,
        };

        Ok(Rotation {
            max_bytes: megabytes.saturating_mul(MEGABYTE),
            max_days: number("maxage")?,
            max_backups: usize::try_from(number("maxbackups")?).unwrap_or(usize::MAX),
            local_time: flag("localtime")?,
            compress: flag("compress")?,
        })
    }
}

fn value<'a>(settings: &'a Map<String, Value>, key: &str) -> Option<&'a Value> {
    settings
        .iter()
        .rfind(|(name, value)| name.eq_ignore_ascii_case(key) && !value.is_null())
        .map(|(_, value)| value)
}

fn mismatch(key: &str, found: &str, expected: &str) -> String {
    format!(
        "invalid log rotation config: json: cannot unmarshal {found} into Go struct field \
         logRotationConfig.Logger.{key} of type {expected}"
    )
}

/// Reads an integer setting. Returns 0 if it is missing or negative.
fn number(settings: &Map<String, Value>, key: &str) -> Result<u64, String> {
    let Some(value) = value(settings, key) else { return Ok(0) };

    let found = || match value {
        Value::Number(n) => format!("number {n}"),
        other => json_kind(other),
    };
    let number = value.as_i64().ok_or_else(|| mismatch(key, &found(), "int"))?;
    Ok(u64::try_from(number).unwrap_or(0))
}

fn flag(settings: &Map<String, Value>, key: &str) -> Result<bool, String> {
    let Some(value) = value(settings, key) else { return Ok(false) };
    let enabled = value.as_bool();
    enabled.ok_or_else(|| mismatch(key, &json_kind(value), "bool"))
}

/// A log file that is rotated when it reaches its size limit.
#[derive(Debug)]
pub struct RotatingFile {
    path: PathBuf,
    rotation: Rotation,
    file: File,
    bytes: u64,
    cleanup: Sender<()>,
}

impl RotatingFile {
    /// Opens or creates the log file and starts the cleanup thread.
    ///
    /// # Errors
    /// Fails if the file cannot be opened or the thread cannot be spawned.
    pub fn open(path: &Path, rotation: Rotation) -> io::Result<RotatingFile> {
        let file = open_for_append(path, 0o600)?;
        let bytes = file.metadata()?.len();

        let (cleanup, requests) = channel();
        let cleaner = BackupCleaner { path: path.to_owned(), rotation: rotation.clone() };
        std::thread::Builder::new()
            .name("log-rotation".into())
            .spawn(move || cleaner.run(&requests))?;

        let rotating = RotatingFile { path: path.to_owned(), rotation, file, bytes, cleanup };
        // Clean up rotated files left by an earlier process.
        rotating.request_cleanup();
        Ok(rotating)
    }

    fn request_cleanup(&self) {
        // Ignore the result, because the cleanup thread keeps receiving until this sender is
        // dropped.
        let _ = self.cleanup.send(());
    }

    /// Returns the open file. Writing to it directly bypasses rotation.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Opens the path again, because another program has moved or deleted the file.
    ///
    /// # Errors
    /// Fails if the file cannot be opened.
    pub fn reopen(&mut self) -> io::Result<()> {
        self.file = open_for_append(&self.path, 0o600)?;
        self.bytes = self.file.metadata()?.len();
        Ok(())
    }

    /// Renames the file, starts a new one, and has the oldest ones deleted.
    ///
    /// # Errors
    /// Fails if the file cannot be renamed or created.
    pub fn rotate(&mut self) -> io::Result<()> {
        let mode = self.file.metadata()?.mode() & 0o777;
        let backup = backup_name(&self.path, &self.rotation, &ZonedDateTime::now());

        match fs::rename(&self.path, backup) {
            // The file or its directory was deleted. Create them again, as lumberjack does.
            Err(e) if e.kind() == io::ErrorKind::NotFound => create_parent(&self.path)?,
            result => result?,
        }

        self.file = open_for_append(&self.path, mode)?;
        self.bytes = 0;
        self.request_cleanup();
        Ok(())
    }
}

impl Write for RotatingFile {
    /// Writes a line, rotating first if it would exceed the size limit, so that no line is split
    /// across files. If rotation fails, the line is not written.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if self.bytes > 0 && self.bytes + line.len() as u64 > self.rotation.max_bytes {
            self.rotate()?;
        }

        self.file.write_all(line)?;
        self.bytes += line.len() as u64;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// The log with rotation. As with lumberjack, a file that cannot be opened prevents no start.
pub struct RotatedLog {
    path: PathBuf,
    rotation: Rotation,
    file: Option<RotatingFile>,
}

impl RotatedLog {
    pub fn new(path: PathBuf, rotation: Rotation) -> RotatedLog {
        let mut log = RotatedLog { path, rotation, file: None };
        if let Err(e) = log.open() {
            let reason = format!("open {}: {}", log.path.display(), format_os_error(&e));
            super::write_stderr(&format!("etcd: {reason}; logging to standard error\n"));
        }
        log
    }

    /// Creates the directory, and first rotates a file that this user may not write.
    fn open(&mut self) -> io::Result<()> {
        create_parent(&self.path)?;
        if self.path.is_file() && open_for_append(&self.path, 0o600).is_err() {
            fs::rename(&self.path, backup_name(&self.path, &self.rotation, &ZonedDateTime::now()))?;
        }

        self.file = Some(RotatingFile::open(&self.path, self.rotation.clone())?);
        Ok(())
    }
}

impl Write for RotatedLog {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if self.file.is_none() {
            let _ = self.open();
        }
        match &mut self.file {
            Some(file) => file.write(line),
            None => cli::Blocking(io::stderr()).write(line),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn create_parent(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o755).create(disk::parent_dir(path))
}

fn open_for_append(path: &Path, mode: u32) -> io::Result<File> {
    let file = OpenOptions::new().create(true).append(true).mode(mode).open(path)?;
    platform::inherit_owner(path);
    Ok(file)
}

/// Returns the parts of a rotated file's name before and after the timestamp.
fn affixes(path: &Path) -> (String, String) {
    let stem = path.file_stem().unwrap_or_default().to_string_lossy();
    let extension =
        path.extension().map(|e| format!(".{}", e.to_string_lossy())).unwrap_or_default();
    (format!("{stem}-"), extension)
}

/// Returns an unused name for a rotated file. The timestamp is advanced if two rotations happen
/// within a millisecond.
fn backup_name(path: &Path, rotation: &Rotation, now: &ZonedDateTime) -> PathBuf {
    let (prefix, suffix) = affixes(path);
    let zone = if rotation.local_time { now.time_zone().clone() } else { TimeZone::UTC };
    let candidate = |offset_ms: i64| {
        let timestamp = now.timestamp() + SignedDuration::from_millis(offset_ms);
        let time =
            timestamp.to_zoned_datetime(zone.clone()).strftime(BACKUP_TIME_FORMAT).to_string();
        path.with_file_name(format!("{prefix}{time}{suffix}"))
    };

    let is_taken = |name: &Path| {
        let compressed = PathBuf::from(format!("{}{COMPRESSED}", name.display()));
        name.exists() || compressed.exists()
    };

    (0..).map(candidate).find(|name| !is_taken(name)).expect("an unused backup name always exists")
}

/// A rotated log file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Backup {
    rotated_at: civil::DateTime,
    path: PathBuf,
    compressed: bool,
}

/// Deletes and compresses rotated log files according to the retention settings.
struct BackupCleaner {
    path: PathBuf,
    rotation: Rotation,
}

impl BackupCleaner {
    fn run(&self, requests: &Receiver<()>) {
        while requests.recv().is_ok() {
            // One cleanup pass covers all queued requests.
            while requests.try_recv().is_ok() {}

            if let Err(e) = self.clean(Timestamp::now()) {
                // Report to stderr, because logging this error could trigger another rotation.
                // Ignore write errors, because a closed stderr must not stop the member.
                let _ = writeln!(
                    io::stderr(),
                    "etcd: failed to clean up rotated log files of {}: {}",
                    self.path.display(),
                    format_os_error(&e)
                );
            }
        }
    }

    fn backups(&self) -> io::Result<Vec<Backup>> {
        let (prefix, suffix) = affixes(&self.path);
        let dir = disk::parent_dir(&self.path);

        let mut backups = Vec::new();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let (bare, compressed) = match name.strip_suffix(COMPRESSED) {
                Some(bare) => (bare.to_owned(), true),
                None => (name, false),
            };

            let time = bare.strip_prefix(&prefix).and_then(|rest| rest.strip_suffix(&suffix));
            if let Some(time) = time
                && let Ok(rotated_at) = civil::DateTime::strptime(BACKUP_TIME_FORMAT, time)
            {
                backups.push(Backup { rotated_at, path: entry.path(), compressed });
            }
        }

        // Sort newest first.
        backups.sort_by(|a, b| b.cmp(a));
        Ok(backups)
    }

    fn clean(&self, now: Timestamp) -> io::Result<()> {
        let mut kept = Vec::new();
        // Count timestamps instead of files, because a backup can exist both plain and compressed.
        let mut times = BTreeSet::new();
        for backup in self.backups()? {
            times.insert(backup.rotated_at);
            let exceeds_limit =
                self.rotation.max_backups > 0 && times.len() > self.rotation.max_backups;
            if exceeds_limit || self.is_old(&backup, now) {
                fs::remove_file(&backup.path)?;
            } else {
                kept.push(backup);
            }
        }

        if self.rotation.compress {
            for backup in kept.iter().filter(|backup| !backup.compressed) {
                compress(&backup.path)?;
            }
        }

        Ok(())
    }

    fn is_old(&self, backup: &Backup, now: Timestamp) -> bool {
        if self.rotation.max_days == 0 {
            return false;
        }

        let zone = if self.rotation.local_time { TimeZone::system() } else { TimeZone::UTC };
        let days = i64::try_from(self.rotation.max_days).unwrap_or(i64::MAX);
        let max_age = SignedDuration::from_hours(days.saturating_mul(24).min(1 << 40));

        let Ok(rotated_at) = backup.rotated_at.to_zoned_datetime(zone) else { return false };
        now.duration_since(rotated_at.timestamp()) > max_age
    }
}

/// Compresses a file and then deletes the original. After a crash the original remains, and the
/// next pass overwrites the partial copy.
fn compress(path: &Path) -> io::Result<()> {
    let to = PathBuf::from(format!("{}{COMPRESSED}", path.display()));
    let mut from = File::open(path)?;
    let mode = from.metadata()?.mode() & 0o777;

    let file = OpenOptions::new().create(true).truncate(true).write(true).mode(mode).open(&to)?;
    let mut encoder = GzEncoder::new(file, Compression::default());
    io::copy(&mut from, &mut encoder)?;
    encoder.finish()?.sync_all()?;

    fs::remove_file(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read as _;

    struct TempDir(PathBuf);

    impl TempDir {
        fn new(name: &str) -> TempDir {
            let path =
                std::env::temp_dir().join(format!("oxetcd-rotate-{name}-{}", std::process::id()));
            let _ = fs::remove_dir_all(&path);
            fs::create_dir_all(&path).unwrap();
            TempDir(path)
        }

        fn names(&self) -> Vec<String> {
            let entries = fs::read_dir(&self.0).unwrap();
            let mut names: Vec<String> =
                entries.map(|e| e.unwrap().file_name().into_string().unwrap()).collect();
            names.sort();
            names
        }
    }

    impl Drop for TempDir {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.0);
        }
    }

    fn rotation(text: &str) -> Rotation {
        Rotation::parse(text).unwrap()
    }

    #[test]
    fn settings_match_lumberjack() {
        let default = "{\"maxsize\": 100, \"maxage\": 0, \"maxbackups\": 0, \"localtime\": false, \
                       \"compress\": false}";
        let expected = Rotation {
            max_bytes: 100 << 20,
            max_days: 0,
            max_backups: 0,
            local_time: false,
            compress: false,
        };
        assert_eq!(rotation(default), expected);
        assert_eq!(rotation("{}"), expected);

        let given = rotation(
            "{\"MaxSize\": 1, \"maxage\": 2, \"maxbackups\": 3, \"localtime\": true, \
             \"compress\": true, \"x\": 1}",
        );
        let expected = Rotation {
            max_bytes: 1 << 20,
            max_days: 2,
            max_backups: 3,
            local_time: true,
            compress: true,
        };
        assert_eq!(given, expected);

        for (text, message) in [
            (
                "{\"maxsize\": \"x\"}",
                "invalid log rotation config: json: cannot unmarshal string into Go struct field \
                 logRotationConfig.Logger.maxsize of type int",
            ),
            (
                "{\"maxsize\": 1.5}",
                "invalid log rotation config: json: cannot unmarshal number 1.5 into Go struct \
                 field logRotationConfig.Logger.maxsize of type int",
            ),
            (
                "[]",
                "invalid log rotation config: json: cannot unmarshal array into Go value of type \
                 embed.logRotationConfig",
            ),
        ] {
            assert_eq!(Rotation::parse(text).unwrap_err(), message);
        }

        assert!(
            Rotation::parse("{")
                .unwrap_err()
                .starts_with("improperly formatted log rotation config: ")
        );
    }

    #[test]
    fn rotation_does_not_split_or_lose_lines() {
        let dir = TempDir::new("full");
        let path = dir.0.join("etcd.log");
        let mut log =
            RotatingFile::open(&path, Rotation { max_bytes: 25, ..rotation("{}") }).unwrap();

        for n in 0..10 {
            log.write_all(format!("line {n:04}\n").as_bytes()).unwrap();
        }

        let names = dir.names();
        assert_eq!(names.len(), 5, "{names:?}");
        let old = names.iter().filter(|name| *name != "etcd.log");
        let newest = "etcd.log".to_owned();
        let files = old.chain([&newest]).map(|name| fs::read_to_string(dir.0.join(name)).unwrap());
        let expected: String = (0..10).map(|n| format!("line {n:04}\n")).collect();
        assert_eq!(files.collect::<String>(), expected);
    }

    #[test]
    fn cleanup_retains_and_compresses_newest_backups() {
        let dir = TempDir::new("keep");
        let path = dir.0.join("etcd.log");
        for day in 1..=5 {
            fs::write(
                dir.0.join(format!("etcd-2026-01-0{day}T00-00-00.000.log")),
                format!("day {day}"),
            )
            .unwrap();
        }
        for other in ["etcd-notes.log", "other-2026-01-01T00-00-00.000.log", "etcd.log"] {
            fs::write(dir.0.join(other), "x").unwrap();
        }

        let cleaner = |rotation| BackupCleaner { path: path.clone(), rotation };
        let now: Timestamp = "2026-01-06T00:00:00Z".parse().unwrap();
        cleaner(rotation("{\"maxbackups\": 3, \"compress\": true}")).clean(now).unwrap();

        let old = |day: u8, end: &str| format!("etcd-2026-01-0{day}T00-00-00.000.log{end}");
        let others = [
            "etcd-notes.log".to_owned(),
            "etcd.log".into(),
            "other-2026-01-01T00-00-00.000.log".into(),
        ];
        let expect = |days: &[u8]| {
            let mut names: Vec<String> =
                days.iter().map(|day| old(*day, ".gz")).chain(others.clone()).collect();
            names.sort();
            assert_eq!(dir.names(), names);
        };
        expect(&[3, 4, 5]);

        let mut text = String::new();
        let file = File::open(dir.0.join(old(4, ".gz"))).unwrap();
        flate2::read::GzDecoder::new(file).read_to_string(&mut text).unwrap();
        assert_eq!(text, "day 4");

        cleaner(rotation("{\"maxage\": 2}")).clean(now).unwrap();
        expect(&[4, 5]);
    }

    #[test]
    fn rotation_recreates_a_deleted_file_or_directory() {
        let dir = TempDir::new("deleted");
        let path = dir.0.join("etcd.log");
        let mut log =
            RotatingFile::open(&path, Rotation { max_bytes: 8, ..rotation("{}") }).unwrap();
        log.write_all(b"first\n").unwrap();

        fs::remove_file(&path).unwrap();
        log.write_all(b"second\n").unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "second\n");

        fs::remove_dir_all(&dir.0).unwrap();
        log.write_all(b"third\n").unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "third\n");
    }
}
