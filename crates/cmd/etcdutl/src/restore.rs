//! The `snapshot restore` command, which turns a database snapshot into the data directory of a new
//! cluster's member.
//!
//! A restore that fails removes its files, so that it can be run again. A restore without a
//! revision bump prints a warning, because revisions may go backward.

use crate::checksum::{self, Checksum};
use crate::{file, log, status};
use api::Revision;
use cli::progress::Progress;
use cli::{Call, Exit, Flag, Kind, Parsed, eprint_line};
use disk::RealDisk;
use gocompat::{MemberUrl, log_string, urls_map};
use member::restore::Alarms;
use member::{InitialCluster, Layout};
use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Read as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Flags of `snapshot restore`.
pub const FLAGS: &[Flag] = &[
    Flag::new("data-dir", Kind::Text, "", "Path to the output data directory"),
    Flag::new(
        "wal-dir",
        Kind::Text,
        "",
        "Path to the WAL directory (use --data-dir if none given)",
    ),
    Flag::new(
        "initial-cluster",
        Kind::Text,
        "default=http://localhost:2380",
        "Initial cluster configuration for restore bootstrap",
    ),
    Flag::new(
        "initial-cluster-token",
        Kind::Text,
        "etcd-cluster",
        "Initial cluster token for the etcd cluster during restore bootstrap",
    ),
    Flag::new(
        "initial-advertise-peer-urls",
        Kind::Text,
        "http://localhost:2380",
        "List of this member's peer URLs to advertise to the rest of the cluster",
    ),
    Flag::new("name", Kind::Text, "default", "Human-readable name for this member"),
    Flag::switch(
        "skip-hash-check",
        "Ignore snapshot integrity hash value (required if copied from data directory)",
    ),
    Flag::new(
        "initial-memory-map-size",
        Kind::Uint,
        "10737418240",
        "Initial memory map size of the database in bytes. Has no effect in oxetcd, which does \
         not memory-map the database",
    ),
    Flag::new(
        "bump-revision",
        Kind::Uint,
        "0",
        "How much to increase the latest revision after restore",
    ),
    Flag::switch(
        "mark-compacted",
        "Mark the latest revision after restore as the point of scheduled compaction (required if \
         --bump-revision > 0, disallowed otherwise)",
    ),
];

/// The parameters of a restore: the new cluster, and the paths of the member's files.
pub struct RestorePlan {
    source: PathBuf,
    pub data_dir: PathBuf,
    wal_dir: PathBuf,
    cluster: InitialCluster,
    skip_hash_check: bool,
    bump: u64,
    map_bytes: u64,
}

/// Runs `snapshot restore FILE`.
pub fn run(call: &mut Call) -> Result<(), Exit> {
    if call.args().len() != 1 {
        return Err(Exit::arguments("snapshot restore requires exactly one argument"));
    }

    let plan = RestorePlan::new(call, Path::new(&call.arg(0)))?;
    plan.ensure_target_empty()?;

    plan.log("snapshot/v3_snapshot.go:306", "restoring snapshot");
    let (source, size) = open_source(&plan)?;
    plan.execute(|db_path| match copy(&plan, &source, size, db_path) {
        Ok(Checksum::Mismatch(error)) => Err(Exit::error(error)),
        Ok(_) => Ok(()),
        Err(e) => {
            let from = plan.source.display();
            let to = db_path.display();
            Err(Exit::error(format!("copy {from} to {to}: {}", gocompat::format_os_error(&e))))
        }
    })?;
    warn_of_ignored_wal(&plan.source);

    plan.log("snapshot/v3_snapshot.go:334", "restored snapshot");
    Ok(())
}

/// Warns if `source` is the database in a data directory, whose WAL may have later writes.
fn warn_of_ignored_wal(source: &Path) {
    let Ok(source) = source.canonicalize() else { return };
    let Some(member_dir) = source.ancestors().nth(2) else { return };

    let wal_dir = member_dir.join("wal");
    if wal::exists(&RealDisk::shared(), &wal_dir).unwrap_or(false) {
        eprint_line(format!(
            "WARNING: the WAL in {} may have acknowledged writes that this database lacks, and they \
             were not restored. To include them, run: etcdutl recover {}",
            wal_dir.display(),
            crate::shell_quoted(disk::parent_dir(member_dir).display())
        ));
    }
}

