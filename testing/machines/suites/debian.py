"""The Debian package and the unit under systemd."""

import itertools
import re
import time
from contextlib import contextmanager
from pathlib import Path

from lab.client import FAILOVER, RESTART, Client, Writer
from lab.machine import Machine
from lab.shell import documented, log, wait_until

INSTALL = "dpkg --force-confold --install /shared/oxetcd.deb"
# systemd's default start timeout of 90 seconds, and time to unpack or to boot.
START_LIMIT_SECONDS = 120
WATCHDOG_SECONDS = 10
SHORT_WATCHDOG = f"OXETCD_WATCHDOG_USEC={WATCHDOG_SECONDS}000000"

machine_numbers = itertools.count(1)


def set_up(_):
    pass


@contextmanager
def fixture(_):
    """Provides a function that boots a new machine."""
    machines = []

    def boot():
        machines.append(Machine(next(machine_numbers)).boot())
        return machines[-1]

    try:
        yield boot
    except Exception:
        for machine in machines:
            log(machine.run("journalctl -u etcd -n 20", False).stdout)
        raise
    for machine in machines:
        machine.halt()


def configure(machines, *settings):
    """Configures the machines as one cluster, and returns a client for it."""
    members = ",".join(f"{machine.name}=http://{machine.address}:2380" for machine in machines)
    for machine in machines:
        lines = [
            f"ETCD_LISTEN_CLIENT_URLS=http://{machine.address}:2379",
            f"ETCD_ADVERTISE_CLIENT_URLS=http://{machine.address}:2379",
            f"ETCD_LISTEN_PEER_URLS=http://{machine.address}:2380",
            f"ETCD_INITIAL_ADVERTISE_PEER_URLS=http://{machine.address}:2380",
            f"ETCD_INITIAL_CLUSTER={members}",
            *settings,
        ]
        machine.write("/etc/default/etcd", "\n".join(lines) + "\n")
    return Client([f"http://{machine.address}:2379" for machine in machines])


def start_together(machines):
    for machine in machines:
        machine.run("systemctl enable --now --no-block etcd")
    for machine in machines:
        machine.wait_for("systemctl is-active etcd")


def unit(machine, name):
    return machine.run(f"systemctl show etcd --value --property {name}").stdout.strip()


def test_cluster_from_debians_etcd(boot):
    machines = [boot(), boot(), boot()]
    for machine in machines:
        machine.run("""dpkg --install /cache/debs/trixie/*.deb
            systemctl stop etcd
            rm -r /var/lib/etcd/default""")
    client = configure(machines, "ETCD_AUTOPILOT=true", SHORT_WATCHDOG)
    start_together(machines)
    client.run("put canary CANARY-CANARY")

    with Writer(client) as writer:
        with writer.step("replacement of etcd-server"):
            for machine in machines:
                machine.run(f"{INSTALL}; systemctl start etcd; dpkg --purge etcd-server")

        with writer.step("package upgrade"):
            for machine in machines:
                old_pid = unit(machine, "MainPID")
                machine.run(f"{INSTALL}; systemctl is-active etcd")
                assert unit(machine, "MainPID") != old_pid

        survive_process_faults(machines, writer)
        survive_disk_faults(machines, writer)

    for machine in machines:
        machine.run("dpkg --purge oxetcd; test -f /var/lib/etcd/default/member/snap/db")
        assert unit(machine, "ActiveState") == "inactive"


def survive_process_faults(machines, writer):
    by_name = {machine.name: machine for machine in machines}

    # Only the watchdog ends a frozen member.
    for signal in ["KILL", "STOP"]:
        leader = by_name[writer.client.leader()]
        restarts = unit(leader, "NRestarts")
        with writer.step(f"SIG{signal} to the leader", FAILOVER):
            leader.run(f"systemctl kill --signal {signal} etcd")
            wait_until("a restart", lambda: unit(leader, "NRestarts") != restarts, timeout=60)
            leader.wait_for("systemctl is-active etcd")
    assert sum(int(unit(machine, "NRestarts")) for machine in machines) == 2

    with writer.step("power cut of all machines", RESTART):
        for machine in machines:
            machine.halt()
        for machine in machines:
            machine.boot()
        writer.client.wait_for("endpoint health")


