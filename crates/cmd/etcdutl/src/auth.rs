//! The `auth reset-root` command, which recovers from a lost root password by editing a stopped
//! member's database.
//!
//! All members must have identical data, so the command is run on each with the same password. The
//! salt is derived from the cluster ID and the auth revision, which makes the results
//! byte-identical.
//!
//! Setting a password does not change the auth revision. A member that was stopped before its peers
//! receives the Raft entries it missed after the restart. Those entries carry the auth revision
//! that authorized them, so with a higher revision that member would reject entries that its peers
//! applied.
//!
//! The command fails if the WAL has committed entries that the database lacks, because they could
//! change users again. A graceful shutdown leaves no such entries.

use crate::member_state::MemberState;
use crate::{file, verify};
use api::pb::authpb::{Role, User, UserAddOptions};
use api::{LogIndex, Term};
use bolt::{Fill, View};
use bytes::Bytes;
use cli::{Call, Command, Exit, Flag, Kind, print_line};
use prost::Message as _;
use sha2::{Digest as _, Sha256};
use std::io::{self, IsTerminal as _};
use std::path::Path;

const ROOT: &str = "root";
/// Maximum password length that bcrypt supports, in bytes.
const PASSWORD_MAX: usize = 72;
const COSTS: std::ops::RangeInclusive<u64> = 4..=31;

/// The `etcdutl auth` command group.
pub const COMMAND: Command = Command {
    usage: "auth",
    short: "Manages authentication data of a stopped member",
    is_extension: true,
    commands: &[Command {
        usage: "reset-root",
        short: "Resets the root password, or disables authentication",
        long: "Sets a new password for the root user and grants it the root role, in the database \
               of a stopped member. With --disable, disables authentication instead. Other users, \
               roles and keys are unchanged.\n\nThe password is read from the first line of \
               --password-file or standard input, or prompted for on a terminal. Stop all members \
               gracefully (SIGTERM), run the command on each with the same password, and only \
               then start them. Members with different auth data diverge. Existing JWTs stay \
               valid until they expire or the users change.\n\nWith --disable, the command prints \
               the term and index of the last change. They must be equal on all members before \
               any is started, because a member that is behind would apply requests that the \
               others rejected. Resetting the password and then running `etcdctl auth disable` \
               has no such requirement.",
        flags: &[
            Flag::new(
                "data-dir",
                Kind::Text,
                "",
                "Required. Path to a data directory not in use by etcd.",
            )
            .required(),
            Flag::new(
                "wal-dir",
                Kind::Text,
                "",
                "Path to the WAL directory (use --data-dir if none given)",
            ),
            Flag::new(
                "password-file",
                Kind::Text,
                "",
                "File whose first line is the new password (default: standard input)",
            ),
            Flag::new(
                "bcrypt-cost",
                Kind::Uint,
                "10",
                "bcrypt cost of the password hash, 4 to 31; must be the same on all members",
            ),
            Flag::switch("disable", "Disable authentication instead of changing the root password"),
        ],
        exact_args: Some(0),
        run: Some(reset_root),
        ..Command::EMPTY
    }],
    ..Command::EMPTY
};

fn reset_root(call: &mut Call) -> Result<(), Exit> {
    let flags = &call.parsed;
    let is_json = crate::is_json(call)?;
    let disable = flags.is_true("disable");
    let cost = flags.uint("bcrypt-cost");
    if disable && flags.is_set("password-file") {
        return Err(Exit::arguments("--disable and --password-file are mutually exclusive"));
    }
    if !COSTS.contains(&cost) {
        return Err(Exit::arguments(format!(
            "--bcrypt-cost={cost}: the cost must be from 4 to 31"
        )));
    }

    let dir = Path::new(flags.text("data-dir")).to_owned();
    let wal_dir = Some(flags.text("wal-dir")).filter(|dir| !dir.is_empty()).map(Path::new);
    let lock_timeout = file::lock_timeout(call);
    let member = MemberState::load(&dir, wal_dir, lock_timeout)?;
    ensure_fully_applied(&member)?;

    let change = plan_change(&member, disable, || hash_password(call, cost as u32, &member))?;
    let other_members = member.members.len().saturating_sub(1);
    let last_change = member.last_change();

    // Release the read-only database's lock, so that the file can be opened for writing.
    drop(member);
    write(&dir.join("member/snap/db"), lock_timeout, &change)?;

    verify::directory(&dir, wal_dir)?;

    let steps = (other_members > 0).then(|| cluster_steps(disable, other_members, last_change));
    if is_json {
        let (term, index) = last_change;
        return print_line(serde_json::json!({
            "authEnabled": change.was_enabled && !disable,
            "authRevision": change.revision,
            "term": term,
            "index": index,
            "otherMembers": other_members,
            "nextSteps": steps,
        }));
    }

    print_result(&dir, disable, &change)?;
    steps.map_or(Ok(()), print_line)
}

/// Fails if the WAL has committed entries that the database has not applied. Applied after
/// `reset-root`, they could change users again or be authorized differently.
fn ensure_fully_applied(member: &MemberState) -> Result<(), Exit> {
    let applied = member.applied;
    let commit = member.hard_state.commit;
    if applied >= commit {
        return Ok(());
    }

    Err(Exit::error(format!(
        "{}: the WAL is committed up to index {commit}, but the database has only applied up to \
         {applied}: the member was not stopped gracefully. Start it, stop it with SIGTERM, and \
         run this command again",
        member.dir.display()
    )))
}

