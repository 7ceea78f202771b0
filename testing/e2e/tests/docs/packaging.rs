//! Tests the release artifacts: tarball, Debian package, container image, systemd unit, certificate
//! script and Kubernetes examples. Tests that need root report themselves as skipped without it.

use oxetcd_e2e::paths::{oxetcd_binary, programs_dir, read_source, source};
use oxetcd_e2e::process::{Launch, free_ports, run, stdout_of, text};
use oxetcd_e2e::temp::TempDir;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);
const PROGRAMS: [&str; 4] = ["etcd", "etcd-dump-logs", "etcdctl", "etcdutl"];
/// A fixed `SOURCE_DATE_EPOCH` (2001-09-09) that cannot be confused with a real file time.
const EPOCH: &str = "1000000000";

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Returns whether this process can create mount and PID namespaces, which root in a container
/// often cannot. If not, reports a skip.
fn can_use_namespaces(purpose: &str) -> bool {
    let can_unshare = || {
        run(Command::new("unshare").args(["--mount", "--pid", "--fork", "true"])).status.success()
    };
    let supported = is_root() && is_installed("unshare") && can_unshare();
    if !supported {
        oxetcd_e2e::skipped!("{purpose} needs root and `unshare`");
    }
    supported
}

fn is_installed(program: &str) -> bool {
    Command::new(program)
        .arg("--version")
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .is_ok()
}

/// Returns a directory with `etcd`, `etcdctl` and `etcdutl`, stripped of debug info so that
/// archiving them is fast.
fn programs() -> &'static Path {
    static DIR: OnceLock<TempDir> = OnceLock::new();
    let dir = DIR.get_or_init(|| {
        let dir = TempDir::new("programs");
        let etcd = oxetcd_binary();
        let others = programs_dir();
        for (name, from) in [
            ("etcd", etcd),
            ("etcdctl", others.join("etcdctl")),
            ("etcdutl", others.join("etcdutl")),
            ("etcd-dump-logs", others.join("etcd-dump-logs")),
        ] {
            let to = dir.join(name);
            if !is_installed("strip")
                || !run(Command::new("strip").arg("-o").arg(&to).arg(&from)).status.success()
            {
                fs::copy(&from, &to).expect("failed to copy the file");
            }
        }
        dir
    });
    dir.path()
}

/// Runs `xtask release` for the given artifact kinds and returns the output directory.
fn release(label: &str, kinds: &[&str]) -> TempDir {
    let out = TempDir::new(label);
    let mut xtask = Command::new(programs_dir().join("xtask"));
    xtask.arg("release").args(kinds).arg("--out").arg(out.path()).arg("--bin-dir").arg(programs());
    stdout_of(xtask.env("SOURCE_DATE_EPOCH", EPOCH));
    out
}

/// Returns the only file in a directory whose name ends with `suffix`.
fn find_by_suffix(dir: &Path, suffix: &str) -> PathBuf {
    let names = fs::read_dir(dir)
        .expect("failed to list the directory")
        .map(|entry| entry.expect("failed to read a directory entry").path());
    let mut matching: Vec<PathBuf> =
        names.filter(|path| path.to_string_lossy().ends_with(suffix)).collect();
    assert_eq!(matching.len(), 1, "{suffix}: {matching:?}");
    matching.remove(0)
}

fn sha256_hex(file: &Path) -> String {
    let bytes = fs::read(file).unwrap_or_else(|e| panic!("{}: {e}", file.display()));
    Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect()
}

fn unpack(archive: &Path, to: &Path) {
    fs::create_dir_all(to).expect("failed to create the directory");
    stdout_of(Command::new("tar").arg("-xf").arg(archive).arg("-C").arg(to));
}

