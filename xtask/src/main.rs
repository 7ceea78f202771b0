//! Project maintenance tasks that cargo alone cannot perform.
//!
//! `cargo xtask protos` writes the protobuf messages into
//! `crates/core/api/src/pb/`. They are checked in, so a user builds neither protoc nor a generator.
//! `cargo xtask protos --check` fails when the checked-in code is stale. There are
//! no service stubs: `crates/io/grpc/src/services/methods.rs` is the table of methods.
//!
//! `cargo xtask docs` generates `docs/reference/configuration.md`,
//! `docs/etcd.conf.yml.sample` and the man pages from the flag and command tables. `docs --check`
//! fails if one of them is stale.
//!
//! `cargo xtask tidy` checks terminology, comment width, dense code, links and cited paths.
//!
//! `cargo xtask book` builds the documentation site in `target/book/html`. It needs mdBook.
//!
//! `cargo xtask release` builds the tarball, the Debian package and the container
//! images. `train FILE` records the profile for their profile-guided optimization (PGO).

mod book;
mod idioms;
mod layers;
mod release;
mod tidy;

use protox::prost::Message as _;
use protox::prost_reflect::prost_types;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

const PROTOS: [&str; 15] = [
    "auth.proto",
    "etcdserver.proto",
    "health.proto",
    "kv.proto",
    "lease.proto",
    "membership.proto",
    "raft.proto",
    "raft_internal.proto",
    "record.proto",
    "recovery.proto",
    "rpc.proto",
    "snap.proto",
    "usage.proto",
    "v3election.proto",
    "v3lock.proto",
];
type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let result = match args.as_slice() {
        ["protos"] => protos(false),
        ["protos", "--check"] => protos(true),
        ["docs"] => docs(false),
        ["docs", "--check"] => docs(true),
        ["book"] => book::build(),
        ["tidy"] => tidy::check(),
        ["release", rest @ ..] => release::run(rest),
        ["train", file] => release::train::run(Path::new(file)),
        _ => Err(format!(
            "usage: xtask protos [--check] | docs [--check] | tidy | book | \
             train FILE | {}",
            release::USAGE
        )
        .into()),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("xtask: {e}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the documentation generators as subprocesses. Linking them into xtask would slow the build
/// of every other task.
fn docs(check: bool) -> Result<()> {
    for (package, example) in [("oxetcd-server", "documents"), ("oxetcd-etcdctl", "manuals")] {
        let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
        let mut command = std::process::Command::new(cargo);
        command.args(["run", "--quiet", "--locked", "-p", package, "--example", example, "--"]);
        command.args(check.then_some("--check"));
        if !command.status()?.success() {
            return Err(format!(
                "the generated documentation of {package} is stale or could not be generated"
            )
            .into());
        }
    }
    Ok(())
}

/// The messages whose `Debug` is implemented in `crates/core/api/src/secrets.rs`.
const MESSAGES_WITH_SECRETS: [&str; 7] = [
    ".authpb.User",
    ".etcdserverpb.AuthenticateRequest",
    ".etcdserverpb.AuthenticateResponse",
    ".etcdserverpb.AuthUserAddRequest",
    ".etcdserverpb.AuthUserChangePasswordRequest",
    ".etcdserverpb.InternalAuthenticateRequest",
    ".oxetcdpb.Login",
];

fn protos(check: bool) -> Result<()> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let fds = protox::compile(PROTOS, [root.join("proto")])?;
    descriptors(fds.clone(), &root.join("crates/core/api/src/pb/descriptors.bin"), check)?;
    let scratch = std::env::temp_dir().join(format!("oxetcd-protos-{}", std::process::id()));
    std::fs::create_dir_all(&scratch)?;
    let mut config = prost_build::Config::new();
    config.bytes(["."]).enable_type_names().out_dir(&scratch);
    config.skip_debug(MESSAGES_WITH_SECRETS);
    config.compile_fds(fds)?;
    let result = install(&scratch, &root.join("crates/core/api/src/pb"), check);
    std::fs::remove_dir_all(&scratch)?;
    result
}

/// Writes or checks the protobuf descriptors that the JSON gateway uses, with source info stripped.
fn descriptors(mut fds: prost_types::FileDescriptorSet, target: &Path, check: bool) -> Result<()> {
    fds.file.iter_mut().for_each(|file| file.source_code_info = None);
    let generated = fds.encode_to_vec();
    match check {
        false => std::fs::write(target, generated)?,
        true if std::fs::read(target).ok().as_ref() == Some(&generated) => {}
        true => {
            return Err(format!("{} is stale: run `cargo xtask protos`", target.display()).into());
        }
    }
    Ok(())
}

/// Copies the generated protobuf code in `from` over the checked-in files in `to`, skipping files
/// without code. With `check`, writes nothing and fails if a checked-in file differs.
fn install(from: &Path, to: &Path, check: bool) -> Result<()> {
    std::fs::create_dir_all(to)?;
    let mut files: Vec<PathBuf> =
        std::fs::read_dir(from)?.map(|e| e.map(|e| e.path())).collect::<std::io::Result<_>>()?;
    files.sort();
    for file in files {
        let generated = std::fs::read_to_string(&file)?;
        if generated.lines().all(|l| l.trim().is_empty() || l.starts_with("//")) {
            continue;
        }
        let target = to.join(file.file_name().ok_or("generated file without a name")?);
        if !check {
            std::fs::write(&target, generated)?;
        } else if std::fs::read_to_string(&target).ok().as_deref() != Some(&generated) {
            return Err(format!("{} is stale: run `cargo xtask protos`", target.display()).into());
        }
    }
    Ok(())
}