/// Warns that a cluster restored without `--bump-revision` may resume below revisions that clients
/// have already seen. The members notice only a watch that resumes soon, and ahead of them.
fn warn_of_old_revisions(newest: i64) {
    eprint_line(format!(
        "WARNING: the restored cluster resumes at revision {newest}. Clients that saw later \
         revisions (watches, caches, Kubernetes) can miss changes without an error.\nWARNING: to \
         force them to resync, restore all members with --bump-revision 1000000000 \
         --mark-compacted."
    ));
}

/// Builds a restore plan from the values of [`FLAGS`].
fn plan_from_flags(call: &Call, source: &Path) -> Result<RestorePlan, Exit> {
    let flags = &call.parsed;
    let bump = flags.uint("bump-revision");
    let mark_compacted = flags.is_true("mark-compacted");
    if (bump > 0) != mark_compacted {
        return Err(Exit::arguments("--mark-compacted and --bump-revision must be used together"));
    }

    let name = flags.text("name");
    let data_dir = match flags.text("data-dir") {
        "" => PathBuf::from(format!("{name}.etcd")),
        dir => PathBuf::from(dir),
    };
    let wal_dir = match flags.text("wal-dir") {
        "" => data_dir.join("member/wal"),
        dir => PathBuf::from(dir),
    };

    Ok(RestorePlan {
        source: source.to_path_buf(),
        data_dir,
        wal_dir,
        cluster: initial_cluster(flags).map_err(Exit::error)?,
        skip_hash_check: flags.is_true("skip-hash-check"),
        bump,
        map_bytes: flags.uint("initial-memory-map-size"),
    })
}

/// Verifies the bootstrap flags as the server does, and returns the cluster that they describe.
fn initial_cluster(flags: &Parsed) -> Result<InitialCluster, String> {
    let name = flags.text("name");
    let advertised = MemberUrl::parse_all(flags.text("initial-advertise-peer-urls").split(','))?;
    let members = urls_map::parse_urls_map(flags.text("initial-cluster"))?;
    urls_map::verify_bootstrap(name, &advertised, &members, &mut resolve)?;

    // Go's etcdutl writes the members to the WAL in the order of their IDs.
    let mut cluster = InitialCluster::new(name, &members, flags.text("initial-cluster-token"))?;
    cluster.members.sort_by_key(|member| member.id);
    Ok(cluster)
}

/// Resolves a URL's host, and logs the address as Go's etcdutl does.
fn resolve(url: &MemberUrl) -> Result<String, String> {
    let address = urls_map::lookup(url)?.to_string();

    let fields = [
        ("url", log_string(url.as_str())),
        ("host", log_string(url.authority())),
        ("resolved-addr", log_string(&address)),
    ];
    log::info("netutil/netutil.go:112", "resolved URL Host", &fields);
    Ok(address)
}

impl RestorePlan {
    /// Builds a plan to restore the database at `source`, from the values of [`FLAGS`].
    ///
    /// # Errors
    /// Fails if the flags are invalid, with Go etcd's message where it has one.
    pub fn new(call: &Call, source: &Path) -> Result<RestorePlan, Exit> {
        plan_from_flags(call, source)
    }

    /// Checks that the restore will not overwrite existing data.
    ///
    /// # Errors
    /// Fails if the data directory is not empty or the WAL directory exists.
    pub fn ensure_target_empty(&self) -> Result<(), Exit> {
        ensure_target_empty(self)
    }