#[test]
fn tarball_is_reproducible_and_installs_as_in_tutorials() {
    oxetcd_e2e::long_test!();
    let out = release("tarball", &["tarball"]);
    let tarball = find_by_suffix(out.path(), ".tar.gz");
    let sums = fs::read_to_string(out.join("SHA256SUMS")).expect("failed to read the file");
    let name =
        tarball.file_name().expect("the path has no file name").to_string_lossy().into_owned();
    assert_eq!(sums, format!("{}  {name}\n", sha256_hex(&tarball)));
    assert!(name.starts_with("etcd-v3.7.5-oxetcd.") && name.contains("-linux-"), "{name}");
    assert_eq!(
        sha256_hex(&find_by_suffix(release("tarball-again", &["tarball"]).path(), ".tar.gz")),
        sha256_hex(&tarball)
    );

    // Install as the tutorials do, with `bin` standing in for /usr/local/bin. They move `etcd*`, so
    // only the binaries may match that pattern.
    let line = "tar -xf etcd-v*.tar.gz && mkdir bin && mv etcd-v*-linux-*/etcd* bin/ && ls bin && \
                ls etcd-v*/README.md";
    let shown = stdout_of(Command::new("sh").arg("-c").arg(line).current_dir(out.path()));
    assert_eq!(shown.lines().take(PROGRAMS.len()).collect::<BTreeSet<_>>(), PROGRAMS.into());
    let version = stdout_of(Command::new(out.join("bin/etcd")).arg("--version"));
    assert!(version.starts_with("etcd Version: 3.7.5\n"), "{version}");
    let dir = name.trim_end_matches(".tar.gz");
    for path in [
        "docs/reference/compatibility.md",
        "contrib/tls-setup/tls-setup",
        "LICENSE",
        "NOTICE",
        "SECURITY.md",
    ] {
        assert!(out.join(dir).join(path).is_file(), "{path} is not in the tarball");
    }
    assert_links(&out.join(dir), "README.md");
}

/// Asserts that every relative link in a Markdown document points to an existing file.
fn assert_links(root: &Path, document: &str) {
    let content = fs::read_to_string(root.join(document)).expect("failed to read the file");
    let links =
        content.split("](").skip(1).filter_map(|rest| rest.split_once(')')).map(|(link, _)| link);
    for link in links.filter(|link| !link.contains("://") && !link.starts_with('#')) {
        let path = link.split('#').next().unwrap_or_default();
        assert!(root.join(path).exists(), "{document} links to {path}, which is not there");
    }
}

