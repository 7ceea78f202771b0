//! Builds reproducible release artifacts: a tarball, a Debian package and container images.
//!
//! No container daemon, debhelper or root access is needed. Files are owned by root, sorted by path, and timestamped with `SOURCE_DATE_EPOCH` or else the commit time. See packaging/README.md for usage.

mod binaries;
mod deb;
mod image;
mod tarball;
pub mod train;
mod tree;

use crate::Result;
use binaries::{Arch, Binaries, Guide};
use image::Base;
use sha2::{Digest as _, Sha256};
use std::path::{Path, PathBuf};
use std::process::Command;
use tree::Tree;

/// Usage text of `xtask release`.
pub const USAGE: &str = "xtask release [tarball] [deb] [image] [--arch amd64|arm64] [--out DIR] \
                         [--bin-dir DIR | --profile FILE] [--busybox FILE | --rootfs FILE]";
/// The etcd version that the release is compatible with. Included by path, because xtask generates code for the `api` crate and cannot depend on it.
#[allow(dead_code, reason = "xtask uses only part of this module")]
#[path = "../../../crates/api/src/version.rs"]
mod etcd_version;

/// The command-line options of `xtask release`.
#[derive(Debug, Default)]
struct Wish {
    kinds: Vec<Kind>,
    arch: Option<Arch>,
    out: Option<PathBuf>,
    bin_dir: Option<PathBuf>,
    profile: Option<PathBuf>,
    busybox: Option<PathBuf>,
    rootfs: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Tarball,
    Deb,
    Image,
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
pub fn run(words: &[&str]) -> Result<()> {
    let wish = Wish::parse(words)?;
    let root = root()?;
    let arch = wish.arch.map_or_else(Arch::here, Ok)?;
    if !arch.runs_here()
        && let Some(kind) = [Kind::Deb, Kind::Image].into_iter().find(|kind| wish.asks_for(*kind))
    {
        return Err(no_place(kind, arch).into());
    }
    let base = wish.asks_for(Kind::Image).then(|| Base::choose(wish.busybox.as_deref(), wish.rootfs.as_deref()));
    let base = base.transpose()?;
    let out = wish.out.clone().unwrap_or_else(|| root.join("target").join("dist"));
    std::fs::create_dir_all(&out).map_err(|e| format!("{}: {e}", out.display()))?;
    let profile = wish.profile.as_deref().map(train::find).transpose()?;
    let binaries = Binaries::read(&match &wish.bin_dir {
        Some(dir) => dir.clone(),
        None => binaries::build(&root, arch, profile.as_deref().map_or(Guide::None, Guide::Profile))?,
    })?;
    let release = Release { version: version(), arch, time: time(&root)?, binaries, root };
    let mut sums = Vec::new();
    for kind in [Kind::Tarball, Kind::Deb, Kind::Image].into_iter().filter(|kind| wish.asks_for(*kind)) {
        for (name, bytes) in release.make(kind, base.as_ref())? {
            let file = out.join(&name);
            std::fs::write(&file, &bytes).map_err(|e| format!("{}: {e}", file.display()))?;
            println!("{}", file.display());
            sums.push(format!("{}  {name}\n", hex(&bytes)));
        }
    }
    sums.sort_by(|a, b| a[64..].cmp(&b[64..]));
    std::fs::write(out.join("SHA256SUMS"), sums.concat())?;
    Ok(())
}

impl Wish {
    fn parse(words: &[&str]) -> Result<Wish> {
        let mut wish = Wish::default();
        let mut words = words.iter();
        while let Some(word) = words.next() {
            let mut value = || words.next().copied().ok_or_else(|| format!("{word} needs a value; usage: {USAGE}"));
            match *word {
                "tarball" => wish.kinds.push(Kind::Tarball),
                "deb" => wish.kinds.push(Kind::Deb),
                "image" => wish.kinds.push(Kind::Image),
                "--arch" => wish.arch = Some(Arch::parse(value()?)?),
                "--out" => wish.out = Some(value()?.into()),
                "--bin-dir" => wish.bin_dir = Some(value()?.into()),
                "--profile" => wish.profile = Some(value()?.into()),
                "--busybox" => wish.busybox = Some(value()?.into()),
                "--rootfs" => wish.rootfs = Some(value()?.into()),
                _ => return Err(format!("unknown argument {word:?}; usage: {USAGE}").into()),
            }
        }
        if wish.busybox.is_some() && wish.rootfs.is_some() {
            return Err("--busybox and --rootfs are mutually exclusive".into());
        }
        if wish.bin_dir.is_some() && wish.profile.is_some() {
            return Err("--profile cannot be used with --bin-dir, because those binaries are already built".into());
        }
        Ok(wish)
    }