    /// Creates the new member. `write_database` must write the old cluster's database to the given
    /// path. Warns if the revision is not bumped.
    ///
    /// # Errors
    /// Fails if the database is invalid or on an I/O error. The `member` directory is then removed,
    /// because a server would take a part of it for an empty member.
    pub fn execute(
        &self,
        write_database: impl FnOnce(&Path) -> Result<(), Exit>,
    ) -> Result<(), Exit> {
        // Creating `member` fails if it exists, so the cleanup removes only this restore's files.
        let member_dir = self.data_dir.join("member");
        let had_data_dir = self.data_dir.exists();
        private_dir().recursive(true).create(&self.data_dir).map_err(|e| self.io_error(&e))?;
        private_dir().create(&member_dir).map_err(|e| self.io_error(&e))?;

        let written = self.write_member(write_database);
        if written.is_err() {
            let _ = std::fs::remove_dir_all(&member_dir);
            if !had_data_dir {
                let _ = std::fs::remove_dir(&self.data_dir);
            }
        }
        let newest = written?;
        crate::verify::directory(&self.data_dir, Some(&self.wal_dir))?;

        if self.bump == 0 {
            warn_of_old_revisions(newest);
        }
        Ok(())
    }

    /// Writes the database and the WAL. Returns the revision before the bump.
    fn write_member(
        &self,
        write_database: impl FnOnce(&Path) -> Result<(), Exit>,
    ) -> Result<i64, Exit> {
        let snap_dir = self.data_dir.join("member/snap");
        private_dir().create(&snap_dir).map_err(|e| self.io_error(&e))?;

        let db_path = snap_dir.join("db");
        write_database(&db_path)?;
        let newest = rewrite_database(self, &db_path)?;

        write_wal(self)?;
        Ok(newest)
    }

    fn io_error(&self, e: &std::io::Error) -> Exit {
        Exit::error(format!("{}: {}", self.data_dir.display(), gocompat::format_os_error(e)))
    }

    fn log(&self, caller: &str, message: &str) {
        let path = |path: &Path| log_string(&path.display().to_string());
        log::info(
            caller,
            message,
            &[
                ("path", path(&self.source)),
                ("wal-dir", path(&self.wal_dir)),
                ("data-dir", path(&self.data_dir)),
                ("snap-dir", path(&self.data_dir.join("member/snap"))),
                ("initial-memory-map-size", self.map_bytes.to_string()),
            ],
        );
    }
}

/// Returns a builder of directories that only their owner can access.
fn private_dir() -> DirBuilder {
    let mut builder = DirBuilder::new();
    builder.mode(0o700);
    builder
}

/// Fails if the WAL directory exists, or the data directory holds more than the `lost+found` of a
/// new file system.
fn ensure_target_empty(plan: &RestorePlan) -> Result<(), Exit> {
    let is_taken = match std::fs::read_dir(&plan.data_dir) {
        Ok(mut entries) => entries.any(|entry| !entry.is_ok_and(|e| e.file_name() == "lost+found")),
        Err(e) => e.kind() != std::io::ErrorKind::NotFound,
    };
    if is_taken {
        let dir = log_string(&plan.data_dir.display().to_string());
        return Err(Exit::error(format!("data-dir {dir} not empty or could not be read")));
    }

    if plan.wal_dir.exists() {
        let dir = log_string(&plan.wal_dir.display().to_string());
        return Err(Exit::error(format!("wal-dir {dir} exists")));
    }
    Ok(())
}

/// Opens the snapshot file. Returns it and the size of the database without the checksum.
fn open_source(plan: &RestorePlan) -> Result<(File, u64), Exit> {
    let path = plan.source.display();
    let text = |operation: &str, e: &std::io::Error| {
        Exit::error(format!("{operation} {path}: {}", gocompat::format_os_error(e)))
    };

    file::must_be_unpacked(&plan.source).map_err(Exit::error)?;
    let source = File::open(&plan.source).map_err(|e| text("open", &e))?;
    let size = source.metadata().map_err(|e| text("stat", &e))?.len();
    if size < checksum::BYTES {
        return Err(Exit::error(format!("seek {path}: invalid argument")));
    }

    let has_checksum = checksum::is_present(size);
    if !has_checksum && !plan.skip_hash_check {
        return Err(Exit::error("snapshot missing hash but --skip-hash-check=false"));
    }

    let db_size = if has_checksum { size - checksum::BYTES } else { size };
    Ok((source, db_size))
}

