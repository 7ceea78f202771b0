//! Builds container images without a daemon. Each is an archive in the OCI image layout, with an
//! additional `manifest.json` for loaders that expect Docker's format.
//!
//! ```text
//! oci-layout · index.json ─► manifest ─► config, layers (blobs/sha256/…)
//! manifest.json ────────────────────────► config, layers
//! ```
//! Like etcd's image, they have the binaries in /usr/local/bin, no entrypoint, `CMD etcd`, ports
//! 2379 and 2380, and no volume. The default image has a base layer with BusyBox and bash for shell
//! commands, and the `-noshell` image does not. The shared libraries that the binaries need come
//! from the host, unless `--rootfs` provides them.

use super::Release;
use super::tree::{Tree, gzip};
use crate::Result;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use std::path::{Path, PathBuf};
use std::process::Command;

const LAYER: &str = "application/vnd.oci.image.layer.v1.tar+gzip";
const CONFIG: &str = "application/vnd.oci.image.config.v1+json";
const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const INDEX: &str = "application/vnd.oci.image.index.v1+json";
/// Paths at which Debian installs a static busybox.
const BUSYBOX: [&str; 2] = ["/usr/bin/busybox", "/bin/busybox"];
/// The shell with which k0smotron starts its members.
const BASH: &str = "/bin/bash";
/// The busybox commands that the image provides for administration.
const APPLETS: [&str; 33] = [
    "awk", "base64", "cat", "chmod", "chown", "cp", "cut", "date", "df", "du", "env", "find",
    "grep", "gzip", "head", "hostname", "id", "kill", "ls", "mkdir", "mv", "nslookup", "ps", "rm",
    "sed", "sh", "sleep", "tail", "tar", "tee", "touch", "vi", "wget",
];
/// Contents of /etc/passwd. Includes `nobody` so that a member can run as a non-root user.
const PASSWD: &str = "root:x:0:0:root:/:/bin/sh\nnobody:x:65534:65534:nobody:/:/bin/false\n";
const GROUP: &str = "root:x:0:\nnogroup:x:65534:\n";
/// Contents of /etc/nsswitch.conf, which makes /etc/hosts take precedence over DNS.
const NSSWITCH: &str = "hosts: files dns\n";

/// The source of the container image's base layer, which provides `/bin/sh` and basic commands. The
/// `-noshell` image does not use it.
#[derive(Debug)]
pub enum Base {
    /// Path of a statically linked busybox binary.
    Busybox(PathBuf),
    /// Path of a root file system tarball, optionally gzipped, with a compatible C library.
    Rootfs(PathBuf),
}

impl Base {
    /// Selects the source of the image's base layer: `--rootfs` or `--busybox` if given, and
    /// otherwise the host's busybox.
    pub fn choose(busybox: Option<&Path>, rootfs: Option<&Path>) -> Result<Base> {
        let host_busybox = || BUSYBOX.into_iter().map(Path::new).find(|path| path.exists());
        match (rootfs, busybox.or_else(host_busybox)) {
            (Some(rootfs), _) => Ok(Base::Rootfs(rootfs.to_owned())),
            (None, Some(busybox)) => Ok(Base::Busybox(busybox.to_owned())),
            (None, None) => Err("image: no base layer to provide /bin/sh and mv; pass --busybox \
                                 FILE with a static busybox (Debian package busybox-static) or \
                                 --rootfs FILE with a root file system archive"
                .into()),
        }
    }
}

/// An image layer: the digest of the uncompressed tar and the gzipped blob.
#[derive(Debug)]
struct Layer {
    diff_id: String,
    blob: Vec<u8>,
}

impl Layer {
    fn new(tar: &[u8]) -> Result<Layer> {
        Ok(Layer { diff_id: digest(tar), blob: gzip(tar)? })
    }
}