    /// Returns whether to build this artifact. All are built if none was named.
    fn asks_for(&self, kind: Kind) -> bool {
        self.kinds.is_empty() || self.kinds.contains(&kind)
    }
}

impl Release {
    /// Builds one kind of artifact and returns the name and contents of each resulting file.
    fn make(&self, kind: Kind, base: Option<&Base>) -> Result<Vec<(String, Vec<u8>)>> {
        Ok(match (kind, base) {
            (Kind::Tarball, _) => vec![tarball::make(self)?],
            (Kind::Deb, _) => vec![deb::make(self)?],
            (Kind::Image, base) => image::make(self, base.ok_or("no base layer was selected for the image")?)?,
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

    /// Recursively copies a file or directory from the source tree to `to`. A missing source is skipped.
    fn copy(&self, tree: &mut Tree, from: &str, to: &str) -> Result<()> {
        let path = self.root.join(from);
        if path.is_dir() {
            let mut names: Vec<_> = std::fs::read_dir(&path)?.collect::<std::io::Result<_>>()?;
            names.sort_by_key(std::fs::DirEntry::file_name);
            for name in names {
                let name = name.file_name().into_string().map_err(|name| format!("file name {name:?} is not valid UTF-8"))?;
                // Skip the bytecode that running a Python example leaves behind.
                if name != "__pycache__" {
                    self.copy(tree, &format!("{from}/{name}"), &format!("{to}/{name}"))?;
                }
            }
        } else if path.exists() {
            let runs = std::os::unix::fs::PermissionsExt::mode(&path.metadata()?.permissions()) & 0o100 != 0;
            tree.file(to, self.source(from)?, if runs { 0o755 } else { 0o644 });
        }
        Ok(())
    }
}

/// Returns the error for an artifact that cannot be cross-built. Completions require running `etcdctl`, and shared libraries are copied from the host.
fn no_place(kind: Kind, arch: Arch) -> String {
    let (what, arch) = (if kind == Kind::Deb { "deb" } else { "image" }, arch.name());
    format!(
        "{what}: building it runs {arch} binaries, which this host cannot do; build on an {arch} host or use `release tarball`"
    )
}

/// Returns the root directory of the source tree.
fn root() -> Result<PathBuf> {
    Ok(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize()?)
}

fn version() -> String {
    format!("{}-oxetcd.{}", etcd_version::SERVER, env!("CARGO_PKG_VERSION"))
}

/// Returns the timestamp for archived files: `SOURCE_DATE_EPOCH` if set, otherwise the time of the last commit.
fn time(root: &Path) -> Result<u64> {
    if let Ok(text) = std::env::var("SOURCE_DATE_EPOCH") {
        return Ok(text.parse().map_err(|_| format!("SOURCE_DATE_EPOCH={text}: not a number of seconds"))?);
    }
    let git = Command::new("git").current_dir(root).args(["log", "-1", "--format=%ct"]).output();
    let said = git.ok().filter(|said| said.status.success());
    let seconds = said.and_then(|said| String::from_utf8_lossy(&said.stdout).trim().parse().ok());
    Ok(seconds
        .ok_or("failed to read the commit time because this is not a git checkout; set SOURCE_DATE_EPOCH")?)
}

fn hex(bytes: &[u8]) -> String {
    Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_words_are_told_with_the_right_ones() {
        for (words, why) in [
            (&["debs"][..], "unknown argument \"debs\""),
            (&["--out"], "--out needs a value"),
            (&["--arch", "riscv64"], "amd64, arm64"),
            (&["--busybox", "a", "--rootfs", "b"], "mutually exclusive"),
            (&["--bin-dir", "a", "--profile", "b"], "already built"),
        ] {
            let said = Wish::parse(words).unwrap_err().to_string();
            assert!(said.contains(why), "{words:?}: {said}");
        }
        let wish = Wish::parse(&["deb", "--arch", "arm64", "--out", "x"]).unwrap();
        assert!(wish.asks_for(Kind::Deb) && !wish.asks_for(Kind::Image));
        assert!(Wish::parse(&[]).unwrap().asks_for(Kind::Image));
    }

    #[test]
    fn a_release_is_named_after_both_versions() {
        let version = version();
        assert!(version.starts_with("3.") && version.ends_with(env!("CARGO_PKG_VERSION")), "{version}");
        assert!(etcd_version::Version::parse(&version).is_some(), "{version}");
    }
}
