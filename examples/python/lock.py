#!/usr/bin/env python3
"""A lock that protects a resource outside etcd: lock.py ENDPOINTS NAME STORE TEXT

Acquires the lock NAME, waits for Enter to simulate work, writes TEXT to the file STORE, and
releases the lock. Prints `locked NAME, token T`, `wrote TEXT` and `unlocked`. If the store rejects
the write, prints `refused: ...` and exits with code 1.

No lock service can guarantee that holders never overlap. A holder that stalls for longer than its
lease TTL, for example on a paused machine, resumes without knowing that it lost the lock. Every
write therefore carries a fencing token that increases with each holder, and the store rejects
tokens lower than the highest it has seen.
"""

import fcntl
import os
import sys

from etcd import Etcd, Lease, encode

TTL = 60  # seconds without a keepalive before the lock is released


class Stale(Exception):
    pass


def write(store, token, text):
    """Updates the shared store: a file with the highest token seen on its first line and the text
    on its second. The file represents your database, disk or service. The token check and the write
    must be atomic.
    """
    with os.fdopen(os.open(store, os.O_RDWR | os.O_CREAT, 0o666), "r+") as file:
        # This file lock, held until the file is closed, makes the check and the write atomic. It is
        # unrelated to the etcd lock.
        fcntl.flock(file, fcntl.LOCK_EX)
        seen = int(file.readline() or 0)
        if token < seen:
            raise Stale(f"token {token} is older than {seen}")
        file.seek(0)
        file.truncate()
        file.write(f"{token}\n{text}\n")
        file.flush()
        os.fsync(file.fileno())


def main():
    if len(sys.argv) != 5:
        sys.exit("usage: lock.py ENDPOINTS NAME STORE TEXT")
    endpoints, name, store, text = sys.argv[1:]
    etcd = Etcd(endpoints)
    # The lease is renewed in the background. There is no need to abort if it expires, because the
    # store checks the fencing token.
    lease = Lease(etcd, TTL)
    # Blocks until the lock is acquired. Retrying is safe because the lock key is named after the
    # lease.
    key = etcd.retry("/v3/lock/lock", {"name": encode(name), "lease": lease.id}, timeout=None)["key"]
    # The fencing token is the create revision of the lock key. It always increases because waiters
    # acquire the lock in that order, and clients in every language can read it.
    found = etcd.retry("/v3/kv/range", {"key": key}).get("kvs")
    if not found:
        sys.exit("the lease expired")
    token = int(found[0]["create_revision"])
    print(f"locked {name}, token {token}", flush=True)
    sys.stdin.readline()
    # Checking lock ownership here would not help, because the process could stall right after the
    # check.
    try:
        write(store, token, text)
    except Stale as refused:
        print(f"refused: {refused}", flush=True)
        sys.exit(1)
    print("wrote", text, flush=True)
    etcd.retry("/v3/lock/unlock", {"key": key})  # idempotent
    lease.revoke()
    print("unlocked", flush=True)


if __name__ == "__main__":
    main()
