//! The `backup verify` command.

use super::{AUTH_KEY, IDENTITY, Selection, TEMP_DIR, TIMELINE, TO};
use archive::restore::{Choice, Observer as _, open_db};
use archive::{Error, names};
use cli::{Call, Command, Exit, Flag, Kind, print_line};
use disk::RealDisk;
use etcdutl::Steps;
use std::time::Duration;

/// The exit code if the backup could not be examined, and so may be intact. It is 1 if it is not.
const NOT_EXAMINED: u8 = 2;

pub const COMMAND: Command = Command {
    usage: "verify <url> [options]",
    short: "Restores a backup into a temporary directory, checks it and prints its hash",
    long: "Restores a backup into a temporary directory, checks it and prints its hash.\n\nThe exit \
           code is 1 if the backup is missing, damaged, ambiguous or too old. It is 2 if the backup \
           could not be examined, for example without credentials, keys or disk space.",
    flags: &[
        TO,
        TIMELINE,
        IDENTITY,
        AUTH_KEY,
        TEMP_DIR,
        Flag::new(
            "max-age",
            Kind::Duration,
            "0s",
            "Fail if the backup ends longer ago than this; 0 accepts any age",
        ),
    ],
    exact_args: Some(1),
    usage_exit: NOT_EXAMINED,
    run: Some(run),
    ..Command::EMPTY
};

fn exit(error: Error) -> Exit {
    match error {
        Error::Unrestorable(_) => Exit::error(error),
        _ => Exit::with(NOT_EXAMINED, error.to_string()),
    }
}

fn run(call: &mut Call) -> Result<(), Exit> {
    let not_examined = |exit| Exit { code: NOT_EXAMINED, ..exit };
    crate::session::globals::apply_environment(call).map_err(not_examined)?;
    let is_json = super::is_json(call).map_err(not_examined)?;
    let max_age_ns = u64::try_from(call.parsed.nanoseconds("max-age"))
        .map_err(|_| Exit::with(NOT_EXAMINED, "--max-age must not be negative"))?;
    let steps = Steps::cancelable().map_err(not_examined)?;

    let selection = Selection::from_flags(call, &steps, false).map_err(exit)?;
    check_age(&selection.choice, Duration::from_nanos(max_age_ns))?;
    let dir = backup::temp_dir(&super::temp_parent(call)).map_err(exit)?;
    let restored = selection.restore(dir.path(), &steps).map_err(exit)?;

    steps.begin("checking pages", 0);
    let checked = open_db(&RealDisk::shared(), &restored.path, true).and_then(|db| db.check());
    checked.map_err(Exit::error)?;

    let (state, _) = restored.open(&steps).map_err(exit)?.publish();
    steps.begin("hashing", state.file_len());
    let hash = state.hash_kv(state.revision(), &|n| steps.advance(n)).map_err(Exit::error)?;
    let all = api::pb::etcdserverpb::RangeRequest { count_only: true, ..super::prefix::range(b"") };
    let keys = state.range(&all).map_err(Exit::error)?.count;
    let leases = state.leases().count();
    steps.clear();

    let (text, mut json) = super::describe(&restored.choice);
    if !restored.warnings.is_empty() {
        return Err(Exit::error(format!(
            "the backup has damaged objects, but {text} is restorable"
        )));
    }

    let compacted = hash.compact_revision.0;
    if !is_json {
        return print_line(format!(
            "Verified {text}\nkeys: {keys}, leases: {leases}, hash: {}, compact revision: {compacted}",
            hash.hash
        ));
    }

    json["keys"] = keys.into();
    json["leases"] = leases.into();
    json["hash"] = hash.hash.into();
    json["compact_revision"] = compacted.into();
    json["objects"] = restored.objects.into();
    print_line(json)
}

/// Fails if the backup has stopped more than `max_age` ago, unless that is zero.
fn check_age(choice: &Choice, max_age: Duration) -> Result<(), Exit> {
    let until_ms = choice.covered_until_ms();
    let age = Duration::from_millis(backup::unix_ms().saturating_sub(until_ms));

    if !max_age.is_zero() && age > max_age {
        return Err(Exit::error(format!(
            "the backup ends at {}, which is {} s ago and exceeds --max-age; check that the \
             cluster is running, and look for \"backup failed\" in its leader's log",
            names::time(until_ms),
            age.as_secs()
        )));
    }
    Ok(())
}