/// Copies the first `size` bytes of `source` durably, and verifies them unless the plan skips that.
fn copy(plan: &RestorePlan, source: &File, size: u64, target: &Path) -> io::Result<Checksum> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(target)?;

    let activity = "copying the database";
    let checksum = if plan.skip_hash_check {
        let _progress = Progress::spinner(activity);
        io::copy(&mut source.take(size), &mut file)?;
        Checksum::Absent
    } else {
        checksum::verify_and_copy(source, &mut file, activity)?
    };

    file.sync_all()?;
    Ok(checksum)
}

/// Rewrites the copied database for the new cluster in one transaction: replaces the members,
/// resets the consistent index and term, and applies `--bump-revision`. Returns the revision before
/// the bump.
fn rewrite_database(plan: &RestorePlan, path: &Path) -> Result<i64, Exit> {
    let mut newest = status::Newest::default();
    let visit = &mut |bucket: &[u8], key: &[u8], value| _ = newest.visit(bucket, key, value);
    let db = file::open_with(path, false, Duration::ZERO, visit)?;
    let newest = newest.revision()?;

    log::info(
        "schema/membership.go:125",
        "Trimming membership information from the backend...",
        &[],
    );
    let has_alarms = db.view().last(b"alarm").map_err(file::db_error_at(path))?.is_some();
    let alarms = if plan.cluster.members.len() > 1 { Alarms::Keep } else { Alarms::Drop };
    if has_alarms {
        let message = match alarms {
            Alarms::Keep => "keeping the alarms of the old cluster; see etcdctl alarm list",
            Alarms::Drop => {
                "dropping the alarms of the old cluster; if one was CORRUPT, verify the restored data"
            }
        };
        log::info("snapshot/v3_snapshot.go", message, &[]);
    }

    let bumped = match plan.bump {
        0 => None,
        bump => Some(Revision(bump_revision(newest, bump)?)),
    };
    member::restore::rewrite_database(&db, &plan.cluster.members, bumped, alarms)
        .map_err(file::db_error_at(path))?;

    log_added_members(&plan.cluster);
    Ok(newest)
}

/// Logs each member of the new cluster, as Go's etcdutl does.
fn log_added_members(cluster: &InitialCluster) {
    for member in &cluster.members {
        let urls: Vec<String> = member.peer_urls.iter().map(|url| log_string(url)).collect();
        log::info(
            "membership/cluster.go:408",
            "added member",
            &[
                ("cluster-id", log_string(&format!("{:x}", cluster.cluster_id))),
                ("local-member-id", log_string("0")),
                ("added-peer-id", log_string(&format!("{:x}", member.id))),
                ("added-peer-peer-urls", format!("[{}]", urls.join(", "))),
                ("added-peer-is-learner", "false".into()),
            ],
        );
    }
}

fn bump_revision(newest: i64, bump: u64) -> Result<i64, Exit> {
    let bumped = i64::try_from(bump).ok().and_then(|bump| newest.checked_add(bump));
    let Some(bumped) = bumped.filter(|bumped| *bumped <= store::REVISION_MAX.0) else {
        return Err(Exit::error(format!(
            "--bump-revision={bump} raises revision {newest} beyond the largest supported \
             revision ({})",
            store::REVISION_MAX
        )));
    };

    log::info(
        "snapshot/v3_snapshot.go:397",
        "bumping latest revision",
        &[
            ("latest-revision", newest.to_string()),
            ("bump-amount", bump.to_string()),
            ("new-latest-revision", bumped.to_string()),
        ],
    );
    log::info(
        "snapshot/v3_snapshot.go:414",
        "marking revision compacted",
        &[("revision", bumped.to_string())],
    );
    Ok(bumped)
}

/// Writes the WAL and `.snap` file of a new cluster, whose only entries add its members.
fn write_wal(plan: &RestorePlan) -> Result<(), Exit> {
    let layout = Layout::new(&plan.data_dir, Some(&plan.wal_dir));
    member::restore::write_wal(RealDisk::shared(), &layout, &plan.cluster, Default::default())
        .map_err(Exit::error)
}
