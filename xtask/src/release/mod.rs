//! Builds reproducible release artifacts: a tarball, a Debian package, container images and an
//! SBOM.
//!
//! No container daemon, debhelper or root access is needed. Files are owned by root, sorted by
//! path, and timestamped with `SOURCE_DATE_EPOCH` or else the commit time. The compiler gets the
//! same time. See packaging/README.md for usage.

mod binaries;
mod deb;
mod image;
mod sbom;
mod tarball;
pub mod train;
mod tree;

use crate::Result;
use binaries::{Arch, Binaries, Pgo};
use image::Base;
use sha2::{Digest as _, Sha256};
use std::path::{Path, PathBuf};
use std::process::Command;
use tree::Tree;

/// Usage text of `xtask release`.
pub const USAGE: &str = "xtask release [tarball] [deb] [image] [sbom] [--arch amd64|arm64] \
                         [--out DIR] [--bin-dir DIR | --profile FILE] \
                         [--busybox FILE | --rootfs FILE]";
/// The etcd version that the release is compatible with. Included by path, because xtask generates
/// code for the `api` crate and cannot depend on it.
#[allow(dead_code, reason = "xtask uses only part of this module")]
#[path = "../../../crates/core/api/src/version.rs"]
mod etcd_version;

/// The command-line options of `xtask release`.
#[derive(Debug, Default)]
struct Options {
    kinds: Vec<Artifact>,
    arch: Option<Arch>,
    out: Option<PathBuf>,
    bin_dir: Option<PathBuf>,
    profile: Option<PathBuf>,
    busybox: Option<PathBuf>,
    rootfs: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Artifact {
    Tarball,
    Deb,
    Image,
    Sbom,
}

/// The inputs shared by all release artifacts.
#[derive(Debug)]
struct Release {
    root: PathBuf,
    /// The etcd and oxetcd versions combined, such as `3.7.5-oxetcd.0.1.0`.
    version: String,
    arch: Arch,
    /// Modification time of every archived file, in seconds since the Unix epoch.
    time: u64,
    binaries: Binaries,
}

/// Builds the requested artifacts and their `SHA256SUMS` file.
///
/// # Errors
/// Fails on invalid arguments, a missing Rust target, a build failure or missing files.
pub fn run(args: &[&str]) -> Result<()> {
    let options = Options::parse(args)?;
    let root = root()?;
    let arch = options.arch.map_or_else(Arch::host, Ok)?;
    if !arch.is_host()
        && let Some(kind) =
            [Artifact::Deb, Artifact::Image].into_iter().find(|kind| options.includes(*kind))
    {
        return Err(cross_build_error(kind, arch).into());
    }
    let base = options
        .includes(Artifact::Image)
        .then(|| Base::choose(options.busybox.as_deref(), options.rootfs.as_deref()));
    let base = base.transpose()?;
    let out = options.out.clone().unwrap_or_else(|| root.join("target").join("dist"));
    std::fs::create_dir_all(&out).map_err(|e| format!("{}: {e}", out.display()))?;
    let profile = options.profile.as_deref().map(train::find).transpose()?;
    let time = time(&root)?;
    let pgo = profile.as_deref().map_or(Pgo::None, Pgo::Use);
    let binaries = Binaries::read(&match &options.bin_dir {
        Some(dir) => dir.clone(),
        None => binaries::build(&root, arch, pgo, time)?,
    })?;
    let release = Release { version: version(), arch, time, binaries, root };
    let mut sums = Vec::new();
    for kind in [Artifact::Tarball, Artifact::Deb, Artifact::Image, Artifact::Sbom]
        .into_iter()
        .filter(|kind| options.includes(*kind))
    {
        for (name, bytes) in release.make(kind, base.as_ref())? {
            let file = out.join(&name);
            std::fs::write(&file, &bytes).map_err(|e| format!("{}: {e}", file.display()))?;
            println!("{}", file.display());
            sums.push(format!("{}  {name}\n", sha256_hex(&bytes)));
        }
    }
    sums.sort_by(|a, b| a[64..].cmp(&b[64..]));
    std::fs::write(out.join("SHA256SUMS"), sums.concat())?;
    Ok(())
}

impl Options {
    fn parse(args: &[&str]) -> Result<Options> {
        let mut options = Options::default();
        let mut args = args.iter();
        while let Some(arg) = args.next() {
            let mut value = || {
                args.next().copied().ok_or_else(|| format!("{arg} needs a value; usage: {USAGE}"))
            };
            match *arg {
                "tarball" => options.kinds.push(Artifact::Tarball),
                "deb" => options.kinds.push(Artifact::Deb),
                "image" => options.kinds.push(Artifact::Image),
                "sbom" => options.kinds.push(Artifact::Sbom),
                "--arch" => options.arch = Some(Arch::parse(value()?)?),
                "--out" => options.out = Some(value()?.into()),
                "--bin-dir" => options.bin_dir = Some(value()?.into()),
                "--profile" => options.profile = Some(value()?.into()),
                "--busybox" => options.busybox = Some(value()?.into()),
                "--rootfs" => options.rootfs = Some(value()?.into()),
                _ => return Err(format!("unknown argument {arg:?}; usage: {USAGE}").into()),
            }
        }
        if options.busybox.is_some() && options.rootfs.is_some() {
            return Err("--busybox and --rootfs are mutually exclusive".into());
        }
        if options.bin_dir.is_some() && options.profile.is_some() {
            return Err("--profile cannot be used with --bin-dir, because those binaries are \
                        already built"
                .into());
        }
        Ok(options)
    }

