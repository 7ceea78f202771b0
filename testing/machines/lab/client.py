"""The client that writes throughout a test, and the bounds on what it may notice."""

import http.client
import itertools
import json
import shlex
import socket
import ssl
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from urllib.parse import urlsplit

from .shell import log, run, wait_until

# Bounds on the time between two acknowledged writes, in seconds. They allow for two busy CPUs.
# A quorum keeps running.
PLANNED = 5
# The leader may disappear without notice.
FAILOVER = 10
# The quorum is lost, and returns once processes have restarted.
RESTART = 45
# The same, but pods must be scheduled and DNS caches must expire.
OUTAGE = 180

WRITE_INTERVAL_SECONDS = 0.25
WRITE_TIMEOUT_SECONDS = 3


class Client:
    """Runs the release's etcdctl from outside the machines."""

    def __init__(self, endpoints, flags=""):
        self.endpoints = endpoints
        self.flags = flags

    def run(self, line, check=True, endpoint=None):
        endpoints = endpoint or ",".join(self.endpoints)
        return run(shlex.split(f"etcdctl --endpoints={endpoints} {self.flags} {line}"), check)

    def wait_for(self, line, endpoint=None):
        """Repeats a command until it succeeds, and returns its output."""
        def attempt():
            done = self.run(line, False, endpoint)
            return done.returncode == 0 and done

        return wait_until(f"`etcdctl {line}`", attempt).stdout

    def voters(self):
        """Returns the ID of each voter by its name."""
        rows = [line.split(", ") for line in self.wait_for("member list").splitlines()]
        return {name: member_id for member_id, _, name, _, _, learner in rows if learner == "false"}

    def leader(self):
        """Returns the leader's name."""
        [status] = json.loads(self.wait_for("endpoint status -w json", self.endpoints[0]))
        names = {int(member_id, 16): name for name, member_id in self.voters().items()}
        return names[status["Status"]["leader"]]


class Writer:
    """Puts new keys at a fixed rate, each on a new connection to the client's next endpoint.

    A put does not wait for the previous one, so one dead endpoint does not count as a pause.
    """

    def __init__(self, client):
        self.client = client
        self.prefix = f"writer/{time.time_ns()}/"
        # The time at which each key was acknowledged.
        self.acknowledged = {}
        self.failed_connections = 0
        self.stopped = threading.Event()
        self.thread = threading.Thread(target=self.write, daemon=True)

    def __enter__(self):
        self.thread.start()
        self.wait_for_write()
        return self

    def __exit__(self, *_):
        self.stopped.set()
        self.thread.join()

    def write(self):
        with ThreadPoolExecutor(max_workers=64) as pool:
            for number in itertools.count():
                if self.stopped.wait(WRITE_INTERVAL_SECONDS):
                    return
                endpoints = self.client.endpoints
                pool.submit(self.put, f"{self.prefix}{number}", endpoints[number % len(endpoints)])

    def put(self, key, endpoint):
        # etcdctl would hide a refused connection by trying again.
        url = urlsplit(endpoint)
        try:
            socket.create_connection((url.hostname, url.port), WRITE_TIMEOUT_SECONDS).close()
        except OSError:
            self.failed_connections += 1
            return

        line = f"--command-timeout={WRITE_TIMEOUT_SECONDS}s put {key} value"
        if self.client.run(line, False, endpoint).returncode == 0:
            self.acknowledged[key] = time.monotonic()

    def wait_for_write(self):
        count = len(self.acknowledged)
        wait_until("an acknowledged write", lambda: len(self.acknowledged) > count)

    @contextmanager
    def step(self, name, max_pause=PLANNED, is_seamless=False, loss_window=None):
        """Checks the pause of writes during the block, and that all earlier writes still exist.

        With `is_seamless`, no connection may fail. With a `loss_window`, the writes of that many
        seconds before the pause may be lost.
        """
        started = time.monotonic()
        self.failed_connections = 0
        yield
        self.wait_for_write()

        acknowledged = self.acknowledged.copy()
        times = [started, *sorted(at for at in acknowledged.values() if at > started)]
        pause, paused_at = max((end - start, start) for start, end in zip(times, times[1:]))
        stored = self.client.wait_for(f"get --prefix --keys-only {self.prefix}").split()
        lost = acknowledged.keys() - stored
        log(f"{name}: took {times[-1] - started:.0f} s, paused {pause:.1f} s, lost {len(lost)} of "
            f"{len(acknowledged)} writes, {self.failed_connections} connections failed")

        assert pause <= max_pause, f"writes paused for more than {max_pause} s"
        assert not (is_seamless and self.failed_connections), "connections have failed"
        for key in lost:
            age = paused_at - self.acknowledged.pop(key)
            assert loss_window and 0 <= age <= loss_window, f"lost {key} at the age of {age:.1f} s"


def tls_flags(ca, identity):
    """Returns etcdctl's flags for CA.crt, IDENTITY.crt and IDENTITY.key."""
    return f"--cacert={ca}.crt --cert={identity}.crt --key={identity}.key"


def accepts(address, port, identity):
    """Returns whether a port serves a request with IDENTITY.crt, or without a certificate."""
    # Only the member's verification is under test.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if identity:
        context.load_cert_chain(f"{identity}.crt", f"{identity}.key")

    connection = http.client.HTTPSConnection(address, port, timeout=20, context=context)
    try:
        connection.request("GET", "/version")
        return connection.getresponse().status == 200
    except (ssl.SSLError, ConnectionError):
        return False


def assert_only_client(address, identity):
    """Checks that an identity opens the client port but not the peer port."""
    assert accepts(address, 2379, identity) and not accepts(address, 2379, None)
    assert not accepts(address, 2380, identity) and not accepts(address, 2380, None)
