"""Installs Debian and Kubernetes into the cache, and builds the images that a node would pull."""

import fcntl
import hashlib
import io
import json
import os
import re
import shutil
import tarfile
from pathlib import Path

from .shell import CACHE, FIXTURES, ROOT, log, run

DEBIAN = CACHE / "debian"
DEBIAN_PACKAGES = """adduser busybox-static conntrack containerd containernetworking-plugins curl
    dbus ethtool iproute2 iptables mount openssl procps runc socat systemd systemd-sysv""".split()
# The first three would change the kernel, which is the host's.
MASKED_UNITS = """systemd-sysctl systemd-binfmt systemd-modules-load console-getty getty.target
    apt-daily.timer apt-daily-upgrade.timer fstrim.timer""".split()
# The releases of Kubernetes and Helm for each minor version. The two differ in rolling updates.
KUBERNETES = {"1.33": ("1.33.4", "3"), "1.34": ("1.34.3", "4")}
COREDNS = "1.8.4"
REPOSITORY = "localhost/k8s"
# conda-forge's Go programs need the loader, although ldd calls them static.
LOADER = "/lib64/ld-linux-x86-64.so.2"
DOWNLOAD_SECONDS = 1800


def install():
    """Creates whatever the cache lacks. Nothing else in the lab uses the network."""
    CACHE.mkdir(parents=True, exist_ok=True)
    with open(CACHE / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)

        cached("debian", DEBIAN_PACKAGES + MASKED_UNITS, install_debian)
        cached("debs", ["bookworm", "trixie"], download_debian_etcd)
        cached("tools", [f"coredns={COREDNS}", "minio-server", "age"], install_conda)
        for minor, (version, helm) in KUBERNETES.items():
            packages = [f"kubernetes-{part}={version}" for part in ["server", "client"]]
            cached(f"kubernetes-{minor}", [*packages, f"kubernetes-helm={helm}"], install_conda)

        sources = [Path(__file__), ROOT / ".ci/reference", FIXTURES / "bitnami/prestop.sh"]
        cached("images", [source.read_text() for source in sources], build_images)


def cached(name, inputs, create):
    """Calls `create(directory, inputs)`, unless it has already finished with the same inputs."""
    stamp = CACHE / f"{name}.done"
    digest = hashlib.sha256(repr(inputs).encode()).hexdigest()
    if stamp.exists() and stamp.read_text() == digest:
        return

    log(f"creating {CACHE / name}")
    stamp.unlink(missing_ok=True)
    run(["rm", "-rf", "--one-file-system", CACHE / name])
    create(CACHE / name, inputs)
    stamp.write_text(digest)


def install_conda(directory, packages):
    command = ["micromamba", "create", "--yes", "--prefix", directory, "--channel", "conda-forge"]
    run(command + packages, timeout=DOWNLOAD_SECONDS)


def install_debian(directory, _):
    if not shutil.which("debootstrap"):
        run("apt-get update; apt-get install --yes --no-install-recommends debootstrap")

    options = f"--variant=minbase --include={','.join(DEBIAN_PACKAGES)}"
    run(f"unshare --mount debootstrap {options} trixie {directory}", timeout=DOWNLOAD_SECONDS)
    in_debian(f"""apt-get clean
        update-alternatives --set iptables /usr/sbin/iptables-legacy
        update-alternatives --set ip6tables /usr/sbin/ip6tables-legacy
        systemctl disable containerd
        systemctl mask {' '.join(MASKED_UNITS)}""")


def download_debian_etcd(directory, releases):
    for release in releases:
        in_debian(f"""cd /tmp
            sed s/trixie/{release}/ /etc/apt/sources.list >sources.list
            apt-get -o Dir::Etc::SourceList=/tmp/sources.list update
            apt-get -o Dir::Etc::SourceList=/tmp/sources.list download etcd-server etcd-client
            rm -rf sources.list /var/lib/apt/lists/* /var/cache/apt/*.bin""")

        (directory / release).mkdir(parents=True)
        for package in DEBIAN.glob("tmp/*.deb"):
            name = package.name.partition("_")[0]
            package.rename(directory / release / f"{name}.deb")


def in_debian(script):
    return run(["chroot", DEBIAN, "sh", "-ec", script]).stdout