/// Builds the images with and without a shell, and returns their file names and contents.
pub fn make(release: &Release, base: &Base) -> Result<Vec<(String, Vec<u8>)>> {
    let programs = Layer::new(&programs(release).tar(release.time)?)?;
    let runtime = runtime(release)?;
    let base_layer = match base {
        Base::Rootfs(file) => Layer::new(&rootfs(file)?)?,
        Base::Busybox(file) => {
            let mut tree = self::runtime(release)?;
            add_busybox(&mut tree, file)?;
            add_host_file(&mut tree, BASH, BASH)?;
            add_libraries(&mut tree, Path::new(BASH))?;
            Layer::new(&tree.tar(release.time)?)?
        }
    };
    let bare = Layer::new(&runtime.tar(release.time)?)?;
    let stem = release.stem();
    let tag = &release.version;
    Ok(vec![
        (format!("{stem}.oci.tar"), archive(release, tag, &[&base_layer, &programs])?),
        (
            format!("{stem}-noshell.oci.tar"),
            archive(release, &format!("{tag}-noshell"), &[&bare, &programs])?,
        ),
    ])
}

fn programs(release: &Release) -> Tree {
    let mut tree = Tree::default();
    for (name, bytes) in release.binaries.iter() {
        tree.file(&format!("usr/local/bin/{name}"), bytes, 0o755);
    }
    tree
}

/// Returns the minimal root file system: user and resolver configuration, /tmp, the working
/// directory and shared libraries.
fn runtime(release: &Release) -> Result<Tree> {
    let mut tree = Tree::default();
    tree.file("etc/passwd", PASSWD, 0o644);
    tree.file("etc/group", GROUP, 0o644);
    tree.file("etc/nsswitch.conf", NSSWITCH, 0o644);
    tree.dir("tmp", 0o1777);
    // As in etcd's image, any user can reach a volume that is mounted below this directory.
    tree.dir("var/lib/etcd", 0o755);

    for program in release.binaries.paths() {
        add_libraries(&mut tree, &program)?;
    }
    Ok(tree)
}

/// Copies the executable file `source` of the host to `path` in `tree`.
fn add_host_file(tree: &mut Tree, source: &str, path: &str) -> Result<()> {
    let bytes = std::fs::read(source).map_err(|e| format!("{source}: {e}"))?;
    tree.file(path.trim_start_matches('/'), bytes, 0o755);
    Ok(())
}

/// Copies the shared libraries that `program` needs from the host.
fn add_libraries(tree: &mut Tree, program: &Path) -> Result<()> {
    let output = Command::new("ldd").arg(program).output().map_err(|e| format!("ldd: {e}"))?;
    let listing = String::from_utf8_lossy(&output.stdout);

    if let Some(missing) = listing.lines().find(|line| line.contains("not found")) {
        let cause = "needs a shared library that is not installed";
        return Err(format!("{} {cause}: {}", program.display(), missing.trim()).into());
    }

    for (source, path) in place_libraries(&listing) {
        add_host_file(tree, source, &path)?;
    }
    Ok(())
}

/// Returns the path on the host and in the image of each library in a `listing` of ldd.
///
/// The image has no `ld.so.cache`, so its loader searches only the built-in directories. All
/// libraries therefore go beside the C library. The loader keeps the path that the program names.
fn place_libraries(listing: &str) -> Vec<(&str, String)> {
    let libraries = listing.lines().filter_map(|line| {
        let (library, _address) = line.trim().rsplit_once(" (")?;
        Some(library.split_once(" => ").unwrap_or((library, library)))
    });
    let libraries: Vec<_> = libraries.filter(|(_, source)| source.starts_with('/')).collect();

    let directory = libraries.iter().find_map(|(_, source)| source.strip_suffix("/libc.so.6"));
    let directory = Path::new(directory.unwrap_or("/lib"));
    let place = |(name, source)| (source, directory.join(name).display().to_string());
    libraries.into_iter().map(place).collect()
}

fn add_busybox(tree: &mut Tree, file: &Path) -> Result<()> {
    let bytes = std::fs::read(file).map_err(|e| format!("{}: {e}", file.display()))?;
    // A dynamically linked busybox would not start, because the image lacks its libraries.
    let ldd = Command::new("ldd").arg(file).output().map_err(|e| format!("ldd: {e}"))?;
    if ldd.status.success() && !String::from_utf8_lossy(&ldd.stdout).contains("statically linked") {
        let hint = "install the Debian package busybox-static";
        return Err(format!("{}: not a static busybox: {hint}", file.display()).into());
    }
    tree.file("bin/busybox", bytes, 0o755);
    for applet in APPLETS {
        tree.link(&format!("bin/{applet}"), "busybox");
    }
    Ok(())
}

