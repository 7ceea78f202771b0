"""Commands, waits, addresses and directories that all scenarios use."""

import random
import socket
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

# The limit for a command or wait that has no bound of its own. It only detects a hang.
TIMEOUT_SECONDS = 90
POLL_SECONDS = 0.2


class Failure(Exception):
    """A command has failed, or a check does not hold."""


class Sandbox:
    """The directory, addresses and processes of one scenario."""

    def __init__(self, programs: Path, directory: Path, cleanup: ExitStack) -> None:
        self.programs = programs
        self.directory = directory
        self.cleanup = cleanup

        # A loopback address of our own keeps other tests from taking a stopped server's port.
        self.host = "127." + ".".join(str(random.randrange(1, 255)) for _ in range(3))
        # These are below the ephemeral range, from which outgoing connections take their ports.
        self._ports = random.sample(range(20000, 32000), 100)

    def free_port(self) -> int:
        """Returns an unused port of `host`, and never the same one twice."""
        while True:
            port = self._ports.pop()
            with socket.socket() as probe:
                try:
                    probe.bind((self.host, port))
                except OSError:
                    continue
            return port


def run(*command: str | Path) -> str:
    """Returns the output of a command. Raises `Failure` if it fails or hangs."""
    try:
        result = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        raise Failure(str(error)) from None

    if result.returncode != 0:
        words = " ".join(map(str, command))
        raise Failure(f"`{words}` exited with {result.returncode}: {result.stderr.strip()}")
    return result.stdout.strip()


def wait_until[T](what: str, attempt: Callable[[], T], seconds: float = TIMEOUT_SECONDS) -> T:
    """Repeats `attempt` until it no longer raises `Failure`, and returns its result."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            return attempt()
        except Failure as error:
            if time.monotonic() >= deadline:
                raise Failure(f"waited {seconds} s for {what}: {error}") from None
        time.sleep(POLL_SECONDS)


def expect(what: str, actual: object, expected: object) -> None:
    """Raises `Failure` unless the two values are equal."""
    if actual != expected:
        raise Failure(f"{what}: expected {expected!r:.300}, got {actual!r:.300}")


def report(event: str, since: float) -> None:
    """Prints the time from `since`, a value of `time.monotonic`, to an event."""
    print(f"  {time.monotonic() - since:5.1f} s  {event}", flush=True)
