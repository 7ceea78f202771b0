//! Locates, and if necessary builds, the binaries under test.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

/// Returns the path of the server under test: `OXETCD_BIN` if set, or `etcd` in [`programs_dir`].
pub fn oxetcd_binary() -> PathBuf {
    std::env::var_os("OXETCD_BIN").map_or_else(|| programs_dir().join("etcd"), PathBuf::from)
}

/// Returns the directory that holds the workspace's binaries and its `examples` directory.
///
/// Uses `OXETCD_PROGRAMS` if set. Otherwise the first call builds the binaries, so that tests never
/// run a stale build.
///
/// # Panics
/// Panics if the build fails.
pub fn programs_dir() -> PathBuf {
    static DIR: LazyLock<PathBuf> =
        LazyLock::new(|| std::env::var_os("OXETCD_PROGRAMS").map_or_else(build, PathBuf::from));
    DIR.clone()
}

/// Runs `cargo build` with this test's profile and target directory, and returns the output
/// directory.
fn build() -> PathBuf {
    let test = std::env::current_exe().expect("failed to get the path of the test binary");
    // Cargo locks the profile's directory. How deep the test binary is below it varies.
    let profile = test.ancestors().find(|dir| dir.join(".cargo-lock").exists());
    let profile = profile.expect("test binary should be under the target directory");
    let target = profile.parent().expect("test binary should be under the target directory");
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.current_dir(source("")).args(["build", "--quiet", "--locked"]);
    // `--examples` enables the dev-dependencies. It thus selects the same dependency features as
    // `cargo test`, so that no library is compiled again.
    command.args(["--bins", "--examples", "--target-dir"]).arg(target);
    if profile.ends_with("release") {
        command.arg("--release");
    }
    let status = command.status().expect("failed to run cargo");
    assert!(status.success(), "{command:?} failed: {status}");
    profile.to_owned()
}

/// A directory of Go etcd binaries to compare against, laid out as `<version>/<program>` and
/// `tools/<tool>`.
#[derive(Clone, Debug)]
pub struct Reference {
    root: PathBuf,
}

impl Reference {
    /// Returns the directory named by `OXETCD_REFERENCE`. If the variable is unset, reports the
    /// test as skipped and returns `None`.
    pub fn find() -> Option<Reference> {
        match std::env::var_os("OXETCD_REFERENCE") {
            Some(root) => Some(Reference { root: PathBuf::from(root) }),
            None => {
                crate::skipped!("OXETCD_REFERENCE is not set");
                None
            }
        }
    }

    /// Returns the path of `program` (`etcd`, `etcdctl` or `etcdutl`) for a Go etcd minor version
    /// such as `3.7`.
    pub fn program(&self, version: &str, program: &str) -> PathBuf {
        self.existing(self.root.join(version).join(program))
    }

    /// Returns the path of a Go tool: `bbolt` or `etcd-dump-logs`.
    pub fn tool(&self, name: &str) -> PathBuf {
        self.existing(self.root.join("tools").join(name))
    }

    /// Returns whether this Go etcd version is installed. The gate installs only the current one.
    fn has(&self, version: &str) -> bool {
        self.root.join(version).join("etcd").is_file()
    }

    fn existing(&self, path: PathBuf) -> PathBuf {
        assert!(Path::new(&path).is_file(), "{} not found in OXETCD_REFERENCE", path.display());
        path
    }
}

/// Returns the Go etcd server binary for a minor version such as `3.7`. Reports the test as skipped
/// and returns `None` if `OXETCD_REFERENCE` is unset, or lacks a requested older version.
pub fn go_etcd(version: &str) -> Option<PathBuf> {
    let reference = Reference::find()?;
    if version != "3.7" && !reference.has(version) {
        crate::skipped!("needs Go etcd {version}; run .ci/full long-tests");
        return None;
    }
    Some(reference.program(version, "etcd"))
}

/// Reads a count from an environment variable such as `OXETCD_KILLS`, or returns `default` if it is
/// unset.
pub fn env_count(variable: &str, default: u64) -> u64 {
    match std::env::var(variable) {
        Ok(text) => {
            text.parse().unwrap_or_else(|_| panic!("{variable} must be a number, not {text:?}"))
        }
        Err(_) => default,
    }
}

/// Returns the path of a program that `.ci/services` installs, such as `minio`. Without
/// `OXETCD_SERVICES`, reports the test as skipped and returns `None`.
pub fn service(name: &str) -> Option<PathBuf> {
    let dir = std::env::var_os("OXETCD_SERVICES").filter(|dir| !dir.is_empty());
    if dir.is_none() {
        crate::skipped!("needs {name}; set OXETCD_SERVICES=$(.ci/services)");
    }
    Some(PathBuf::from(dir?).join(name))
}

/// Resolves `path` relative to the repository root.
pub fn source(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

/// Reads the text file at `path`, relative to the repository root.
///
/// # Panics
/// Panics if the file cannot be read.
pub fn read_source(path: &str) -> String {
    std::fs::read_to_string(source(path)).unwrap_or_else(|e| panic!("{path}: {e}"))
}