#[test]
fn cross_release_reports_missing_target() {
    let other = if std::env::consts::ARCH == "x86_64" { "arm64" } else { "amd64" };
    let target =
        if other == "arm64" { "aarch64-unknown-linux-gnu" } else { "x86_64-unknown-linux-gnu" };
    let libdir =
        stdout_of(Command::new("rustc").args(["--print", "target-libdir", "--target", target]));
    if Path::new(libdir.trim()).is_dir() {
        oxetcd_e2e::skipped!("{target} is installed here");
        return;
    }
    let out = TempDir::new("other-arch");
    let mut xtask = Command::new(programs_dir().join("xtask"));
    let output = run(xtask.args(["release", "tarball", "--arch", other, "--out"]).arg(out.path()));
    let reason = text(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{reason}");
    assert!(
        reason.contains(&format!(
            "the target {target} is not installed here: run `rustup target add {target}`"
        )),
        "{reason}"
    );
}

#[test]
fn release_compiles_with_the_commit_time_unless_one_is_given() {
    let log = run(Command::new("git").current_dir(source("")).args(["log", "-1", "--format=%ct"]));
    if !log.status.success() {
        oxetcd_e2e::skipped!("the source is not a git checkout");
        return;
    }
    let commit_time = text(&log.stdout);

    // The stand-in for cargo prints its subcommand and the time, and fails every build.
    let dir = TempDir::new("build-time");
    let cargo = dir.join("cargo.sh");
    let script =
        "#!/bin/sh\n[ $1 = clean ] && exec echo clean\necho $1 $SOURCE_DATE_EPOCH\nexit 1\n";
    fs::write(&cargo, script).expect("failed to write the file");
    fs::set_permissions(&cargo, fs::Permissions::from_mode(0o755)).expect("failed to set the mode");

    let cargo_calls = |given: Option<&str>| {
        let mut xtask = Command::new(programs_dir().join("xtask"));
        xtask.args(["release", "tarball", "--out"]).arg(dir.path());
        xtask.env("CARGO", &cargo).env("CARGO_TARGET_DIR", dir.join("target"));
        match given {
            Some(time) => xtask.env("SOURCE_DATE_EPOCH", time),
            None => xtask.env_remove("SOURCE_DATE_EPOCH"),
        };
        text(&run(&mut xtask).stdout)
    };

    assert_eq!(cargo_calls(None), format!("build {commit_time}"));
    // Another time must not reuse what was compiled with the previous one.
    assert_eq!(cargo_calls(Some(EPOCH)), format!("clean\nbuild {EPOCH}\n"));
    assert_eq!(cargo_calls(Some(EPOCH)), format!("build {EPOCH}\n"));
}

/// CRI-O 1.34 and Podman do not assume that an image without a registry is on Docker Hub.
#[test]
fn image_names_include_a_registry() {
    let values: Value = yaml_serde::from_str(&read_source("contrib/helm/oxetcd/values.yaml"))
        .expect("invalid YAML");
    let mut names = Vec::new();
    for image in [&values["image"], &values["hooks"]["kubectlImage"]] {
        let field = |name: &str| image[name].as_str().expect("expected a JSON string");
        let name = format!("{}/{}", field("registry"), field("repository"));
        names.push(name.trim_start_matches('/').to_owned());
    }

    for (file, marker) in [
        ("packaging/Dockerfile", "FROM "),
        ("contrib/kubernetes/kubeadm-config.yaml", "imageRepository: "),
        ("contrib/kubernetes/statefulset.yaml", "image: "),
        ("contrib/kubernetes/static-pod.yaml", "image: "),
        ("contrib/kubernetes/backup-verify.yaml", "image: "),
    ] {
        let content = read_source(file);
        let found = content.lines().filter_map(|line| line.trim_start().strip_prefix(marker));
        names.extend(found.map(str::to_owned));
    }

    assert!(names.len() >= 7, "{names:?}");
    for name in names {
        let has_registry = name.split_once('/').is_some_and(|(host, _)| host.contains('.'));
        assert!(has_registry, "{name} names no registry");
    }
}

#[test]
fn debian_package_is_valid_and_installs() {
    oxetcd_e2e::long_test!();
    if !is_installed("dpkg-deb") {
        oxetcd_e2e::skipped!("dpkg-deb is not installed");
        return;
    }
    let out = release("deb", &["deb"]);
    let deb = find_by_suffix(out.path(), ".deb");
    let field = |name: &str| {
        stdout_of(Command::new("dpkg-deb").arg("-f").arg(&deb).arg(name)).trim().to_owned()
    };
    assert_eq!(field("Package"), "oxetcd");
    assert!(field("Version").starts_with("3.7.5+oxetcd"), "{}", field("Version"));
    assert!(field("Depends").starts_with("libc6 (>= 2."), "{}", field("Depends"));

    let root = out.join("root");
    stdout_of(Command::new("dpkg-deb").arg("-R").arg(&deb).arg(&root));
    assert_eq!(
        fs::read_to_string(root.join("DEBIAN/conffiles")).expect("failed to read the file"),
        "/etc/default/etcd\n"
    );
    assert_eq!(mode(&root.join("etc/default/etcd")), 0o640);
    for path in ["usr/lib/systemd/system/etcd.service", "usr/lib/sysusers.d/etcd.conf"] {
        assert_eq!(mode(&root.join(path)), 0o644, "{path}");
    }
    for path in [
        "usr/bin/etcd",
        "usr/bin/etcdctl",
        "usr/bin/etcdutl",
        "usr/bin/etcd-dump-logs",
        "DEBIAN/postinst",
        "DEBIAN/prerm",
        "DEBIAN/postrm",
    ] {
        assert_eq!(mode(&root.join(path)), 0o755, "{path}");
    }
    let completions = fs::read(root.join("usr/share/bash-completion/completions/etcdctl"))
        .expect("failed to read the file");
    assert_eq!(
        text(&completions),
        stdout_of(Command::new(programs().join("etcdctl")).args(["completion", "bash"]))
    );
    let manuals = fs::read_dir(source("docs/man")).map(|pages| {
        pages.map(|page| page.expect("failed to read a directory entry").path()).collect()
    });
    for page in manuals.unwrap_or_else(|_| Vec::new()) {
        let section =
            page.extension().expect("the man page has no section suffix").to_string_lossy();
        let name = page.file_name().expect("the path has no file name").to_string_lossy();
        let packed = root.join(format!("usr/share/man/man{section}/{name}.gz"));
        assert!(packed.is_file(), "{name} is not in the package");
    }
    for script in ["postinst", "prerm", "postrm"] {
        stdout_of(Command::new("sh").arg("-n").arg(root.join("DEBIAN").join(script)));
    }
    install(&deb, &out);
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap_or_else(|e| panic!("{}: {e}", path.display())).permissions().mode()
        & 0o7777
}

/// Installs, upgrades and purges the package with dpkg in a throwaway overlay of the host's root
/// file system. The upgrades find the settings world-readable, private, and with an override.
fn install(deb: &Path, out: &TempDir) {
    let script = format!(
        "set -e
         mount -t tmpfs none {folder} || exit 77
         mkdir {folder}/up {folder}/work {folder}/merged
         mount -t overlay overlay -o lowerdir=/,upperdir={folder}/up,workdir={folder}/work \
         {folder}/merged || exit 77
         mkdir -p {folder}/merged/tmp
         cp /proc/self/fd/3 {folder}/merged/tmp/oxetcd.deb
         exec chroot {folder}/merged sh -ec '
            command -v adduser >/dev/null || exit 77
            userdel etcd 2>/dev/null || true
            rm -rf /var/lib/etcd
            install_package() {{
                dpkg --force-depends --force-conflicts --force-overwrite -i /tmp/oxetcd.deb >&2
                stat -c \"%a %U:%G\" /etc/default/etcd
            }}
            upgrade_with_mode() {{
                chown root:root /etc/default/etcd
                chmod $1 /etc/default/etcd
                install_package
            }}
            install_package
            echo AWS_SECRET_ACCESS_KEY=secret >>/etc/default/etcd
            upgrade_with_mode 644
            upgrade_with_mode 600
            dpkg-statoverride --add root root 644 /etc/default/etcd >&2
            upgrade_with_mode 644
            etcd --version | head -1
            stat -c \"%a %U\" /var/lib/etcd
            getent passwd etcd | cut -d: -f1,6
            echo data > /var/lib/etcd/kept
            dpkg --purge oxetcd >&2
            ls /var/lib/etcd
            ls /etc/default/etcd /usr/bin/etcd 2>/dev/null || echo gone'",
        folder = out.join("overlay").display()
    );
    if !can_use_namespaces("installing the package") {
        return;
    }
    fs::create_dir(out.join("overlay")).expect("failed to create the directory");
    let line = format!("exec 3<{} && {script}", deb.display());
    let output = run(Command::new("unshare").args(["--mount", "sh", "-c", &line]));
    if output.status.code() == Some(77) {
        oxetcd_e2e::skipped!("installing the package needs overlay mounts and adduser");
        return;
    }
    assert!(output.status.success(), "{}\n{}", text(&output.stdout), text(&output.stderr));
    assert_eq!(
        text(&output.stdout),
        "640 root:etcd\n640 root:etcd\n600 root:root\n644 root:root\n\
         etcd Version: 3.7.5\n700 etcd\netcd:/var/lib/etcd\nkept\ngone\n"
    );
}

#[test]
fn systemd_unit_is_valid_and_uses_known_variables() {
    let unit = read_source("contrib/systemd/etcd.service");
    for line in [
        "Type=notify",
        "EnvironmentFile=-/etc/default/etcd",
        "User=etcd",
        "StateDirectoryMode=0700",
        "LimitNOFILE=65536",
    ] {
        assert!(unit.lines().any(|given| given == line), "no {line} in the unit");
    }
    for (variable, _) in variables(&unit).chain(variables(&read_source("packaging/debian/default")))
    {
        assert!(
            server_flags().contains(&flag_of(variable)),
            "{variable} does not correspond to a server flag"
        );
    }
    if !is_installed("systemd-analyze") {
        oxetcd_e2e::skipped!("systemd-analyze is not installed");
        return;
    }
    // Use an absolute `ExecStart` path, because `systemd-analyze` looks for the binary only in
    // systemd's search path.
    let dir = TempDir::new("unit");
    let file = dir.join("etcd.service");
    let program = format!("ExecStart={} $DAEMON_ARGS", programs().join("etcd").display());
    fs::write(&file, unit.replace("ExecStart=etcd $DAEMON_ARGS", &program))
        .expect("failed to write the file");
    let output = run(Command::new("systemd-analyze").args(["--man=no", "verify"]).arg(&file));
    let warnings = text(&output.stderr);
    let ours: Vec<&str> = warnings.lines().filter(|line| line.contains("etcd.service")).collect();
    assert!(ours.is_empty(), "{ours:#?}");
}

/// Returns the `ETCD_X=value` assignments in a file, including commented-out ones.
fn variables(file: &str) -> impl Iterator<Item = (&str, &str)> {
    let lines =
        file.lines().map(|line| line.trim_start_matches('#').trim_start_matches("Environment="));
    lines.filter(|line| line.starts_with("ETCD_")).filter_map(|line| line.split_once('='))
}

fn flag_of(variable: &str) -> String {
    variable.trim_start_matches("ETCD_").to_lowercase().replace('_', "-")
}

/// Returns the flag names listed by `etcd --help`.
fn server_flags() -> &'static BTreeSet<String> {
    static FLAGS: OnceLock<BTreeSet<String>> = OnceLock::new();
    FLAGS.get_or_init(|| {
        let help = stdout_of(Command::new(oxetcd_binary()).arg("--help"));
        let flags = help.lines().filter_map(|line| line.strip_prefix("  --")?.split(' ').next());
        flags.map(str::to_owned).collect()
    })
}

