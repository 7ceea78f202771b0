"""A PostgreSQL primary and a standby, which Patroni manages through etcd."""

import json
import os
import pwd
import re
import signal
import subprocess
from contextlib import suppress
from functools import partial
from typing import Any

from cluster import Cluster, Member
from harness import TIMEOUT_SECONDS, Failure, Sandbox, expect, run, wait_until

ETCD_USER = "patroni"
ETCD_PASSWORD = "patroni-password"
POSTGRES_PASSWORD = "postgres-password"
SCOPE = "shop"
PREFIX = f"/service/{SCOPE}/"

# The TTL of the leader lock is the shortest that Patroni allows. Patroni divides `retry_timeout`
# among the members, so a request times out after 3 s, about as with its defaults.
TTL_SECONDS = 20
TIMING = {"ttl": TTL_SECONDS, "loop_wait": 2, "retry_timeout": 9}


class Node:
    """One Patroni process and its PostgreSQL server."""

    def __init__(self, sandbox: Sandbox, cluster: Cluster, name: str) -> None:
        self.name = name
        self._cluster = cluster
        self._host = sandbox.host
        self._port = sandbox.free_port()
        self._api_port = sandbox.free_port()
        self._directory = sandbox.directory / name
        self._log = sandbox.directory / f"{name}.log"
        self._process: subprocess.Popen[bytes] | None = None
        sandbox.cleanup.callback(self.kill)

        # PostgreSQL refuses to run as root.
        self._account = pwd.getpwnam("nobody") if os.geteuid() == 0 else None
        self._directory.mkdir()
        if self._account:
            os.chown(self._directory, self._account.pw_uid, self._account.pw_gid)

        # JSON is a subset of YAML.
        (self._directory / "patroni.yml").write_text(json.dumps(self._configuration()))

    def _configuration(self) -> dict[str, Any]:
        address = f"{self._host}:{self._port}"
        api_address = f"{self._host}:{self._api_port}"
        hosts = [f"{member.host}:{member.client_port}" for member in self._cluster.members]
        return {
            "scope": SCOPE,
            "name": self.name,
            "etcd3": {"hosts": hosts, "username": ETCD_USER, "password": ETCD_PASSWORD},
            "restapi": {"listen": api_address, "connect_address": api_address},
            # By default, Patroni arms the machine's watchdog, which reboots it after a kill.
            "watchdog": {"mode": "off"},
            "bootstrap": {
                "dcs": {**TIMING, "postgresql": {"use_pg_rewind": True}},
                "initdb": ["no-sync", "data-checksums", {"locale": "C"}],
            },
            "postgresql": {
                "listen": address,
                "connect_address": address,
                "data_dir": str(self._directory / "data"),
                "pgpass": str(self._directory / "pgpass"),
                "authentication": {
                    "superuser": {"username": "postgres", "password": POSTGRES_PASSWORD},
                    "replication": {"username": "replicator", "password": POSTGRES_PASSWORD},
                },
                "pg_hba": ["host all all 127.0.0.0/8 md5", "host replication all 127.0.0.0/8 md5"],
                # The scenarios kill processes but not the machine, so they need no syncs.
                "parameters": {"fsync": "off", "unix_socket_directories": ""},
                "basebackup": ["no-sync", {"checkpoint": "fast"}],
            },
        }

    def start(self) -> None:
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                ["patroni", "patroni.yml"],
                cwd=self._directory,
                env={**os.environ, "HOME": str(self._directory)},
                user=self._account.pw_uid if self._account else None,
                group=self._account.pw_gid if self._account else None,
                extra_groups=[] if self._account else None,
                start_new_session=True,
                stdout=log,
                stderr=log,
            )

    def kill(self) -> None:
        """Crashes Patroni and PostgreSQL, so that the node does not release its leader lock."""
        if not self._process:
            return
        os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()
        self._process = None

        # PostgreSQL has its own process group. SIGQUIT is its crash that frees shared memory.
        pid_file = self._directory / "data/postmaster.pid"
        with suppress(FileNotFoundError, ProcessLookupError):
            # The file is empty at first, and its PID is negative during initdb.
            if pid := re.match(r"\d+", pid_file.read_text()):
                os.kill(int(pid[0]), signal.SIGQUIT)
                wait_until("PostgreSQL to exit", lambda: expect("alive", pid_file.exists(), False))

    def sql(self, statement: str) -> str:
        url = f"postgresql://postgres:{POSTGRES_PASSWORD}@{self._host}:{self._port}/postgres"
        return run("psql", "--no-psqlrc", "--no-align", "--tuples-only", "-c", statement, url)

    def expect_result(self, statement: str, expected: str) -> None:
        expect(f"`{statement}` on {self.name}", self.sql(statement), expected)

    def etcd_member(self) -> Member:
        """Returns the member to which Patroni sends its requests."""
        urls = re.findall(r"Selected new etcd server (\S+)", self._log.read_text())
        return next(member for member in self._cluster.members if member.client_url == urls[-1])


class Database:
    """Two nodes, and a table whose rows are numbered from 1. The constructor starts them."""

    def __init__(self, sandbox: Sandbox, cluster: Cluster) -> None:
        self.nodes = [Node(sandbox, cluster, name) for name in ("pg1", "pg2")]
        self._cluster = cluster
        self._row_count = 0

        for node in self.nodes:
            node.start()
        primary = wait_until("a primary", self.primary)
        primary.sql("CREATE TABLE orders (id integer PRIMARY KEY)")

        self.insert(primary, count=1000)
        self.check_replication()

    def primary(self) -> Node:
        """Returns the node that accepts writes. Raises `Failure` if there is none."""
        primaries = []
        for node in self.nodes:
            with suppress(Failure):
                node.expect_result("SELECT pg_is_in_recovery()", "f")
                primaries.append(node)

        # This is not a `Failure`, because no wait may retry it.
        assert len(primaries) < 2, "both nodes accept writes"
        if not primaries:
            raise Failure("no node accepts writes")
        return primaries[0]

    def insert(self, node: Node, count: int = 1) -> None:
        last = self._row_count + count
        rows = f"SELECT generate_series({self._row_count + 1}, {last})"
        # An earlier attempt may have committed although it failed.
        node.sql(f"INSERT INTO orders {rows} ON CONFLICT DO NOTHING")
        self._row_count = last

    def wait_until_writable(self, seconds: float = TIMEOUT_SECONDS) -> None:
        wait_until("PostgreSQL to accept a write", lambda: self.insert(self.primary()), seconds)

    def wait_until_read_only(self) -> None:
        self._wait_for_result("SELECT pg_is_in_recovery()", "t")

    def check_replication(self) -> None:
        """Checks that both nodes get all acknowledged rows, and that the primary has the lock."""
        self._wait_for_result("SELECT count(*) FROM orders", str(self._row_count))
        wait_until(
            "the primary to hold the leader lock",
            lambda: expect("owner", self._get("leader"), self.primary().name),
        )

    def check_watches(self) -> None:
        """Changes a setting in etcd. The nodes apply it only if their watches deliver events."""
        configuration = json.loads(self._get("config"))
        configuration["postgresql"]["parameters"] = {"work_mem": "7MB"}
        self._cluster.etcdctl("put", PREFIX + "config", json.dumps(configuration))

        self._wait_for_result("SHOW work_mem", "7MB")

    def _get(self, key: str) -> str:
        return self._cluster.etcdctl("get", "--print-value-only", PREFIX + key)

    def _wait_for_result(self, statement: str, expected: str) -> None:
        for node in self.nodes:
            wait_until(node.name, partial(node.expect_result, statement, expected))
