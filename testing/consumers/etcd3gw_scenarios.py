"""OpenStack's etcd3gw, which uses the JSON gateway.

etcd3gw parses each HTTP chunk of a watch as one message. If that fails, its thread exits and the
watch stays silent, so these scenarios compare every event.
"""

import base64
import random
import threading
import time
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any, NamedTuple

# The linter's environment lacks this package.
import etcd3gw  # type: ignore[import-not-found]
from cluster import Cluster, Member
from harness import TIMEOUT_SECONDS, Sandbox, expect, report, wait_until

# How long a watch may take to deliver events that are already committed.
DELIVERY_SECONDS = 30
# A TTL that does not run out during a scenario.
LONG_TTL_SECONDS = 600


class Event(NamedTuple):
    key: str
    # None for a deletion.
    value: bytes | None


class Watch:
    """A watch of a prefix. The options are those of etcd3gw's `watch_prefix`."""

    def __init__(self, client: Any, prefix: str, **options: object) -> None:
        self._events: Iterator[Any]
        self._cancel: Callable[[], None]
        self._events, self._cancel = client.watch_prefix(prefix, **options)

    def expect_events(self, what: str, expected: list[Event]) -> None:
        """Checks the watch's first events, and cancels it."""
        started_at = time.monotonic()
        # The iterator has no timeout, but ends when the watch is canceled.
        timer = threading.Timer(DELIVERY_SECONDS, self._cancel)
        timer.start()
        try:
            received = list(islice(self._events, len(expected)))
        finally:
            timer.cancel()
            self._cancel()

        expect(f"number of events of {what}", len(received), len(expected))
        for index, event in enumerate(received):
            actual = Event(event["kv"]["key"].decode(), event["kv"].get("value"))
            expect(f"event {index} of {what}", actual, expected[index])
        report(f"to receive {what}", started_at)


def connect(member: Member) -> Any:
    return etcd3gw.client(host=member.host, port=member.client_port, timeout=TIMEOUT_SECONDS)


def connect_to_follower(sandbox: Sandbox) -> Any:
    """Starts a cluster, and returns a client whose writes and renewals must be forwarded."""
    cluster = Cluster(sandbox)
    leader = cluster.leader()
    return connect(next(member for member in cluster.members if member is not leader))


def put_values(client: Any, prefix: str, count: int, size: int) -> list[Event]:
    """Puts `count` values of `size` bytes, and returns the events that a watch must deliver."""
    events = [Event(f"{prefix}{index:04}", random.randbytes(size)) for index in range(count)]
    for event in events:
        client.put(event.key, event.value)
    return events


def next_revision(client: Any) -> int:
    return int(client.status()["header"]["revision"]) + 1


def requests(sandbox: Sandbox) -> None:
    """Keys, transactions, leases and locks work."""
    client = connect_to_follower(sandbox)
    check_keys(client)
    check_transactions(client)
    check_leases(client)
    check_locks(client)


def check_keys(client: Any) -> None:
    expect("a missing key", client.get("/keys/missing"), [])

    events = put_values(client, "/keys/", count=5, size=1_000_000)
    expect("one key", client.get(events[0].key), [events[0].value])
    values = [value for value, _metadata in client.get_prefix("/keys/")]
    expect("a prefix", values, [event.value for event in events])

    expect("deleting a prefix", client.delete_prefix("/keys/"), True)
    expect("a deleted prefix", client.get_prefix("/keys/"), [])


def check_transactions(client: Any) -> None:
    expect("creating a key", client.create("/txn", "first"), True)
    expect("creating it again", client.create("/txn", "second"), False)
    expect("replacing its value", client.replace("/txn", "first", "third"), True)
    expect("replacing a stale value", client.replace("/txn", "first", "fourth"), False)

    key = base64.b64encode(b"/txn").decode()
    is_missing = {"key": key, "result": "EQUAL", "target": "CREATE", "create_revision": 0}
    read = {"request_range": {"key": key}}
    response = client.transaction({"compare": [is_missing], "failure": [read]})
    value = response["responses"][0]["response_range"]["kvs"][0]["value"]
    expect("the read in the failure branch", base64.b64decode(value), b"third")


def check_leases(client: Any) -> None:
    lease = client.lease(LONG_TTL_SECONDS)
    client.put("/leased", "value", lease=lease)
    expect("the keys of a lease", lease.keys(), [b"/leased"])
    expect("the TTL of a renewal", lease.refresh(), LONG_TTL_SECONDS)
    expect("the remaining TTL is in range", 0 < lease.ttl() <= LONG_TTL_SECONDS, True)

    lease.revoke()
    expect("the key of a revoked lease", client.get("/leased"), [])
    expect("renewing a revoked lease", lease.refresh(), -1)


def check_locks(client: Any) -> None:
    first = client.lock("volume", ttl=LONG_TTL_SECONDS)
    second = client.lock("volume", ttl=LONG_TTL_SECONDS)
    expect("acquiring a free lock", first.acquire(), True)
    expect("acquiring a held lock", second.acquire(), False)
    expect("releasing another owner's lock", second.release(), False)
    expect("renewing a lock", first.refresh(), LONG_TTL_SECONDS)
    expect("releasing a lock", first.release(), True)

    abandoned = client.lock("volume", ttl=5)
    expect("acquiring a released lock", abandoned.acquire(), True)
    wait_until("an abandoned lock to expire", lambda: expect("acquired", second.acquire(), True))
    expect("the former owner has the lock", abandoned.is_acquired(), False)


def live_watches(sandbox: Sandbox) -> None:
    """Watches deliver new events, whatever the size of a message."""
    client = connect_to_follower(sandbox)

    watch = Watch(client, "/mixed/")
    events = put_values(client, "/mixed/large/", count=1, size=100_000)
    events += put_values(client, "/mixed/small/", count=500, size=200)
    watch.expect_events("501 events, the first of 100 kB", events)

    # With the previous value, a message of the second round has almost 4 MB of JSON.
    watch = Watch(client, "/large/", prev_kv=True)
    events = put_values(client, "/large/", count=3, size=1_400_000)
    events += put_values(client, "/large/", count=3, size=1_400_000)
    watch.expect_events("6 events of 1.4 MB with their previous values", events)

    # The events of one revision share a message.
    events = put_values(client, "/deleted/", count=100, size=100_000)
    watch = Watch(client, "/deleted/", prev_kv=True)
    client.delete_prefix("/deleted/")
    deletions = [Event(event.key, None) for event in events]
    watch.expect_events("100 deletions with 10 MB of previous values", deletions)


def past_watches(sandbox: Sandbox) -> None:
    """Watches deliver the history, which arrives in large messages, and then new events."""
    client = connect_to_follower(sandbox)

    for count, size in [(500, 200), (30, 1_000_000)]:
        prefix = f"/past/{size}/"
        start_revision = next_revision(client)
        events = put_values(client, prefix, count, size)

        watch = Watch(client, prefix, start_revision=start_revision)
        events += put_values(client, f"{prefix}new/", count=1, size=10)
        watch.expect_events(f"{count} past events of {size} bytes, and a new one", events)