#[test]
fn server_notifies_systemd_when_ready() {
    let dir = TempDir::new("notify");
    let socket = UnixDatagram::bind(dir.join("notify")).expect("failed to bind the socket");
    socket.set_read_timeout(Some(TIMEOUT)).expect("failed to set the read timeout");
    let mut launch = Launch::new(&oxetcd_binary(), &dir.join("data"));
    launch.env.insert("NOTIFY_SOCKET".into(), dir.join("notify").display().to_string());
    let server = launch.start();

    // A slow start is preceded by progress reports.
    let mut message = [0; 256];
    while !message.starts_with(b"READY=1\n") {
        socket.recv(&mut message).unwrap_or_else(|e| panic!("{e}; log:\n{}", server.log()));
    }

    assert_eq!(mode(&dir.join("data")), 0o700);
}

/// Builds a root file system archive with the host's `sh` and `mv`, and the shared libraries that
/// they and the oxetcd binaries need.
fn rootfs(dir: &TempDir) -> PathBuf {
    let root = dir.join("base");
    fs::create_dir_all(root.join("bin")).expect("failed to create the directory");
    let mut needed: BTreeSet<PathBuf> = BTreeSet::new();
    let ours = PROGRAMS.map(|name| ("", programs().join(name)));
    for (name, program) in
        [("sh", "/bin/sh".into()), ("mv", "/bin/mv".into())].into_iter().chain(ours)
    {
        let output = stdout_of(Command::new("ldd").arg(&program));
        needed.extend(
            output.split_whitespace().filter(|word| word.starts_with('/')).map(PathBuf::from),
        );
        if !name.is_empty() {
            fs::copy(&program, root.join("bin").join(name)).expect("failed to copy the file");
        }
    }
    for library in needed {
        let to = root.join(library.strip_prefix("/").expect("the path should be absolute"));
        fs::create_dir_all(to.parent().expect("the path has no parent"))
            .expect("failed to create the directory");
        fs::copy(&library, to).expect("failed to copy the file");
    }
    let archive = dir.join("rootfs.tar.gz");
    stdout_of(Command::new("tar").arg("-czf").arg(&archive).arg("-C").arg(&root).arg("."));
    archive
}

