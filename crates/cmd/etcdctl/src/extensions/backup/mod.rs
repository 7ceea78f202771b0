//! The `backup` commands (`docs/manual/backup.md`).

mod control;
mod list;
mod prefix;
mod verify;

pub use prefix::range;

use archive::format::ReadKeys;
use archive::output::{self, DataDir};
use archive::restore::{Backup, Choice, REVISION_LIMIT, Request, Restored, Target};
use archive::{Error, names};
use backup::Repository;
use cli::{Call, Command, Exit, Flag, Kind, Parsed, eprint_line, print_line};
use disk::RealDisk;
use etcdutl::Steps;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::sync::Arc;

const TO: Flag = Flag::new(
    "to",
    Kind::Text,
    "latest",
    "State to restore: latest, a revision, a time such as 2026-01-31T12:00:00Z, or 5m for five minutes ago",
);
pub const TIMELINE: Flag = Flag::new(
    "timeline",
    Kind::Text,
    "",
    "Timeline to use, if the URL holds backups of several clusters",
);
pub const IDENTITY: Flag = Flag::new(
    "identity-file",
    Kind::Text,
    "",
    "File with the age secret keys of an encrypted backup; unencrypted objects are then rejected",
);
pub const AUTH_KEY: Flag = Flag::new(
    "auth-key-file",
    Kind::Text,
    "",
    "File with the secret that authenticates the backup's objects",
);
pub const TEMP_DIR: Flag = Flag::new(
    "temp-dir",
    Kind::Text,
    "",
    "Directory with space for a copy of the database (default $TMPDIR or /tmp)",
);

pub const COMMAND: Command = Command {
    usage: "backup <subcommand>",
    short: "Lists, verifies and restores continuous backups",
    long: "Lists, verifies and restores the continuous backups of etcd \
           --backup-url.\n\nA URL is file:///DIR, s3://BUCKET/PATH, gs://BUCKET/PATH or \
           az://CONTAINER/PATH. Credentials come from the provider's environment variables or \
           instance identity. Only restore-prefix connects to a cluster.",
    commands: &[
        list::COMMAND,
        verify::COMMAND,
        Command {
            usage: "restore <url> (--data-dir {dir} | --output {file}) [options]",
            short: "Restores a backup into a data directory or a snapshot file",
            long: "Restores a backup into the data directory of a one-member cluster, or into a \
                   snapshot file for etcdutl snapshot restore.\n\nTo rebuild a whole cluster, start \
                   its members with etcd --restore-url instead.",
            flags: &[
                TO,
                TIMELINE,
                IDENTITY,
                AUTH_KEY,
                Flag::new("output", Kind::Text, "", "Snapshot file to create"),
                Flag::new("data-dir", Kind::Text, "", "Data directory to create"),
                Flag::new("name", Kind::Text, "default", "Name of the member, with --data-dir"),
                Flag::new(
                    "initial-advertise-peer-urls",
                    Kind::Text,
                    "http://localhost:2380",
                    "Peer URLs of the member, with --data-dir",
                ),
                Flag::switch(
                    "keep-revision",
                    "Keep the old revision and history. Clients that saw later revisions, such as \
                     Kubernetes, then miss changes",
                ),
            ],
            exact_args: Some(1),
            run: Some(restore),
            ..Command::EMPTY
        },
        prefix::COMMAND,
        control::SNAPSHOT,
        control::PROMOTE,
        control::DELETE,
    ],
    is_extension: true,
    ..Command::EMPTY
};

/// Returns whether the output format is JSON.
fn is_json(call: &Call) -> Result<bool, Exit> {
    let format = call.parsed.text("write-out");
    cli::advice::set_output_format(format);
    match format {
        "json" => Ok(true),
        "simple" | "table" => Ok(false),
        _ => Err(Exit::feature("the backup commands support -w simple, table and json")),
    }
}

/// Returns the directory in which to restore a temporary database.
pub fn temp_parent(call: &Call) -> PathBuf {
    match call.parsed.text("temp-dir") {
        "" => std::env::temp_dir(),
        dir => dir.into(),
    }
}

/// Opens the store that the first argument names.
fn repository(call: &Call) -> Result<Repository, Error> {
    repository_at(call, &call.arg(0))
}

/// Opens the store at `url`. A given `--command-timeout` limits each listing.
fn repository_at(call: &Call, url: &str) -> Result<Repository, Error> {
    let repository = Repository::open(url)?;
    Ok(match crate::session::globals::given_timeout(&call.parsed) {
        Some(timeout) => repository.with_timeout(timeout),
        None => repository,
    })
}

/// Lists the backup at the URL in the first argument.
fn open(call: &Call, steps: &Steps) -> Result<Backup, Error> {
    open_url(call, &call.arg(0), steps)
}

/// Lists the backup at `url`.
pub fn open_url(call: &Call, url: &str, steps: &Steps) -> Result<Backup, Error> {
    let repository = repository_at(call, url)?.with_cancellation(steps.cancellation());
    Backup::open(Arc::new(repository), steps)
}

/// Loads the keys of `--identity-file` and `--auth-key-file`.
pub fn read_keys(flags: &Parsed) -> Result<ReadKeys, Error> {
    backup::keys::for_reading(flags.text("identity-file"), flags.text("auth-key-file"))
}

