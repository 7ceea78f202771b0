//! Builds `etcd-vX-linux-ARCH.tar.gz`. As in etcd's tarball, the binaries are at the top of a
//! single directory.

use super::Release;
use super::tree::{Tree, gzip};
use crate::Result;

/// Files shipped with the binaries. None may start with `etcd`, because users install with the glob
/// `etcd-v*/etcd*`.
const EXTRA_FILES: [&str; 13] = [
    "README.md",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "SECURITY.md",
    "LICENSE",
    "NOTICE",
    "docs",
    "contrib",
    "examples",
    "packaging/README.md",
    "crates/server/README.md",
    "testing/bench/README.md",
    "crates/cmd/etcdctl/ui/vendor/LICENSES.txt",
];

/// Builds the tarball and returns its file name and contents.
pub fn make(release: &Release) -> Result<(String, Vec<u8>)> {
    let dir = release.stem();
    let mut tree = Tree::default();
    for (name, bytes) in release.binaries.iter() {
        tree.file(&format!("{dir}/{name}"), bytes, 0o755);
    }
    for path in EXTRA_FILES {
        release.copy(&mut tree, path, &format!("{dir}/{path}"))?;
    }
    Ok((format!("{dir}.tar.gz"), gzip(&tree.tar(release.time)?)?))
}