/// The auth records to write to the database.
#[derive(Debug, PartialEq, Eq)]
struct Change {
    /// The records, as (bucket, key, value).
    records: Vec<(&'static str, Bytes, Bytes)>,
    was_enabled: bool,
    revision: u64,
}

fn get(view: &View, bucket: &str, key: &str) -> Result<Option<Bytes>, Exit> {
    view.get(bucket.as_bytes(), key.as_bytes()).map_err(file::db_error_at(view.path()))
}

/// Reads the auth revision from the database.
fn revision(view: &View) -> Result<u64, Exit> {
    let stored = get(view, "auth", "authRevision")?.unwrap_or_default();
    let bytes = stored.get(..8).and_then(|bytes| bytes.try_into().ok());
    Ok(bytes.map_or(0, u64::from_be_bytes))
}

fn plan_change(
    member: &MemberState,
    disable: bool,
    hash: impl FnOnce() -> Result<Bytes, Exit>,
) -> Result<Change, Exit> {
    let view = member.db.view();
    let was_enabled = get(&view, "auth", "authEnabled")?.is_some_and(|flag| *flag == [1]);
    let revision = revision(&view)?;

    if disable {
        // Like `etcdctl auth disable`, increment the auth revision only if auth was enabled.
        let revision = revision + u64::from(was_enabled);
        let records = vec![
            ("auth", "authRevision".into(), revision.to_be_bytes().to_vec().into()),
            ("auth", "authEnabled".into(), Bytes::from_static(&[0])),
        ];
        return Ok(Change { records, was_enabled, revision });
    }

    let stored = get(&view, "authUsers", ROOT)?.unwrap_or_default();
    let mut user = api::wire::decode_stored::<User>(stored)
        .map_err(|e| Exit::error(format!("failed to decode the root user: {e}")))?;

    user.name = ROOT.into();
    user.password = hash()?;
    // Clear the `no_password` option, which would forbid password logins.
    user.options = Some(UserAddOptions::default());
    if !user.roles.iter().any(|role| role == ROOT) {
        user.roles.push(ROOT.into());
        user.roles.sort();
    }

    let mut records = vec![("authUsers", ROOT.into(), user.encode_to_vec().into())];
    if get(&view, "authRoles", ROOT)?.is_none() {
        let role = Role { name: ROOT.into(), ..Role::default() };
        records.push(("authRoles", ROOT.into(), role.encode_to_vec().into()));
    }
    Ok(Change { records, was_enabled, revision })
}

/// Reads the new password from `--password-file`, standard input or a terminal prompt.
fn read_password(call: &Call) -> Result<String, Exit> {
    match call.parsed.text("password-file") {
        "" if io::stdin().is_terminal() => cli::prompt::new_password(ROOT),
        "" => cli::prompt::read_new_password(cli::Stdin),
        name => {
            let file = std::fs::File::open(name).map_err(|e| {
                let reason = gocompat::format_os_error(&e);
                Exit::error(format!("failed to read the password from {name}: {reason}"))
            })?;
            cli::prompt::read_new_password(file)
        }
    }
}

/// Reads the new password and hashes it with a salt that is the same on all members.
fn hash_password(call: &Call, cost: u32, member: &MemberState) -> Result<Bytes, Exit> {
    let line = read_password(call)?;
    if line.len() > PASSWORD_MAX {
        return Err(Exit::error(format!("bcrypt: password length exceeds {PASSWORD_MAX} bytes")));
    }

    let seed = Sha256::new()
        .chain_update(b"etcdutl auth reset-root")
        .chain_update(member.cluster_id.0.to_be_bytes())
        .chain_update(revision(&member.db.view())?.to_be_bytes())
        .finalize();
    let salt = std::array::from_fn(|at| seed[at]);

    let parts = bcrypt::hash_with_salt(line, cost, salt).map_err(Exit::error)?;
    Ok(parts.format_for_version(bcrypt::Version::TwoA).into_bytes().into())
}

/// Writes all records in one transaction.
fn write(path: &Path, lock_timeout: std::time::Duration, change: &Change) -> Result<(), Exit> {
    let db = file::open(path, false, lock_timeout)?;
    let mut tx = db.begin().map_err(file::db_error_at(path))?;
    for (bucket, key, value) in &change.records {
        tx.create_bucket(bucket.as_bytes()).map_err(file::db_error_at(path))?;
        tx.put(bucket.as_bytes(), key.clone(), value.clone(), Fill::Half)
            .map_err(file::db_error_at(path))?;
    }

    tx.commit().map_err(file::db_error_at(path))
}

fn print_result(dir: &Path, disable: bool, change: &Change) -> Result<(), Exit> {
    let summary = match (disable, change.was_enabled) {
        (true, true) => "authentication is disabled. To enable it again, run: etcdctl auth enable",
        (true, false) => "authentication was already disabled",
        (false, true) => "root has a new password and the root role",
        (false, false) => "root has a new password and the root role; authentication is disabled",
    };
    print_line(format!("{}: {summary}\nauth revision: {}", dir.display(), change.revision))
}

/// Returns the steps that keep the other members consistent. `term` and `index` identify this
/// member's last change.
fn cluster_steps(disable: bool, others: usize, (term, index): (Term, LogIndex)) -> String {
    let (command, marker, consequence) = match disable {
        true => (
            "the same command",
            format!("The last change (here: term {term}, index {index})"),
            "would apply requests that the others rejected",
        ),
        false => (
            "the same command with the same password",
            "The auth revision".to_owned(),
            "has missed auth changes",
        ),
    };

    format!(
        "The cluster has {others} other members: run {command} on each of them before you start \
         any. {marker} must be the same on all members. A member where it is lower {consequence}; \
         remove that member and add it again with an empty data directory."
    )
}
