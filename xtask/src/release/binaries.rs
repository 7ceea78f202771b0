//! Builds or loads the release binaries and determines their C library requirements.

use crate::Result;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Names of the binaries in a release.
const NAMES: [&str; 4] = ["etcd", "etcdctl", "etcdutl", "etcd-dump-logs"];
/// The cargo packages that contain the binaries.
pub const PACKAGES: [&str; 3] = ["oxetcd-etcd", "oxetcd-etcdctl", "oxetcd-etcdutl"];

/// The cargo profile of release artifacts, which adds fat link-time optimization to `release`.
const PROFILE: &str = "published";

/// A CPU architecture, named as in Go and Debian.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arch {
    Amd64,
    Arm64,
}

impl Arch {
    /// Parses the value of `--arch`.
    pub fn parse(name: &str) -> Result<Arch> {
        match name {
            "amd64" => Ok(Arch::Amd64),
            "arm64" => Ok(Arch::Arm64),
            _ => Err(format!("--arch {name}: supported architectures are amd64, arm64").into()),
        }
    }

    /// Returns the host's architecture.
    pub fn host() -> Result<Arch> {
        match std::env::consts::ARCH {
            "x86_64" => Ok(Arch::Amd64),
            "aarch64" => Ok(Arch::Arm64),
            other => Err(format!(
                "unsupported host architecture {other}; select a supported one, such as --arch \
                 amd64"
            )
            .into()),
        }
    }

    /// Returns the architecture's name: `amd64` or `arm64`.
    pub fn name(self) -> &'static str {
        match self {
            Arch::Amd64 => "amd64",
            Arch::Arm64 => "arm64",
        }
    }

    pub fn target(self) -> &'static str {
        match self {
            Arch::Amd64 => "x86_64-unknown-linux-gnu",
            Arch::Arm64 => "aarch64-unknown-linux-gnu",
        }
    }

    fn linker(self) -> &'static str {
        match self {
            Arch::Amd64 => "x86_64-linux-gnu-gcc",
            Arch::Arm64 => "aarch64-linux-gnu-gcc",
        }
    }

    /// Returns whether binaries for this architecture run on the host.
    pub fn is_host(self) -> bool {
        Arch::host().is_ok_and(|host| host == self)
    }
}

/// The profile-guided optimization (PGO) mode of a build.
#[derive(Clone, Copy, Debug)]
pub enum Pgo<'a> {
    /// Builds without profile-guided optimization.
    None,
    /// Builds an instrumented server that records a profile.
    Generate,
    /// Optimizes with the profile at this absolute path.
    Use(&'a Path),
}

impl Pgo<'_> {
    fn flags(self) -> String {
        match self {
            Pgo::None => String::new(),
            Pgo::Generate => " -Cprofile-generate".to_owned(),
            Pgo::Use(file) => format!(" -Cprofile-use={}", file.display()),
        }
    }
}

/// The contents of the release binaries and the directory that holds them.
#[derive(Debug)]
pub struct Binaries {
    pub dir: PathBuf,
    files: Vec<(&'static str, Vec<u8>)>,
}

impl Binaries {
    /// Loads previously built binaries from `dir`.
    pub fn read(dir: &Path) -> Result<Binaries> {
        let read = |name: &'static str| match std::fs::read(dir.join(name)) {
            Ok(bytes) => Ok((name, bytes)),
            Err(e) => Err(format!(
                "{}: {e}; build these programs: {}",
                dir.join(name).display(),
                NAMES.join(", ")
            )),
        };
        let files = NAMES.into_iter().map(read).collect::<std::result::Result<_, _>>()?;
        Ok(Binaries { dir: dir.to_owned(), files })
    }

    /// Returns the name and contents of each binary.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, &[u8])> {
        self.files.iter().map(|(name, bytes)| (*name, bytes.as_slice()))
    }

    /// Runs one of the binaries and returns its stdout.
    pub fn run(&self, name: &str, args: &[&str]) -> Result<Vec<u8>> {
        let program = self.dir.join(name);
        let output = Command::new(&program)
            .args(args)
            .output()
            .map_err(|e| format!("{}: {e}", program.display()))?;
        if output.status.success() {
            return Ok(output.stdout);
        }
        let error = String::from_utf8_lossy(&output.stderr).into_owned();
        Err(format!("{} {}: {}: {error}", program.display(), args.join(" "), output.status).into())
    }

    /// Returns the minimum glibc version that the binaries require, such as `2.34`.
    pub fn glibc(&self) -> String {
        let required = self.files.iter().flat_map(|(_, bytes)| glibc_versions(bytes));
        let (major, minor) = required.max().unwrap_or((2, 17));
        format!("{major}.{minor}")
    }

    /// Returns the path of each binary.
    pub fn paths(&self) -> impl Iterator<Item = PathBuf> {
        self.files.iter().map(|(name, _)| self.dir.join(name))
    }
}