/// Reads a root file system tarball, decompressing it if it is gzipped.
fn rootfs(file: &Path) -> Result<Vec<u8>> {
    let bytes = std::fs::read(file).map_err(|e| format!("{}: {e}", file.display()))?;
    if !bytes.starts_with(&[0x1f, 0x8b]) {
        return Ok(bytes);
    }
    let mut tar = Vec::new();
    std::io::Read::read_to_end(&mut flate2::read::GzDecoder::new(bytes.as_slice()), &mut tar)?;
    Ok(tar)
}

/// Packs the layers and metadata of an image into one tar archive.
fn archive(release: &Release, tag: &str, layers: &[&Layer]) -> Result<Vec<u8>> {
    let name = format!("localhost/etcd:{tag}");
    let mut tree = Tree::default();
    let mut blob = |media: &str, bytes: &[u8]| -> Value {
        let digest = digest(bytes);
        tree.file(&format!("blobs/{}", digest.replace(':', "/")), bytes, 0o644);
        json!({"mediaType": media, "digest": digest, "size": bytes.len()})
    };
    let config = blob(CONFIG, config(release, layers)?.to_string().as_bytes());
    let blobs: Vec<Value> = layers.iter().map(|layer| blob(LAYER, &layer.blob)).collect();
    let manifest =
        json!({"schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": blobs});
    let mut top = blob(MANIFEST, manifest.to_string().as_bytes());
    top["platform"] = json!({"os": "linux", "architecture": release.arch.name()});
    top["annotations"] = json!({"org.opencontainers.image.ref.name": name});
    let path = |blob: &Value| {
        format!("blobs/{}", blob["digest"].as_str().unwrap_or_default().replace(':', "/"))
    };
    let docker = json!([{
        "Config": path(&config), "RepoTags": [name], "Layers": blobs.iter().map(path).collect::<Vec<_>>(),
    }]);
    let index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": [top]});
    tree.file("index.json", index.to_string(), 0o644);
    tree.file("manifest.json", docker.to_string(), 0o644);
    tree.file("oci-layout", json!({"imageLayoutVersion": "1.0.0"}).to_string(), 0o644);
    tree.tar(release.time)
}

fn config(release: &Release, layers: &[&Layer]) -> Result<Value> {
    let created = jiff::Timestamp::from_second(i64::try_from(release.time)?)?.to_string();
    let diff_ids: Vec<&str> = layers.iter().map(|layer| layer.diff_id.as_str()).collect();
    Ok(json!({
        "created": created,
        "architecture": release.arch.name(),
        "os": "linux",
        "config": {
            "Env": ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"],
            "Cmd": ["/usr/local/bin/etcd"],
            "WorkingDir": "/var/lib/etcd/",
            "ExposedPorts": {"2379/tcp": {}, "2380/tcp": {}},
            "Labels": {
                "org.opencontainers.image.title": "oxetcd",
                "org.opencontainers.image.version": release.version,
                "org.opencontainers.image.licenses": "Apache-2.0",
            },
        },
        "rootfs": {"type": "layers", "diff_ids": diff_ids},
        "history": diff_ids.iter().map(|_| json!({"created": created, "created_by": "xtask release"})).collect::<Vec<_>>(),
    }))
}

fn digest(bytes: &[u8]) -> String {
    format!(
        "sha256:{}",
        Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect::<String>()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn library_of_another_toolchain_goes_beside_the_c_library() {
        let listing = "\tlinux-vdso.so.1 (0x00007fb73010e000)
            libgcc_s.so.1 => /opt/my tools/libgcc_s.so.1 (0x00007fb7300cf000)
            libc.so.6 => /lib64/libc.so.6 (0x00007fb72e21e000)
            /lib/ld-linux-aarch64.so.1 (0x00007fb730110000)\n";

        assert_eq!(
            place_libraries(listing),
            [
                ("/opt/my tools/libgcc_s.so.1", "/lib64/libgcc_s.so.1".into()),
                ("/lib64/libc.so.6", "/lib64/libc.so.6".into()),
                ("/lib/ld-linux-aarch64.so.1", "/lib/ld-linux-aarch64.so.1".into()),
            ]
        );
        assert_eq!(place_libraries("\tstatically linked\n"), []);
    }
}
