"""A Debian 13 machine with systemd and, optionally, containerd."""

import os
import re
import signal
from pathlib import Path

from .downloads import DEBIAN, REPOSITORY
from .host import GATEWAY, WORK, only_child, remove_cgroups, serve
from .shell import ROOT, run, wait_until

TAG = re.search("appVersion: (.*)", (ROOT / "contrib/helm/oxetcd/Chart.yaml").read_text())[1]
# The name that the chart and the examples use.
IMAGE = f"registry.example.com/oxetcd/etcd:{TAG}"

CONTAINERD_CONFIG = f"""version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{REPOSITORY}/pause:3.10.1"
# Lowering the score needs CAP_SYS_RESOURCE, which root in a container lacks.
restrict_oom_score_adj = true
disable_apparmor = true
cni.bin_dir = "/usr/lib/cni"
"""


class Machine:
    """The machine nodeN. Its state is in files, so any process in the lab can control it."""

    def __init__(self, number):
        self.number = number
        self.name = f"node{number}"
        self.address = f"10.77.0.{number}"
        self.pod_subnet = f"10.244.{number}.0/24"
        self.directory = WORK / self.name

    def boot(self):
        """Starts the machine, and waits until it accepts commands. It keeps its earlier files."""
        if not self.directory.exists():
            run(f"mkdir -p {self.directory}/{{upper,work,root}}")
            run(["cp", "-a", DEBIAN / "var", self.directory])

        outer = serve(self.name, [Path(__file__).with_name("boot.sh"), self.name, self.address])
        wait_until("the namespaces", lambda: program_of(outer.pid) == "unshare", timeout=30)
        init = only_child(outer.pid)
        self.connect(init)

        # Before systemd starts, a command would still see the host's files.
        wait_until("systemd", lambda: program_of(init) == "systemd", timeout=30)
        (self.directory / "init").write_text(str(init))
        self.wait_for("systemctl is-active basic.target")
        return self

    def connect(self, init):
        # A fixed MAC address keeps the neighbors' ARP entries valid after a reboot.
        peer = f"name eth0 address 02:00:00:00:00:{self.number:02x} netns {init}"
        run(f"""ip link add {self.name} master br0 up type veth peer {peer}
            ip route replace {self.pod_subnet} via {self.address}""")

        # As with Calico, packets for the address of a deleted pod vanish.
        run(["nsenter", "-n", "-t", str(init), "sh", "-ec", f"""ip link set lo up
            ip address add {self.address}/24 dev eth0
            ip link set eth0 up
            echo 1 >/proc/sys/net/ipv4/ip_forward
            ip route add blackhole {self.pod_subnet}
            ip route add default via {GATEWAY}"""])

    def halt(self):
        """Stops the machine like a power cut, except that the page cache survives."""
        init = self.directory / "init"
        run(f"ip link delete {self.name}")
        os.kill(int(init.read_text()), signal.SIGKILL)
        init.unlink()
        remove_cgroups(f"{WORK.name}-{self.name}")

    def run(self, script, check=True, **options):
        return run(["on", self.name, "bash", "-eo", "pipefail", "-c", script], check, **options)

    def wait_for(self, script, **options):
        """Repeats a script until it succeeds."""
        what = f"`{script}` on {self.name}"
        wait_until(what, lambda: self.run(script, False).returncode == 0, **options)

    def write(self, path, text):
        self.run(f"mkdir -p {Path(path).parent}; cat >{path}", input=text)

    def start_containerd(self):
        """Starts containerd, and imports the release's image as IMAGE."""
        self.write("/etc/containerd/config.toml", CONTAINERD_CONFIG)
        self.run(f"""systemctl enable --now containerd
            ctr -n k8s.io images import /shared/image.tar
            ctr -n k8s.io images tag localhost/etcd:{TAG} {IMAGE}""")

    def import_images(self, *groups):
        """Imports the images in these subdirectories of the cache."""
        for group in groups:
            self.run(f"ls /cache/images/{group}/*.tar | xargs -n 1 ctr -n k8s.io images import")


def program_of(pid):
    return Path(f"/proc/{pid}/comm").read_text().strip()