/// Verifies an OCI image's digests, extracts its layers into `to` and returns its configuration.
fn extract_image(image: &Path, dir: &TempDir, to: &Path) -> Value {
    let layout = dir.join(&format!(
        "{}.d",
        image.file_name().expect("the path has no file name").to_string_lossy()
    ));
    unpack(image, &layout);
    let json = |path: &str| -> Value {
        serde_json::from_slice(
            &fs::read(layout.join(path)).unwrap_or_else(|e| panic!("{path}: {e}")),
        )
        .expect("invalid JSON")
    };
    assert_eq!(json("oci-layout")["imageLayoutVersion"], "1.0.0");
    let blob = |descriptor: &Value| -> String {
        let digest = descriptor["digest"].as_str().expect("expected a JSON string").to_owned();
        let path = format!("blobs/{}", digest.replace(':', "/"));
        let file = layout.join(&path);
        assert_eq!(format!("sha256:{}", sha256_hex(&file)), digest);
        assert_eq!(descriptor["size"], fs::metadata(&file).expect("failed to stat the file").len());
        path
    };
    let manifest = json(&blob(&json("index.json")["manifests"][0]));
    let config = json(&blob(&manifest["config"]));
    let layers = manifest["layers"].as_array().expect("expected a JSON array");
    let docker = &json("manifest.json")[0];
    assert_eq!(docker["Config"], blob(&manifest["config"]));

    // etcd-operator reads the tag as an etcd version.
    let tag = docker["RepoTags"][0].as_str().expect("expected a JSON string");
    assert!(tag.starts_with("localhost/etcd:3.7.5-oxetcd."), "{tag}");

    for (n, layer) in layers.iter().enumerate() {
        let path = blob(layer);
        assert_eq!(docker["Layers"][n], path);
        unpack(&layout.join(&path), to);
        let plain = run(Command::new("gzip").arg("-dc").arg(layout.join(&path))).stdout;
        let sum: String = Sha256::digest(plain).iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(config["rootfs"]["diff_ids"][n], format!("sha256:{sum}"));
    }
    config
}

