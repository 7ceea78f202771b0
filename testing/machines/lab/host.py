"""Isolates the lab from the host, so that it leaves no process, mount, link or cgroup behind."""

import os
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from .shell import CACHE, run, wait_until

IS_ISOLATED = "OXETCD_MACHINES_WORK" in os.environ
# The files of this run. Machines see SHARED as /shared.
WORK = Path(os.environ.get("OXETCD_MACHINES_WORK", CACHE / f"oxetcd-machines-{os.getpid()}"))
SHARED = WORK / "shared"
# The address of the tests themselves. Machine N is 10.77.0.N.
GATEWAY = "10.77.0.254"
UNSHARE = "unshare --net --mount --pid --kill-child --mount-proc".split()
PROGRAMS = ["apt-get", "curl", "ip", "micromamba", "nsenter", "openssl", "unshare"]
SKIPPED = 3


def check_prerequisites():
    has_cgroup_v1 = Path("/sys/fs/cgroup/memory").is_dir()
    has_programs = all(map(shutil.which, PROGRAMS))
    if not (has_cgroup_v1 and has_programs and run([*UNSHARE, "true"], False).returncode == 0):
        print("SKIPPED: the machines need root, cgroup v1 and", ", ".join(PROGRAMS))
        sys.exit(SKIPPED)


def run_isolated(dist):
    """Runs this program again as PID 1 of new namespaces. Returns its exit status."""
    # A run that was killed with SIGKILL could not clean up.
    for work in CACHE.glob("oxetcd-machines-*"):
        owner = work.name.rpartition("-")[2]
        if not Path("/proc", owner).exists():
            clean_up(work)

    environment = {
        "OXETCD_MACHINES_CACHE": CACHE,
        "OXETCD_MACHINES_WORK": WORK,
        "HOME": WORK,
        "KUBECONFIG": SHARED / "admin.conf",
        "PATH": f"{SHARED}/bin:{WORK}/kubernetes/bin:{CACHE}/tools/bin:/usr/sbin:/usr/bin",
    }
    env = ["env", "-i", *(f"{name}={value}" for name, value in environment.items())]

    unpack(dist)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    child = subprocess.Popen([*UNSHARE, *env, sys.executable, *sys.argv])
    try:
        enter = f'nsenter -t {only_child(child.pid)} -n -m -p --wd="$PWD" {shlex.join(env)}'
        write_script(WORK / "enter", f'exec {enter} "$@"')
        return child.wait()
    finally:
        # timeout(1) signals this process twice.
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        child.kill()
        child.wait()
        clean_up(WORK)


def unpack(dist):
    """Verifies the artifacts, and copies them to SHARED under short names."""
    run("sha256sum --check SHA256SUMS", cwd=dist)
    (SHARED / "bin").mkdir(parents=True)

    for pattern, name in [
        ("*.deb", "oxetcd.deb"),
        ("*64.tar.gz", "oxetcd.tar.gz"),
        ("*64.oci.tar", "image.tar"),
        ("*-noshell.oci.tar", "noshell.tar"),
    ]:
        found = list(dist.glob(pattern))
        assert len(found) == 1, f"{dist} must have one {pattern}; run `cargo xtask release`"
        shutil.copy(found[0], SHARED / name)
    run("tar -xf oxetcd.tar.gz -C bin --strip-components 1 --wildcards '*64/etcdctl'", cwd=SHARED)

    write_script(SHARED / "bin/on", f"""init=$(cat "{WORK}/$1/init") && shift &&
exec nsenter -t "$init" -m -u -i -n -p env -i HOME=/root PATH=/usr/local/bin:/usr/sbin:/usr/bin "$@"
""")


def write_script(path, text):
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


def only_child(pid):
    children = Path(f"/proc/{pid}/task/{pid}/children")
    return int(wait_until(f"the child of process {pid}", children.read_text, timeout=30))


def remove_cgroups(name):
    """Removes the cgroups that match a pattern, once their processes have exited."""
    command = f"find /sys/fs/cgroup -type d '(' -name '{name}' -o -path '*/{name}/*' ')' -delete"
    wait_until(f"the removal of the cgroups {name}", lambda: run(command, False).returncode == 0)


def clean_up(work):
    remove_cgroups(f"{work.name}-*")
    run(["rm", "-rf", "--one-file-system", work])


def create_network():
    run(f"""ip link set lo up
        ip link add br0 address 02:00:00:00:00:fe type bridge
        ip address add {GATEWAY}/24 dev br0
        ip link set br0 up
        cd /proc/sys/net/ipv4
        echo 1 >ip_forward
        echo 0 | tee conf/*/send_redirects""")


def serve(name, argv):
    """Starts a program that runs until the lab ends."""
    with open(WORK / f"{name}.log", "a") as output:
        return subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
