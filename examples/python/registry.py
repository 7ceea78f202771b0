#!/usr/bin/env python3
"""Service registration and discovery: registry.py ENDPOINTS SERVICE [NAME ADDRESS]

With NAME and ADDRESS, registers an instance and prints `registered NAME ADDRESS`, then removes it
on Enter and prints `deregistered`. Without them, prints `+ NAME ADDRESS` for each existing or new
instance and `- NAME` for each removed one.

Keys and values use the format of the Go client's gRPC resolver (naming/endpoints):
    SERVICE/NAME = {"Op":0,"Addr":"ADDRESS","Metadata":null}
"""

import json
import sys
import threading
import time

from etcd import CONNECTION_ERRORS, Etcd, Lease, RpcError, decode, encode, prefix_range

TTL = 15  # seconds until the registration of a crashed instance expires


def stay_registered(etcd, service, name, address):
    """Registers the instance until Enter is pressed, re-registering if the lease is lost."""
    changed = threading.Event()
    enter = threading.Event()

    def wait_for_enter():
        sys.stdin.readline()
        enter.set()
        changed.set()

    threading.Thread(target=wait_for_enter, daemon=True).start()
    value = json.dumps({"Op": 0, "Addr": address, "Metadata": None}, separators=(",", ":"))
    while True:
        changed.clear()
        lease = Lease(etcd, TTL, changed.set)
        # This put is idempotent. It fails if the lease has already expired.
        put = {"key": encode(f"{service}/{name}"), "value": encode(value), "lease": lease.id}
        try:
            etcd.retry("/v3/kv/put", put)
            print("registered", name, address, flush=True)
        except RpcError as error:
            print(f"{error}; registering again", file=sys.stderr)
        if not enter.is_set():
            changed.wait()
        if enter.is_set():
            lease.revoke()
            print("deregistered", flush=True)
            return


class Watcher:
    """Lists and watches instances, and lists again after a compaction, as in config_watch.py."""

    def __init__(self, etcd, service):
        self.etcd, self.prefix = etcd, service + "/"
        self.known = {}  # last printed state: name -> address
        self.next = None  # next revision to watch; None if a full read is needed

    def update(self, kv):
        """Records the endpoint in a key-value pair, or removes it if the value is missing or
        invalid.
        """
        name = decode(kv["key"]).removeprefix(self.prefix)
        try:
            address = json.loads(decode(kv.get("value", "")))["Addr"]
        except (ValueError, KeyError, TypeError):
            self.forget(name)
            return
        if self.known.get(name) != address:
            self.known[name] = address
            print("+", name, address, flush=True)

    def forget(self, name):
        if self.known.pop(name, None) is not None:
            print("-", name, flush=True)

    def read(self):
        response = self.etcd.retry("/v3/kv/range", prefix_range(self.prefix))
        kvs = response.get("kvs", [])
        for name in self.known.keys() - {decode(kv["key"]).removeprefix(self.prefix) for kv in kvs}:
            self.forget(name)
        for kv in kvs:
            self.update(kv)
        self.next = int(response["header"]["revision"]) + 1

    def follow(self):
        create = {**prefix_range(self.prefix), "start_revision": self.next, "progress_notify": True}
        for result in self.etcd.stream("/v3/watch", {"create_request": create}):
            if "compact_revision" in result:
                self.next = None
                return
            if result.get("canceled"):
                raise RpcError({"message": result.get("cancel_reason", "canceled")})
            events = result.get("events", [])
            for event in events:
                self.update(event["kv"])  # a delete event has no value
                self.next = int(event["kv"]["mod_revision"]) + 1
            if not events and not result.get("created"):
                self.next = int(result["header"]["revision"]) + 1

    def run(self):
        while True:
            try:
                if self.next is None:
                    self.read()
                self.follow()
            except (RpcError, *CONNECTION_ERRORS) as error:
                print(f"{error}; watching again", file=sys.stderr)
                self.etcd.next_endpoint()
                time.sleep(1)


def main():
    if len(sys.argv) not in (3, 5):
        sys.exit("usage: registry.py ENDPOINTS SERVICE [NAME ADDRESS]")
    endpoints, service, *instance = sys.argv[1:]
    etcd = Etcd(endpoints)
    if instance:
        stay_registered(etcd, service, *instance)
    else:
        Watcher(etcd, service).run()


if __name__ == "__main__":
    main()