/// Parses `--to`. Unlike `--restore-to`, it can be relative, because no later run repeats it.
pub fn parse_target(text: &str) -> Result<Target, Error> {
    match gocompat::parse_duration(text) {
        Ok(nanoseconds @ 1..) => {
            let ago_ms = nanoseconds.unsigned_abs() / 1_000_000;
            Ok(Target::Time(backup::unix_ms().saturating_sub(ago_ms)))
        }
        _ => names::parse_target(text)
            .map_err(|error| Error::Config(format!("{error}, or a duration such as 5m or 24h"))),
    }
}

/// The state that the flags select.
struct Selection {
    backup: Backup,
    request: Request,
    choice: Choice,
}

impl Selection {
    /// Chooses the state and shows it. Writes nothing.
    fn from_flags(call: &Call, steps: &Steps, ignores_auth: bool) -> Result<Selection, Error> {
        let flags = &call.parsed;
        let request = Request {
            target: parse_target(flags.text("to"))?,
            ignores_auth,
            timeline: flags.text("timeline").to_owned(),
            keys: read_keys(flags)?,
        };

        let backup = open(call, steps)?;
        let choice = backup.choose(&request)?;
        steps.clear();
        eprint_line(format!("Using {choice}"));
        Ok(Selection { backup, request, choice })
    }

    /// Creates the database in `dir`.
    fn restore(&self, dir: &Path, steps: &Steps) -> Result<Restored, Error> {
        let choice = self.choice.clone();
        let restored =
            self.backup.restore(&self.request, choice, &RealDisk::shared(), dir, steps)?;

        steps.clear();
        for warning in &restored.warnings {
            eprint_line(format!("Warning: {warning}; used other objects instead"));
        }
        Ok(restored)
    }
}

/// Describes a state as text and as a JSON object.
fn describe(choice: &Choice) -> (String, Value) {
    let json = json!({
        "timeline": names::timeline(choice.timeline),
        "revision": choice.point.revision.0,
        "time": names::time(choice.time_ms),
    });
    (choice.to_string(), json)
}

fn restore(call: &mut Call) -> Result<(), Exit> {
    crate::session::globals::apply_environment(call)?;
    let is_json = is_json(call)?;
    let flags = &call.parsed;
    let file = flags.text("output");
    let data_dir = flags.text("data-dir");
    if file.is_empty() == data_dir.is_empty() {
        return Err(Exit::arguments("backup restore needs either --data-dir or --output"));
    }

    let urls = gocompat::MemberUrl::parse_all(flags.text("initial-advertise-peer-urls").split(','));
    let member = member::InitialMember {
        id: api::MemberId::NONE,
        name: flags.text("name").to_owned(),
        peer_urls: urls.map_err(Exit::arguments)?.iter().map(ToString::to_string).collect(),
    };

    let steps = Steps::cancelable()?;
    let selection = Selection::from_flags(call, &steps, false).map_err(Exit::error)?;
    let build = Build {
        selection: &selection,
        steps: &steps,
        keeps_revision: flags.is_true("keep-revision"),
    };
    let built = match data_dir {
        "" => build.snapshot_file(Path::new(file)),
        _ => build.data_dir(Path::new(data_dir), member),
    };
    steps.clear();

    let revision = built.map_err(Exit::error)?;
    if revision >= REVISION_LIMIT {
        eprint_line("Warning: the revision has 15 or more digits, which Lua clients cannot handle");
    }

    let (text, mut json) = describe(&selection.choice);
    let path = format!("{file}{data_dir}");
    if !is_json {
        let (tip, last) = selection.choice.tip();
        return print_line(format!(
            "Restored {text} to {path}\nThe cluster resumes at revision {revision}\nIf it backs \
             up to this URL, it replaces timeline {} up to {}",
            names::timeline(tip),
            names::end_of(&last)
        ));
    }

    json["new_revision"] = revision.0.into();
    json["path"] = path.into();
    print_line(json)
}

/// Creates the result of `backup restore`. Each method returns the result's revision.
struct Build<'a> {
    selection: &'a Selection,
    steps: &'a Steps,
    keeps_revision: bool,
}

impl Build<'_> {
    fn snapshot_file(&self, path: &Path) -> Result<api::Revision, Error> {
        let disk = RealDisk::shared();
        output::check_unused(&disk, path)?;
        let staging = backup::temp_dir(disk::parent_dir(path))?;

        let (restored, revision) = self.database(staging.path())?;
        output::write_snapshot_file(&disk, &restored.path, path, self.steps)?;
        Ok(revision)
    }

    fn data_dir(&self, path: &Path, member: member::InitialMember) -> Result<api::Revision, Error> {
        let output = DataDir::prepare(&RealDisk::shared(), path, None)?;

        let (restored, revision) = self.database(output.staging())?;
        output.finish(
            restored.choice.timeline,
            vec![member],
            backup::random()?,
            Default::default(),
        )?;
        Ok(revision)
    }

    fn database(&self, dir: &Path) -> Result<(Restored, api::Revision), Error> {
        let restored = self.selection.restore(dir, self.steps)?;

        let now_ms = (!self.keeps_revision).then(backup::unix_ms);
        let revision = self.selection.backup.finish(&restored, now_ms, self.steps)?;
        Ok((restored, revision))
    }
}