/// Builds the release binaries for `arch` and returns their directory. Symbol names are kept for
/// backtraces. Build machine paths are replaced with fixed ones, and file times with `time` (in
/// seconds since the Unix epoch), so that the build is reproducible.
pub fn build(root: &Path, arch: Arch, pgo: Pgo<'_>, time: u64) -> Result<PathBuf> {
    let target = arch.target();
    let dir = target_dir(root).join(target).join(PROFILE);
    let mut cargo = cargo_command(root, "build", target);
    if !arch.is_host() {
        cross(arch, &mut cargo)?;
    }
    let home = std::env::var("CARGO_HOME")
        .or_else(|_| std::env::var("HOME").map(|home| format!("{home}/.cargo")));
    let prefixes: Vec<(String, &str)> =
        [Some((root.display().to_string(), "/oxetcd")), home.ok().map(|home| (home, "/cargo"))]
            .into_iter()
            .flatten()
            .collect();
    // Builds the flags that replace build machine paths with fixed ones, for reproducibility. The C
    // compiler needs them as well as rustc, because it embeds file names in assertions.
    let remap_flags = |flag: &str| {
        prefixes.iter().map(|(from, to)| format!(" {flag}={from}={to}")).collect::<String>()
    };
    let c = std::env::var("CFLAGS").unwrap_or_default() + &remap_flags("-ffile-prefix-map");
    // Select all three packages even for the profiling build, which needs only `etcd`. Otherwise
    // cargo would enable different dependency features, and symbol names in the PGO profile would
    // not match the release build.
    cargo.args(PACKAGES.map(|name| format!("--package={name}")));
    match pgo {
        Pgo::Generate => cargo.args(["--bin", "etcd"]).env("OXETCD_BUILD_COUNTS", "1"),
        Pgo::None | Pgo::Use(_) => cargo.args(NAMES.iter().flat_map(|name| ["--bin", name])),
    };
    let flags = remap_flags("--remap-path-prefix") + &pgo.flags();

    cargo.env("RUSTFLAGS", flags.trim()).env("CFLAGS", c.trim());
    cargo.env("SOURCE_DATE_EPOCH", time.to_string());
    if arch == Arch::Arm64 {
        // arm64 kernels use 4, 16 or 64 KiB pages, and jemalloc must be built for the largest size
        // that it will run on.
        cargo.env("JEMALLOC_SYS_WITH_LG_PAGE", "16");
    }

    clean_if_time_changed(root, target, &dir, time)?;
    if !cargo.status()?.success() {
        return Err(format!("build failed for {target}; see the output above").into());
    }
    Ok(dir)
}

/// Returns a cargo command that acts on the release build for `target`.
fn cargo_command(root: &Path, subcommand: &str, target: &str) -> Command {
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.current_dir(root);
    cargo.args([subcommand, "--profile", PROFILE, "--locked", "--target", target]);
    cargo
}

/// Deletes the compiled `age` crate from the build directory `dir`, unless it was built for `time`.
///
/// That crate embeds its translation files with their times, for which `rust-embed` substitutes
/// `SOURCE_DATE_EPOCH`. Cargo does not rebuild the crate when the variable changes.
fn clean_if_time_changed(root: &Path, target: &str, dir: &Path, time: u64) -> Result<()> {
    let stamp = dir.join("source-date-epoch");
    let time = time.to_string();
    if std::fs::read_to_string(&stamp).is_ok_and(|previous| previous == time) {
        return Ok(());
    }

    if dir.exists() && !cargo_command(root, "clean", target).arg("-p=age").status()?.success() {
        return Err(format!("cargo clean failed; delete {} instead", dir.display()).into());
    }

    let written = std::fs::create_dir_all(dir).and_then(|()| std::fs::write(&stamp, time));
    Ok(written.map_err(|e| format!("{}: {e}", stamp.display()))?)
}

/// Returns cargo's target directory.
pub fn target_dir(root: &Path) -> PathBuf {
    root.join(std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()))
}

/// Configures `cargo` for cross-compiling. Fails with a hint if the Rust target or the linker is
/// missing.
fn cross(arch: Arch, cargo: &mut Command) -> Result<()> {
    let (target, linker) = (arch.target(), arch.linker());
    let libdir =
        Command::new("rustc").args(["--print", "target-libdir", "--target", target]).output()?;
    if !Path::new(String::from_utf8_lossy(&libdir.stdout).trim()).is_dir() {
        let hint =
            format!("run `rustup target add {target}`, or build on a host of that architecture");
        return Err(format!(
            "--arch {}: the target {target} is not installed here: {hint}",
            arch.name()
        )
        .into());
    }
    let variable = format!("CARGO_TARGET_{}_LINKER", target.to_uppercase().replace('-', "_"));
    if std::env::var_os(&variable).is_none() {
        if Command::new(linker).arg("--version").output().is_err() {
            return Err(format!(
                "--arch {}: {linker} not found; install it or set {variable}",
                arch.name()
            )
            .into());
        }
        cargo.env(variable, linker);
    }
    Ok(())
}

/// Returns every `GLIBC_x.y` symbol version that appears in a binary.
fn glibc_versions(program: &[u8]) -> Vec<(u32, u32)> {
    const MARK: &[u8] = b"GLIBC_";
    let number = |bytes: &[u8]| -> Option<(u32, u32)> {
        let end = bytes.iter().position(|byte| !byte.is_ascii_digit() && *byte != b'.')?;
        let mut parts = std::str::from_utf8(&bytes[..end]).ok()?.split('.');
        Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
    };
    let starts = program.windows(MARK.len()).enumerate().filter(|(_, window)| *window == MARK);
    starts.filter_map(|(at, _)| number(&program[at + MARK.len()..])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn glibc_versions_compare_numerically() {
        assert_eq!(
            glibc_versions(b"..GLIBC_2.4\0GLIBC_2.34\0GLIBC_2.2.5\0GLIBC_PRIVATE\0").iter().max(),
            Some(&(2, 34))
        );
    }

    #[test]
    fn missing_binary_error_includes_path() {
        let error = Binaries::read(Path::new("/nowhere")).unwrap_err().to_string();
        assert!(error.contains("/nowhere/etcd") && error.contains("etcdutl"), "{error}");
    }
}
