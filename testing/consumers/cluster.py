"""A three-member etcd cluster, and the procedures with which an operator repairs it.

With Go etcd's programs, each procedure uses Go's equivalent, so that the times can be compared.
"""

import json
import shutil
import subprocess
from functools import partial
from typing import Any

from harness import Failure, Sandbox, run, wait_until

ROOT_PASSWORD = "root-password"


class Member:
    """One etcd process. It keeps its addresses across restarts."""

    def __init__(self, sandbox: Sandbox, name: str) -> None:
        self.name = name
        self.host = sandbox.host
        self.client_port = sandbox.free_port()
        self.client_url = f"http://{self.host}:{self.client_port}"
        self.peer_url = f"http://{self.host}:{sandbox.free_port()}"
        self.data_dir = sandbox.directory / name

        self._program = sandbox.programs / "etcd"
        self._log = sandbox.directory / f"{name}.log"
        self._process: subprocess.Popen[bytes] | None = None
        sandbox.cleanup.callback(self.kill)

    def identity_flags(self) -> list[str]:
        """Returns the flags that `etcd` and `etcdutl snapshot restore` share."""
        return [
            f"--name={self.name}",
            f"--data-dir={self.data_dir}",
            f"--initial-advertise-peer-urls={self.peer_url}",
        ]

    def start(self, *flags: str) -> None:
        command = [
            str(self._program),
            *self.identity_flags(),
            f"--listen-client-urls={self.client_url}",
            f"--advertise-client-urls={self.client_url}",
            f"--listen-peer-urls={self.peer_url}",
            *flags,
        ]
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(command, stdout=log, stderr=log)

    def kill(self) -> None:
        if self._process:
            self._process.kill()
            self._process.wait()

    def destroy(self) -> None:
        """Kills the member and deletes its data."""
        self.kill()
        shutil.rmtree(self.data_dir)


class Cluster:
    """Three members that are running and healthy once the constructor returns."""

    def __init__(self, sandbox: Sandbox, *, has_backup: bool = False) -> None:
        self.members = [Member(sandbox, name) for name in ("m1", "m2", "m3")]
        self._programs = sandbox.programs
        self._is_go = "Go Version: go" in run(self._programs / "etcd", "--version")
        self._backup = sandbox.directory / "backup"
        self._credentials: list[str] = []

        # At the default cost, a login on a busy machine can outlast Patroni's timeout.
        self._flags = [initial_cluster(self.members), "--bcrypt-cost=4"]
        if has_backup and not self._is_go:
            self._flags += [f"--backup-url={self._backup.as_uri()}", "--backup-interval=1s"]

        for member in self.members:
            member.start(*self._flags)
        self.wait_until_healthy(*self.members)

    def etcdctl(self, *arguments: str, via: Member | None = None) -> str:
        """Runs etcdctl as root, with the endpoint of `via` or else those of all members."""
        members = [via] if via else self.members
        endpoints = "--endpoints=" + ",".join(member.client_url for member in members)
        return run(self._programs / "etcdctl", endpoints, *self._credentials, *arguments)

    def wait_until_healthy(self, *members: Member) -> None:
        for member in members:
            check_health = partial(self.etcdctl, "endpoint", "health", via=member)
            wait_until(f"{member.name} to be healthy", check_health)

    def status(self, member: Member) -> Any:
        """Returns the member's `StatusResponse`."""
        output = self.etcdctl("endpoint", "status", "--write-out=json", via=member)
        return json.loads(output)[0]["Status"]

    def leader(self) -> Member:
        def find() -> Member:
            for member in self.members:
                status = self.status(member)
                if status.get("leader") == status["header"]["member_id"]:
                    return member
            raise Failure("no member is the leader")

        return wait_until("a leader", find)

    def move_leader(self, target: Member) -> None:
        def move() -> None:
            leader = self.leader()
            if leader is not target:
                target_id = self.status(target)["header"]["member_id"]
                self.etcdctl("move-leader", f"{target_id:x}", via=leader)

        wait_until(f"{target.name} to become the leader", move)

    def enable_auth(self, user: str, password: str, prefix: str) -> None:
        """Enables authentication, with root and a user that can access only `prefix`."""
        self.etcdctl("user", "add", f"root:{ROOT_PASSWORD}")
        self.etcdctl("user", "grant-role", "root", "root")

        self.etcdctl("role", "add", user)
        self.etcdctl("role", "grant-permission", user, "--prefix", "readwrite", prefix)
        self.etcdctl("user", "add", f"{user}:{password}")
        self.etcdctl("user", "grant-role", user, user)

        self.etcdctl("auth", "enable")
        self._credentials = [f"--user=root:{ROOT_PASSWORD}"]

    def recover(self, survivor: Member) -> None:
        """Turns the running survivor of a lost quorum into a cluster of one member."""
        if self._is_go:
            survivor.kill()
            survivor.start(*self._flags, "--force-new-cluster")
        else:
            self.etcdctl("cluster", "recover", "--yes", via=survivor)
        self.wait_until_healthy(survivor)

    def rejoin(self, survivor: Member) -> None:
        """Adds the destroyed members to the cluster that `recover` has created."""
        joined = [survivor]
        for member in self.members:
            if member is survivor:
                continue
            joined.append(member)

            if self._is_go:
                add = ["member", "add", member.name, f"--peer-urls={member.peer_url}"]
                # Go etcd refuses until its peers have been connected for five seconds.
                wait_until(f"{member.name} to be added", partial(self.etcdctl, *add, via=survivor))
                member.start(initial_cluster(joined), "--initial-cluster-state=existing")
            else:
                member.start(*self._flags, f"--join={survivor.peer_url}")
            self.wait_until_healthy(member)

    def back_up(self) -> None:
        """Returns once the backup has the current revision."""
        leader = self.leader()
        if self._is_go:
            self.etcdctl("snapshot", "save", str(self._backup), via=leader)
            return

        revision = self.status(leader)["header"]["revision"]
        verify = ["backup", "verify", self._backup.as_uri(), f"--to={revision}"]
        wait_until(f"a backup of revision {revision}", partial(self.etcdctl, *verify))

    def restore(self) -> None:
        """Starts all members from the backup, after they have been destroyed."""
        for member in self.members:
            if self._is_go:
                self._restore_snapshot(member)
                member.start(*self._flags)
            else:
                member.start(*self._flags, f"--restore-url={self._backup.as_uri()}")
        self.wait_until_healthy(*self.members)

    def _restore_snapshot(self, member: Member) -> None:
        flags = [
            *member.identity_flags(),
            initial_cluster(self.members),
            # Patroni accepts a lower Raft term only from a cluster with another ID.
            "--initial-cluster-token=restored",
            "--bump-revision=1000000000",
            "--mark-compacted",
        ]
        run(self._programs / "etcdutl", "snapshot", "restore", self._backup, *flags)


def initial_cluster(members: list[Member]) -> str:
    return "--initial-cluster=" + ",".join(f"{member.name}={member.peer_url}" for member in members)
