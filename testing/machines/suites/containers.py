"""The container commands of etcd's tutorials, with containerd and runc."""

from contextlib import nullcontext

from lab.client import RESTART, Client, Writer
from lab.host import WORK, serve
from lab.machine import IMAGE, TAG, Machine
from lab.runner import exclusive
from lab.shell import wait_until

MACHINE = Machine(1)
CTR = "ctr -n k8s.io"
RUNC = "runc --root /run/containerd/runc/k8s.io"
CLIENT_URL = f"http://{MACHINE.address}:2379"
PEER_URL = f"http://{MACHINE.address}:2380"
MEMBER = f"--name node1 --initial-advertise-peer-urls {PEER_URL} --initial-cluster node1={PEER_URL}"
SERVER = f"""/usr/local/bin/etcd {MEMBER} --listen-peer-urls http://0.0.0.0:2380 \
    --advertise-client-urls {CLIENT_URL} --listen-client-urls http://0.0.0.0:2379"""
ETCDCTL = f"etcdctl --endpoints={CLIENT_URL}"
SERVICES = "/registry/services/specs/default"
DOCUMENT = '{\n  "kind": "Service",\n  "metadata": {"name": "kubernetes"}\n}'

fixture = nullcontext


def set_up(_):
    MACHINE.boot().start_containerd()
    MACHINE.run(f"{CTR} images import /shared/noshell.tar")


def volume(path):
    """Creates a directory, and returns the flag that mounts it at `path`."""
    MACHINE.run(f"mkdir -p /srv{path}")
    return f"--mount type=bind,src=/srv{path},dst={path},options=rbind:rw"


def start(name, options, command):
    """Starts a container, whose output goes to NAME.log."""
    line = f"exec {CTR} run --rm --net-host --seccomp {options} {name} {command}"
    return serve(name, ["on", MACHINE.name, "sh", "-c", line])


def stop(container):
    MACHINE.run(f"{CTR} tasks kill etcd")
    assert container.wait(RESTART) == 0, (WORK / "etcd.log").read_text()


def etcdctl(line):
    """Runs etcdctl in the server's container, and returns its output."""
    # `ctr tasks exec` of containerd 1.7 sometimes loses the output of a short command, even of `echo`.
    return MACHINE.run(f"{RUNC} exec etcd {ETCDCTL} {line}").stdout


@exclusive
def test_backup_and_restore_tutorial(_):
    options = f"{volume('/etcd-data')} {volume('/backup-data')} {IMAGE}"
    server = start("etcd", options, f"{SERVER} --data-dir=/etcd-data")
    client = Client([CLIENT_URL])
    client.wait_for("endpoint health")

    use_keys_and_leases()
    etcdctl("snapshot save /backup-data/snapshot.db")
    stop(server)
    MACHINE.run("rm -r /srv/etcd-data/*")

    # The tutorial's image started in /. Ours starts in /var/lib/etcd, as etcd's now does.
    restore = f"{ETCDCTL} snapshot restore /backup-data/snapshot.db {MEMBER}"
    script = f"/bin/sh -c '{restore} && mv /node1.etcd/* /etcd-data'"
    MACHINE.run(f"{CTR} run --rm --cwd / {options} restore {script}")

    server = start("etcd", options, f"{SERVER} --data-dir=/etcd-data")
    assert client.wait_for(f"get {SERVICES}/kubernetes --print-value-only") == f"{DOCUMENT}\n"
    stop(server)


def use_keys_and_leases():
    etcdctl("endpoint health")
    for number in [1, 2, 3]:
        assert etcdctl(f"put foo{number} bar{number}") == "OK\n"
    assert etcdctl("get --prefix --limit=2 foo --print-value-only") == "bar1\nbar2\n"
    assert etcdctl("get foo1 --print-value-only") == "bar1\n"

    etcdctl(f"put {SERVICES}/kubernetes '{DOCUMENT}'")
    assert DOCUMENT in etcdctl(f"get {SERVICES}/kubernetes")

    def is_put_watched():
        etcdctl(f"put {SERVICES}/other value")
        return f"PUT\n{SERVICES}/other\nvalue\n" in (WORK / "watch.log").read_text()

    watch = start("watch", IMAGE, f"{ETCDCTL} watch --prefix {SERVICES}")
    wait_until("the event", is_put_watched)
    MACHINE.run(f"{CTR} tasks kill watch")
    assert watch.wait(RESTART) == 2

    # A command with its own signal handler must still get to clean up.
    lock = start("lock", IMAGE, f"{ETCDCTL} lock --ttl 600 mutex")
    wait_until("the lock", lambda: "mutex/" in (WORK / "lock.log").read_text())
    MACHINE.run(f"{CTR} tasks kill lock")
    assert lock.wait(RESTART) == 0 and etcdctl("get --prefix mutex") == ""

    lease = etcdctl("lease grant 600").split()[1]
    etcdctl(f"put --lease {lease} leased value")
    etcdctl(f"lease revoke {lease}")
    assert etcdctl("get leased") == ""
    assert etcdctl("compaction 3") == "compacted revision 3\n"


@exclusive
def test_image_without_a_shell_as_nobody(_):
    data = "/var/lib/etcd/data"
    options = f"--read-only --user 65534:65534 {volume(data)} localhost/etcd:{TAG}-noshell"
    MACHINE.run(f"chown 65534 /srv{data}")
    server = start("etcd", options, f"{SERVER} --data-dir={data}")

    with Writer(Client([CLIENT_URL])) as writer, writer.step("restart", RESTART):
        stop(server)
        server = start("etcd", options, f"{SERVER} --data-dir={data}")
    stop(server)
