"""Runs real consumers of etcd through scenarios. Start it with .ci/consumers, which installs them.

Each scenario has its own cluster, so that a failure does not hide another one.
"""

import argparse
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import etcd3gw_scenarios
import patroni_scenarios
import proxy_scenarios
from harness import Sandbox

SCENARIOS: dict[str, Callable[[Sandbox], None]] = {
    "etcd3gw-requests": etcd3gw_scenarios.requests,
    "etcd3gw-live-watches": etcd3gw_scenarios.live_watches,
    "etcd3gw-past-watches": etcd3gw_scenarios.past_watches,
    "haproxy-checks": proxy_scenarios.haproxy_checks,
    "haproxy-retries": proxy_scenarios.haproxy_retries,
    "nginx": proxy_scenarios.nginx,
    "patroni-leader-kill": patroni_scenarios.leader_kill,
    "patroni-failover": patroni_scenarios.failover,
    "patroni-recovery": patroni_scenarios.recovery,
    "patroni-restore": patroni_scenarios.restore,
    "traefik": proxy_scenarios.traefik,
}
LOG_LINES = 30


def run_scenario(name: str, programs: Path) -> bool:
    """Returns whether the scenario has passed. Stops its processes and deletes its files."""
    with ExitStack() as cleanup:
        directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="consumers-")))
        # Patroni may run as another user.
        directory.chmod(0o755)

        try:
            SCENARIOS[name](Sandbox(programs, directory, cleanup))
        except Exception:
            print_logs(directory)
            traceback.print_exc(file=sys.stdout)
            return False
    return True


def print_logs(directory: Path) -> None:
    for log in sorted(directory.glob("*.log")):
        lines = log.read_text(errors="replace").splitlines()
        print(f"---- the end of {log.name}", *lines[-LOG_LINES:], sep="\n")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="directory with etcd, etcdctl and etcdutl")
    parser.add_argument("scenarios", nargs="*", help="default: all")
    arguments = parser.parse_args()

    names = arguments.scenarios or list(SCENARIOS)
    for name in names:
        if name not in SCENARIOS:
            parser.error(f"unknown scenario '{name}'; choose from: {' '.join(SCENARIOS)}")

    # Raise KeyboardInterrupt, so that a stage that times out stops its servers.
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    failed = []
    for name in names:
        print(f"{name} started", flush=True)
        started_at = time.monotonic()
        has_passed = run_scenario(name, arguments.programs.resolve())

        result = "passed" if has_passed else "FAILED"
        print(f"{name} {result} in {time.monotonic() - started_at:.0f} s", flush=True)
        if not has_passed:
            failed.append(name)

    if failed:
        print("failed scenarios:", *failed)
    print(f"{len(names) - len(failed)} passed, {len(failed)} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
