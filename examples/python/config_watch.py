#!/usr/bin/env python3
"""Watches configuration under a prefix: config_watch.py ENDPOINTS PREFIX

Prints `set KEY VALUE` and `deleted KEY` for the existing keys and then for every change. Prints
`read at revision N` after each full read. Runs until interrupted.
"""

import sys
import time

from etcd import CONNECTION_ERRORS, Etcd, RpcError, decode, prefix_range


class Watcher:
    """Keeps a local copy of the configuration under a prefix."""

    def __init__(self, etcd, prefix):
        self.etcd, self.range = etcd, prefix_range(prefix)
        self.known = {}  # last printed state
        self.next = None  # next revision to watch; None if a full read is needed

    def set(self, key, value):
        self.known[key] = value
        print("set", key, value, flush=True)

    def delete(self, key):
        self.known.pop(key, None)
        print("deleted", key, flush=True)

    def read(self):
        """Reads all keys and prints the differences from the known state. This handles both the
        initial load and recovery after a compaction.
        """
        response = self.etcd.retry("/v3/kv/range", self.range)
        found = {decode(kv["key"]): decode(kv.get("value", "")) for kv in response.get("kvs", [])}
        for key in self.known.keys() - found.keys():
            self.delete(key)
        for key, value in found.items():
            if self.known.get(key) != value:
                self.set(key, value)
        # The header has the revision of the whole store. The watch must start right after it.
        revision = int(response["header"]["revision"])
        self.next = revision + 1
        print("read at revision", revision, flush=True)

    def follow(self):
        """Watches from `self.next` until that revision is compacted or the connection closes."""
        # Progress notifications advance the resume revision while the prefix is idle, so that it
        # does not fall behind a compaction.
        create = {**self.range, "start_revision": self.next, "progress_notify": True}
        for result in self.etcd.stream("/v3/watch", {"create_request": create}):
            if "compact_revision" in result:
                self.next = None  # history was compacted, so read all keys again
                return
            if result.get("canceled"):
                raise RpcError({"message": result.get("cancel_reason", "canceled")})
            events = result.get("events", [])
            for event in events:
                kv = event["kv"]
                if event.get("type") == "DELETE":
                    self.delete(decode(kv["key"]))
                else:
                    self.set(decode(kv["key"]), decode(kv.get("value", "")))
                self.next = int(kv["mod_revision"]) + 1
            # A progress notification means that all events up to its revision were delivered.
            if not events and not result.get("created"):
                self.next = int(result["header"]["revision"]) + 1


def main():
    if len(sys.argv) != 3:
        sys.exit("usage: config_watch.py ENDPOINTS PREFIX")
    watcher = Watcher(Etcd(sys.argv[1]), sys.argv[2])
    while True:
        # Reads and watches have no side effects, so they are safe to retry after any error.
        try:
            if watcher.next is None:
                watcher.read()
            watcher.follow()
        except (RpcError, *CONNECTION_ERRORS) as error:
            print(f"{error}; resuming from revision {watcher.next}", file=sys.stderr)
            watcher.etcd.next_endpoint()
            time.sleep(1)


if __name__ == "__main__":
    main()