/// Returns the PID of the only child process of `parent`.
fn child_of(parent: &Child) -> Pid {
    let id = parent.id();
    let children = fs::read_to_string(format!("/proc/{id}/task/{id}/children"))
        .expect("failed to read the file");
    Pid::from_raw(children.trim().parse().expect("expected exactly one child process"))
        .expect("invalid PID")
}

/// `.ci/machines` runs the images. This test checks their format, and covers `--rootfs`.
#[test]
fn container_images_have_the_layout_of_etcds() {
    oxetcd_e2e::long_test!();
    let dir = TempDir::new("image");
    let mut xtask = Command::new(programs_dir().join("xtask"));
    xtask.args(["release", "image", "--out"]).arg(dir.path()).arg("--bin-dir").arg(programs());
    xtask.arg("--rootfs").arg(rootfs(&dir));
    stdout_of(xtask.env("SOURCE_DATE_EPOCH", EPOCH));
    let (root, bare) = (dir.join("root"), dir.join("bare"));
    let config = extract_image(&find_by_suffix(dir.path(), "64.oci.tar"), &dir, &root);
    extract_image(&find_by_suffix(dir.path(), "-noshell.oci.tar"), &dir, &bare);
    assert_eq!(config["created"], "2001-09-09T01:46:40Z");
    assert_eq!(config["config"]["Cmd"], serde_json::json!(["/usr/local/bin/etcd"]));
    assert!(config["config"]["Entrypoint"].is_null());
    let ports: Vec<&String> = config["config"]["ExposedPorts"]
        .as_object()
        .expect("expected a JSON object")
        .keys()
        .collect();
    assert_eq!(ports, ["2379/tcp", "2380/tcp"]);
    assert!(!bare.join("bin").exists(), "the noshell image contains /bin");
    for name in PROGRAMS {
        assert_eq!(mode(&root.join("usr/local/bin").join(name)), 0o755);
        assert_eq!(mode(&bare.join("usr/local/bin").join(name)), 0o755);
    }
}