    /// Returns whether to build this artifact. All are built if none was named.
    fn includes(&self, kind: Artifact) -> bool {
        self.kinds.is_empty() || self.kinds.contains(&kind)
    }
}

impl Release {
    /// Builds one kind of artifact and returns the name and contents of each resulting file.
    fn make(&self, kind: Artifact, base: Option<&Base>) -> Result<Vec<(String, Vec<u8>)>> {
        Ok(match (kind, base) {
            (Artifact::Tarball, _) => vec![tarball::make(self)?],
            (Artifact::Deb, _) => vec![deb::make(self)?],
            (Artifact::Sbom, _) => vec![sbom::make(self)?],
            (Artifact::Image, base) => {
                image::make(self, base.ok_or("no base layer was selected for the image")?)?
            }
        })
    }

    /// Returns the base name of artifact files: `etcd-v<version>-linux-<arch>`.
    fn stem(&self) -> String {
        format!("etcd-v{}-linux-{}", self.version, self.arch.name())
    }

    /// Reads a file of the source tree.
    fn source(&self, path: &str) -> Result<Vec<u8>> {
        let file = self.root.join(path);
        Ok(std::fs::read(&file).map_err(|e| format!("{}: {e}", file.display()))?)
    }

    /// Recursively copies a file or directory from the source tree to `to`. A missing source is
    /// skipped.
    fn copy(&self, tree: &mut Tree, from: &str, to: &str) -> Result<()> {
        let path = self.root.join(from);
        if path.is_dir() {
            let mut names: Vec<_> = std::fs::read_dir(&path)?.collect::<std::io::Result<_>>()?;
            names.sort_by_key(std::fs::DirEntry::file_name);
            for name in names {
                let name = name
                    .file_name()
                    .into_string()
                    .map_err(|name| format!("file name {name:?} is not valid UTF-8"))?;
                // Skip the bytecode that running a Python example leaves behind.
                if name != "__pycache__" {
                    self.copy(tree, &format!("{from}/{name}"), &format!("{to}/{name}"))?;
                }
            }
        } else if path.exists() {
            let is_executable =
                std::os::unix::fs::PermissionsExt::mode(&path.metadata()?.permissions()) & 0o100
                    != 0;
            tree.file(to, self.source(from)?, if is_executable { 0o755 } else { 0o644 });
        }
        Ok(())
    }
}

/// Returns the error for a Debian package or container image requested for another architecture.
/// The package's shell completions come from running `etcdctl`, and the image's shared libraries
/// are copied from the host.
fn cross_build_error(kind: Artifact, arch: Arch) -> String {
    let (artifact, arch) = (if kind == Artifact::Deb { "deb" } else { "image" }, arch.name());
    format!(
        "{artifact}: building it runs {arch} binaries, which this host cannot do; build on an \
         {arch} host or use `release tarball`"
    )
}

/// Returns the root directory of the source tree.
fn root() -> Result<PathBuf> {
    Ok(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize()?)
}

fn version() -> String {
    format!("{}-oxetcd.{}", etcd_version::SERVER, env!("CARGO_PKG_VERSION"))
}

/// Returns the timestamp for the build and for archived files: `SOURCE_DATE_EPOCH` if set,
/// otherwise the time of the last commit.
fn time(root: &Path) -> Result<u64> {
    if let Ok(text) = std::env::var("SOURCE_DATE_EPOCH") {
        return Ok(text
            .parse()
            .map_err(|_| format!("SOURCE_DATE_EPOCH={text}: not a number of seconds"))?);
    }
    let git = Command::new("git").current_dir(root).args(["log", "-1", "--format=%ct"]).output();
    let output = git.ok().filter(|output| output.status.success());
    let seconds =
        output.and_then(|output| String::from_utf8_lossy(&output.stdout).trim().parse().ok());
    Ok(seconds.ok_or(
        "failed to read the commit time because this is not a git checkout; set SOURCE_DATE_EPOCH",
    )?)
}

fn sha256_hex(bytes: &[u8]) -> String {
    Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_arguments_are_rejected() {
        for (args, expected) in [
            (&["debs"][..], "unknown argument \"debs\""),
            (&["--out"], "--out needs a value"),
            (&["--arch", "riscv64"], "amd64, arm64"),
            (&["--busybox", "a", "--rootfs", "b"], "mutually exclusive"),
            (&["--bin-dir", "a", "--profile", "b"], "already built"),
        ] {
            let error = Options::parse(args).unwrap_err().to_string();
            assert!(error.contains(expected), "{args:?}: {error}");
        }
        let options = Options::parse(&["deb", "--arch", "arm64", "--out", "x"]).unwrap();
        assert!(options.includes(Artifact::Deb) && !options.includes(Artifact::Image));
        assert!(Options::parse(&[]).unwrap().includes(Artifact::Image));
    }

    #[test]
    fn version_combines_etcd_and_oxetcd_versions() {
        let version = version();
        assert!(
            version.starts_with("3.") && version.ends_with(env!("CARGO_PKG_VERSION")),
            "{version}"
        );
        assert!(etcd_version::Version::parse(&version).is_some(), "{version}");
    }
}