def survive_disk_faults(machines, writer):
    with writer.step("repair within the unit's sandbox"):
        machines[2].run("""systemctl stop etcd
            cd /var/lib/etcd/default/member
            for offset in $(grep -obUa CANARY-CANARY snap/db | cut -d : -f 1); do
                printf X | dd of=snap/db bs=1 seek=$offset conv=notrunc
            done
            systemctl start etcd""")
        value = writer.client.wait_for("get canary", writer.client.endpoints[2])
        assert value == "canary\nCANARY-CANARY\n"
        machines[2].run("test -d /var/lib/etcd/default/member/damaged")
        assert unit(machines[2], "NRestarts") == "0"

    with writer.step("lost disk"):
        machines[1].run("systemctl stop etcd; rm -r /var/lib/etcd; systemctl start etcd")
        assert len(writer.client.voters()) == 3


def start_without_quorum(boot):
    """Starts two members and stops the second. Returns both machines and a client."""
    machines = [boot(), boot()]
    for machine in machines:
        machine.run(INSTALL)
    client = configure(machines, SHORT_WATCHDOG, "ETCD_SCRUB_INTERVAL=5s")
    start_together(machines)

    # Scrubbing this data must not count as progress of a start.
    for _ in range(20):
        client.run(f"put key {'x' * 100_000}")
    client.run("put key value")
    machines[1].run("systemctl stop etcd")
    return *machines, client


def assert_quorum_returns(survivor, stopped, client):
    stopped.run("systemctl start etcd", timeout=RESTART)
    survivor.wait_for("systemctl is-active etcd", timeout=RESTART)
    assert client.run("get key").stdout == "key\nvalue\n"


def test_upgrade_finishes_without_a_quorum(boot):
    survivor, stopped, client = start_without_quorum(boot)

    # A restart would not bring the quorum back, so the watchdog must leave the member alone.
    time.sleep(3 * WATCHDOG_SECONDS)
    assert unit(survivor, "NRestarts") == "0"

    assert "etcd is not ready" in survivor.run(INSTALL, timeout=START_LIMIT_SECONDS).stderr
    assert_quorum_returns(survivor, stopped, client)


def test_boot_finishes_without_a_quorum(boot):
    survivor, stopped, client = start_without_quorum(boot)
    survivor.halt()
    survivor.boot()

    wait_until("the unit's status", lambda: "quorum" in unit(survivor, "StatusText"))
    survivor.wait_for("systemctl is-active multi-user.target", timeout=START_LIMIT_SECONDS)
    assert_quorum_returns(survivor, stopped, client)


def test_recovery_restarts_within_the_unit(boot):
    survivor, _, client = start_without_quorum(boot)
    pid = unit(survivor, "MainPID")
    client.wait_for("cluster recover --yes", client.endpoints[0])

    time.sleep(2 * WATCHDOG_SECONDS)
    assert unit(survivor, "MainPID") == pid
    assert client.run("get key").stdout == "key\nvalue\n"


def check_package_orders(release):
    script = Path(__file__).with_name("package_orders.sh").read_text()
    for case in re.findall(r"^case_(\w+)\(", script, re.MULTILINE):
        with fixture(case) as boot:
            machine = boot()
            machine.write("/root/orders", script)
            machine.run(f"bash /root/orders {case} /cache/debs/{release}/etcd-server.deb")


def test_orders_with_the_package_of_debian_12(_):
    check_package_orders("bookworm")


def test_orders_with_the_package_of_debian_13(_):
    check_package_orders("trixie")


def test_tarball_and_return_to_go_etcd(boot):
    machine = boot()
    client = configure([machine], SHORT_WATCHDOG)
    commands = documented("contrib/systemd/README.md", "systemd-sysusers")
    machine.run(f"editor() {{ :; }}; cd; tar -xf /shared/oxetcd.tar.gz\n{commands}")
    assert "DAEMON_ARGS" not in machine.run("journalctl -u etcd").stdout

    with Writer(client) as writer, writer.step("return to Go etcd in the same unit", FAILOVER):
        machine.run("""tar -xOf /cache/images/go-3.7/*.tar layer.tar | tar -xC / usr/local/bin/etcd
            etcd --version | grep 'Go Version: go'
            systemctl restart etcd""")
        time.sleep(2 * WATCHDOG_SECONDS)
        assert unit(machine, "NRestarts") == "0"