#[test]
fn tls_setup_generates_working_certificates() {
    oxetcd_e2e::long_test!();
    if !is_installed("openssl") {
        oxetcd_e2e::skipped!("openssl is not installed");
        return;
    }
    let dir = TempDir::new("tls-setup");
    let setup = |args: &[&str]| {
        let script = source("contrib/tls-setup/tls-setup");
        run(Command::new(script).current_dir(dir.path()).args(args))
    };
    for (args, reason) in [
        (&["127.0.0.1:2379"][..], "give hosts without a port"),
        (&["http://node"], "give hosts without scheme and port"),
        (&["--days", "soon"], "not a number of days"),
        (&["--user", "a/b"], "a name without"),
        (&["--client", "root#1"], "a name without"),
        (&["--renew"], "ca.crt is missing"),
        (&["--client", "app"], "ca.crt is missing"),
        (&["--oops"], "unknown flag"),
    ] {
        let output = setup(args);
        assert!(
            output.status.code() == Some(1) && text(&output.stderr).contains(reason),
            "{args:?}: {output:?}"
        );
        assert!(!dir.join("certs").exists(), "the failed run with {args:?} created files");
    }
    let created = setup(&["node-1.example.com,10.0.0.1", "fe80::1"]);
    assert!(created.status.success(), "{}", text(&created.stderr));
    for key in ["ca.key", "peer-ca.key", "server.key", "peer.key", "client.key"] {
        assert_eq!(mode(&dir.join("certs").join(key)), 0o600, "{key}");
    }
    let ca_digest = sha256_hex(&dir.join("certs/ca.crt"));

    let printed = text(&created.stdout);
    let (member, client) =
        printed.split_once("# etcdctl:").expect("the output has no etcdctl section");
    let flags: Vec<&str> =
        member.split_whitespace().filter(|word| word.starts_with("--")).collect();
    let mut launch =
        Launch::new(&oxetcd_binary(), &dir.join("data")).with_tls(true, true).with_flags(&flags);
    let server = launch.start();
    let put = |flags: &[&str]| {
        let mut etcdctl = Command::new(crate::tools::our_etcdctl());
        etcdctl
            .args(["--command-timeout=5s", "--endpoints", &server.client_url()])
            .args(flags)
            .args(["put", "a", "b"]);
        run(&mut etcdctl)
    };
    let client: Vec<&str> = client.split_whitespace().collect();
    assert_eq!(text(&put(&client).stdout), "OK\n");
    assert!(!put(&client[..1]).status.success(), "a put without a client certificate should fail");

    let peer_digest = sha256_hex(&dir.join("certs/peer.crt"));
    let refusal = text(&setup(&["--user", "app"]).stderr);
    assert!(refusal.contains("no longer be valid for node-1.example.com,10.0.0.1"), "{refusal}");
    assert_eq!(sha256_hex(&dir.join("certs/peer.crt")), peer_digest);

    // A second run issues new certificates from the same CA, which the running member reloads.
    assert!(setup(&["node-1.example.com,node-2.example.com,10.0.0.1,fe80::1"]).status.success());
    assert_eq!(sha256_hex(&dir.join("certs/ca.crt")), ca_digest);
    assert_eq!(text(&put(&client).stdout), "OK\n");

    // A renewal must not turn an application's certificate into root's.
    assert!(setup(&["--renew", "--user", "app"]).status.success());
    assert!(setup(&["--renew"]).status.success());
    let print_subject = ["x509", "-noout", "-subject", "-in", "certs/client.crt"];
    let subject = stdout_of(Command::new("openssl").current_dir(dir.path()).args(print_subject));
    assert!(subject.ends_with("app\n"), "{subject}");

    let beyond_ca = setup(&["--renew", "--days", "4000"]);
    assert!(text(&beyond_ca.stderr).contains("Rotate the CA"), "{beyond_ca:?}");

    fs::remove_file(dir.join("certs/ca.key")).expect("failed to remove the file");
    let output = setup(&[]);
    assert!(text(&output.stderr).contains("restore the key"), "{output:?}");
}

/// Collects etcd's argument lists from a Kubernetes manifest: container commands and kubeadm's
/// `extraArgs`.
fn command_lines(value: &Value, lines: &mut Vec<Vec<String>>) {
    let texts = |value: &Value| -> Vec<String> {
        value
            .as_array()
            .map_or(&[][..], Vec::as_slice)
            .iter()
            .filter_map(Value::as_str)
            .map(str::to_owned)
            .collect()
    };
    match value {
        Value::Object(fields) => {
            let words = [texts(&value["command"]), texts(&value["args"])].concat();
            if words.first().is_some_and(|program| program.ends_with("etcd")) {
                lines.push(words[1..].to_vec());
            }
            if let Some(extra) = fields.get("extraArgs").and_then(Value::as_array) {
                let flag = |arg: &Value| {
                    Some(format!("--{}={}", arg["name"].as_str()?, arg["value"].as_str()?))
                };
                lines.push(
                    extra
                        .iter()
                        .map(|arg| {
                            flag(arg).expect("an extra argument needs a string name and value")
                        })
                        .collect(),
                );
            }
            fields.values().for_each(|value| command_lines(value, lines));
        }
        Value::Array(values) => values.iter().for_each(|value| command_lines(value, lines)),
        _ => {}
    }
}