def build_images(directory, _):
    busybox = DEBIAN / "usr/bin/busybox"
    pause = {"Entrypoint": ["/sleep", "2147483647"], "User": "65535:65535"}
    for tag in ["3.10", "3.10.1"]:
        write_image(directory / "base", f"{REPOSITORY}/pause:{tag}", {"/sleep": busybox}, **pause)

    name = f"{REPOSITORY}/coredns:v{COREDNS}"
    files = {"/coredns": CACHE / "tools/bin/coredns"}
    write_image(directory / "base", name, files, Entrypoint=["/coredns"])

    for minor in KUBERNETES:
        files = {"/bin/kubectl": CACHE / f"kubernetes-{minor}/bin/kubectl"}
        write_image(directory / "chart", f"registry.k8s.io/kubectl:v{minor}.0", files)
        build_kubernetes_images(directory, minor)
    build_go_etcd_images(directory)


def build_kubernetes_images(directory, minor):
    version, _ = KUBERNETES[minor]
    programs = CACHE / f"kubernetes-{minor}/bin"

    for name in ["kube-apiserver", "kube-controller-manager", "kube-scheduler"]:
        files = {f"/bin/{name}": programs / name}
        write_image(directory / f"control-plane-{minor}", f"{REPOSITORY}/{name}:v{version}", files)

    files = {"/usr/local/bin/kube-proxy": programs / "kube-proxy"} | iptables_files()
    write_image(directory / f"node-{minor}", f"{REPOSITORY}/kube-proxy:v{version}", files)


def iptables_files():
    programs = "/usr/sbin/ip*tables /usr/sbin/ip*tables-save /usr/sbin/ip*tables-restore"
    paths = in_debian(f"ls {programs} /usr/lib/*/xtables/*.so").split()
    paths += libraries(in_debian(f"ldd {' '.join(paths)}"))

    targets = in_debian(f"realpath --relative-to=/ {' '.join(paths)}").split()
    return {path: DEBIAN / target for path, target in zip(paths, targets)}


def build_go_etcd_images(directory):
    reference = os.environ.get("OXETCD_REFERENCE")
    reference = reference or run([ROOT / ".ci/reference"], timeout=DOWNLOAD_SECONDS).stdout.strip()

    for minor in ["3.5", "3.6", "3.7"]:
        programs = Path(reference, minor)
        files = {f"/usr/local/bin/{name}": programs / name for name in ["etcd", "etcdctl"]}
        files |= {path: path for path in libraries(run(["ldd", programs / "etcd"], False).stdout)}

        version = run([programs / "etcd", "--version"]).stdout.split()[2]
        write_image(directory / f"go-{minor}", f"{REPOSITORY}/etcd:{version}-0", files)

        if minor != "3.7":
            files["/bin/sh"] = DEBIAN / "usr/bin/busybox"
            files["/opt/bitnami/scripts/etcd/prestop.sh"] = FIXTURES / "bitnami/prestop.sh"
            write_image(directory / "chart", f"bitnami/etcd:{minor}", files, Cmd=["etcd"])

    shutil.copy(Path(reference, "3.6/etcdutl"), directory / "go-3.6")


def go_etcd_tag(minor):
    """Returns the tag of Go etcd's image in kubeadm's form, such as 3.7.5-0."""
    [image] = CACHE.glob(f"images/go-{minor}/*.tar")
    return image.stem.removeprefix("etcd:")


def libraries(ldd_output):
    return sorted(set(re.findall(r"(/\S+) \(0x", ldd_output)))


def write_image(directory, name, files, **settings):
    """Writes an image in the format of `docker save`. `files` maps its paths to the host's."""
    files = {LOADER: LOADER} | files
    layer = tar({path[1:]: Path(source).read_bytes() for path, source in files.items()})

    config = {
        "architecture": "amd64",
        "os": "linux",
        "config": {"Env": ["PATH=/usr/local/bin:/usr/sbin:/bin"], **settings},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"]}]
    archive = tar({
        "layer.tar": layer,
        "config.json": json.dumps(config).encode(),
        "manifest.json": json.dumps(manifest).encode(),
    })

    directory.mkdir(parents=True, exist_ok=True)
    (directory / f"{Path(name).name}.tar").write_bytes(archive)


def tar(contents):
    output = io.BytesIO()
    with tarfile.open(fileobj=output, mode="w") as archive:
        for path, data in contents.items():
            header = tarfile.TarInfo(path)
            header.mode = 0o755
            header.size = len(data)
            archive.addfile(header, io.BytesIO(data))
    return output.getvalue()
