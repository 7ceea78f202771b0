#!/usr/bin/env python3
"""Leader election: election.py ENDPOINTS NAME [CANDIDATE]

With CANDIDATE, campaigns and prints `elected CANDIDATE` on winning, then resigns on Enter and
prints `resigned`. If the session is lost, prints `lost` and exits immediately. Without CANDIDATE,
prints `leader CANDIDATE` for each new leader until interrupted.
"""

import os
import sys
import time

from etcd import CONNECTION_ERRORS, Etcd, Lease, RpcError, decode, encode

TTL = 30  # seconds without a keepalive before the leader is replaced


def lost():
    """Once the session is lost, another candidate may already be the leader. All leader-only work
    must stop, which here means exiting.
    """
    print("lost", flush=True)
    os._exit(1)  # sys.exit would end this thread only


def run_candidate(etcd, name, candidate):
    lease = Lease(etcd, TTL, lost)
    # Blocks until all earlier candidates are gone. Retrying is safe because the candidate key is
    # named after the lease.
    campaign = {"name": encode(name), "lease": lease.id, "value": encode(candidate)}
    leader = etcd.retry("/v3/election/campaign", campaign, timeout=None)["leader"]
    print("elected", candidate, flush=True)
    sys.stdin.readline()
    # Resigning lets the next candidate take over without waiting for the lease to expire. The
    # request takes the leader key that Campaign returned: name, key, revision and lease.
    etcd.retry("/v3/election/resign", {"leader": leader})
    lease.revoke()
    print("resigned", flush=True)


def observe(etcd, name):
    last = None
    while True:
        # Observing has no side effects, so it is safe to retry after any error.
        try:
            for result in etcd.stream("/v3/election/observe", {"name": encode(name)}):
                kv = result["kv"]
                # The current leader is reported again after a reconnect.
                proposal = (kv["key"], kv["mod_revision"])
                if proposal != last:
                    print("leader", decode(kv.get("value", "")), flush=True)
                last = proposal
        except (RpcError, *CONNECTION_ERRORS) as error:
            print(f"{error}; observing again", file=sys.stderr)
        etcd.next_endpoint()
        time.sleep(1)


def main():
    if len(sys.argv) not in (3, 4):
        sys.exit("usage: election.py ENDPOINTS NAME [CANDIDATE]")
    endpoints, name, *candidate = sys.argv[1:]
    etcd = Etcd(endpoints)
    if candidate:
        run_candidate(etcd, name, candidate[0])
    else:
        observe(etcd, name)


if __name__ == "__main__":
    main()
