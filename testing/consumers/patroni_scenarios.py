"""Incidents that PostgreSQL must survive without an operator touching Patroni."""

import time

from cluster import Cluster
from database import ETCD_PASSWORD, ETCD_USER, PREFIX, TTL_SECONDS, Database
from etcd3gw_scenarios import connect
from harness import POLL_SECONDS, Sandbox, report

# How long PostgreSQL may refuse writes while etcd is healthy. At worst, the leader lock must expire
# first. The rest allows for a busy machine.
WRITABLE_WITHIN_SECONDS = 3 * TTL_SECONDS


def deploy(sandbox: Sandbox, *, has_backup: bool = False) -> tuple[Cluster, Database]:
    """Starts etcd with authentication, and Patroni on it."""
    cluster = Cluster(sandbox, has_backup=has_backup)

    # A cluster in production has a higher Raft index and term than it has after a repair. Patroni
    # carries both across the repair: the index in its token, and the term to detect stale members.
    client = connect(cluster.leader())
    for count in range(500):
        client.put("/history", str(count))
    for member in cluster.members * 2:
        cluster.move_leader(member)

    cluster.enable_auth(ETCD_USER, ETCD_PASSWORD, PREFIX)
    return cluster, Database(sandbox, cluster)


def leader_kill(sandbox: Sandbox) -> None:
    """The primary accepts every write while etcd loses its leader."""
    cluster, database = deploy(sandbox)
    primary = database.primary()
    started_at = primary.sql("SELECT pg_postmaster_start_time()")

    # In the worst case, the primary loses its connections along with the leader.
    leader = primary.etcd_member()
    cluster.move_leader(leader)
    leader.kill()

    # Outlast the lock's TTL, so that the primary must have renewed it with the new leader.
    killed_at = time.monotonic()
    while time.monotonic() < killed_at + 1.5 * TTL_SECONDS:
        database.insert(primary)
        time.sleep(POLL_SECONDS)
    # Patroni demotes a primary by restarting it.
    primary.expect_result("SELECT pg_postmaster_start_time()", started_at)
    report("of writes without an error after the kill", killed_at)

    database.check_replication()
    database.check_watches()


def failover(sandbox: Sandbox) -> None:
    """The standby takes over once the lock of a crashed primary has expired."""
    _, database = deploy(sandbox)
    old_primary = database.primary()

    killed_at = time.monotonic()
    old_primary.kill()
    database.wait_until_writable(WRITABLE_WITHIN_SECONDS)
    report("from the crash until PostgreSQL accepts writes", killed_at)

    old_primary.start()
    database.check_replication()
    database.check_watches()


def recovery(sandbox: Sandbox) -> None:
    """PostgreSQL accepts writes again after etcd is recovered from a lost quorum."""
    cluster, database = deploy(sandbox)
    survivor, *lost = cluster.members

    # A linearizable read makes sure that the survivor has Patroni's keys.
    cluster.etcdctl("get", PREFIX, via=survivor)
    for member in lost:
        member.destroy()
    database.wait_until_read_only()

    started_at = time.monotonic()
    cluster.recover(survivor)
    report("from the start of the recovery until etcd is healthy", started_at)
    database.wait_until_writable(WRITABLE_WITHIN_SECONDS)
    report("from the start of the recovery until PostgreSQL accepts writes", started_at)

    cluster.rejoin(survivor)
    database.wait_until_writable(WRITABLE_WITHIN_SECONDS)
    database.check_replication()
    database.check_watches()


def restore(sandbox: Sandbox) -> None:
    """PostgreSQL accepts writes again after all of etcd is restored from a backup.

    Go etcd 3.7.5 fails this scenario. It holds each request with the old token until its Raft index
    has reached the token's, so Patroni times out instead of logging in again.
    """
    cluster, database = deploy(sandbox, has_backup=True)

    cluster.back_up()
    for member in cluster.members:
        member.destroy()
    database.wait_until_read_only()

    started_at = time.monotonic()
    cluster.restore()
    report("from the start of the restore until etcd is healthy", started_at)
    database.wait_until_writable(WRITABLE_WITHIN_SECONDS)
    report("from the start of the restore until PostgreSQL accepts writes", started_at)

    database.check_replication()
    database.check_watches()