#[test]
fn kubernetes_examples_parse_and_use_valid_flags() {
    let mut seen = 0;
    for (file, expected_lines, kinds) in [
        ("kubeadm-config.yaml", 1, &["ClusterConfiguration"][..]),
        ("static-pod.yaml", 1, &["Pod"]),
        ("statefulset.yaml", 1, &["Service", "Service", "PodDisruptionBudget", "StatefulSet"]),
        ("servicemonitor.yaml", 0, &["ServiceMonitor"]),
        ("backup-verify.yaml", 0, &["CronJob"]),
    ] {
        let source = read_source(&format!("contrib/kubernetes/{file}"));
        let documents: Vec<Value> = yaml_serde::Deserializer::from_str(&source)
            .map(|document| {
                serde::Deserialize::deserialize(document).unwrap_or_else(|e| panic!("{file}: {e}"))
            })
            .collect();
        let found: Vec<&str> = documents
            .iter()
            .map(|document| document["kind"].as_str().expect("expected a JSON string"))
            .collect();
        assert_eq!(found, kinds, "{file}");
        assert!(documents.iter().all(|document| document["apiVersion"].is_string()), "{file}");
        let mut lines = Vec::new();
        documents.iter().for_each(|document| command_lines(document, &mut lines));
        assert_eq!(lines.len(), expected_lines, "{file}: {lines:?}");
        for line in lines {
            seen += line.len();
            assert_flags_accepted(file, &line);
        }
    }
    assert!(seen > 40, "{seen} flags");
    // Sanity check: a misspelled flag is detected.
    assert_eq!(parse(&["--listen-clients-urls=http://a:1".to_owned()]).0, Some(2));
}

/// Validates flags by running `etcd --version`, which parses all flags first. Returns the exit code
/// and stderr.
fn parse(flags: &[String]) -> (Option<i32>, String) {
    let output = run(Command::new(oxetcd_binary()).args(flags).arg("--version"));
    (output.status.code(), text(&output.stderr))
}

fn assert_flags_accepted(file: &str, line: &[String]) {
    for word in line {
        let name = word.trim_start_matches("--").split('=').next().unwrap_or_default();
        assert!(server_flags().contains(name), "{file}: unknown flag --{name}");
    }
    // Substitute the variables that Kubernetes would expand.
    let filled: Vec<String> = line
        .iter()
        .map(|word| {
            word.replace("$(POD_NAME)", "etcd-0")
                .replace("$(HOST)", "host")
                .replace("$(DOMAIN)", "domain")
        })
        .collect();
    assert!(
        !filled.iter().any(|word| word.contains("$(")),
        "{file}: undefined variable in {filled:?}"
    );
    let (code, reason) = parse(&filled);
    assert_eq!(code, Some(0), "{file}: {reason}");
}

/// The proxies need a SIGTERM handler, because the kernel drops signals that a container's PID 1
/// does not handle.
#[test]
fn proxy_running_as_pid_1_exits_on_sigterm() {
    if !can_use_namespaces("running as PID 1") {
        return;
    }
    for words in ["gateway start", "grpc-proxy start"] {
        let (listen, dead) = free_ports();
        let mut command = Command::new("unshare");
        command
            .args(["--pid", "--fork", "--kill-child"])
            .arg(oxetcd_binary())
            .args(words.split(' '));
        command
            .arg(format!("--listen-addr=127.0.0.1:{listen}"))
            .arg(format!("--endpoints=127.0.0.1:{dead}"));
        let mut unshare = command
            .stdin(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .expect("failed to run the command");
        let mut first = String::new();
        BufReader::new(unshare.stderr.take().expect("stdio should be piped"))
            .read_line(&mut first)
            .expect("read failed");
        assert!(first.starts_with('{'), "{first}");
        kill_process(child_of(&unshare), Signal::TERM).expect("failed to signal the process");
        assert_eq!(
            unshare.wait().expect("failed to wait for the process").code(),
            Some(2),
            "{words}"
        );
    }
}
