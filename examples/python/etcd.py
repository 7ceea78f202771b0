"""A minimal client for etcd's HTTP/JSON API, using only the standard library.

Keys and values are base64-encoded, 64-bit integers are strings, and zero or empty fields are
omitted.
"""

import base64
import http.client
import json
import socket
import threading
import time
import urllib.parse

DEADLINE_EXCEEDED, NOT_FOUND, UNAVAILABLE = 4, 5, 14


class RpcError(Exception):
    """A gRPC error returned by the server."""

    def __init__(self, error):
        super().__init__(error.get("message", "unknown server error"))
        self.code = error.get("code")

    def is_transient(self):
        return self.code in (UNAVAILABLE, DEADLINE_EXCEEDED)


# Exceptions caused by a broken connection. HTTPException indicates a truncated response.
CONNECTION_ERRORS = (OSError, http.client.HTTPException, ValueError)


class Etcd:
    """A client that sends requests to any reachable member of a cluster."""

    def __init__(self, endpoints):
        self.endpoints = endpoints.split(",")

    def _connect(self, timeout):
        """Connects to the first reachable endpoint. Failover is safe because nothing was sent."""
        for _ in self.endpoints:
            url = urllib.parse.urlsplit(self.endpoints[0])
            kind = http.client.HTTPSConnection if url.scheme == "https" else http.client.HTTPConnection
            connection = kind(url.hostname, url.port or 2379, timeout=5)
            try:
                connection.connect()
            except OSError as error:
                last = error
                self.next_endpoint()
                continue
            # TCP keepalive detects a dead host on an idle connection.
            connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            connection.sock.settimeout(timeout)
            return connection
        raise last

    def next_endpoint(self):
        self.endpoints = self.endpoints[1:] + self.endpoints[:1]

    def _open(self, path, body, timeout):
        connection = self._connect(timeout)
        # Requiring a leader makes a partitioned member close the stream instead of leaving it idle.
        headers = {"Content-Type": "application/json", "Grpc-Metadata-hasleader": "true"}
        connection.request("POST", path, json.dumps(body), headers)
        return connection.getresponse()

    def once(self, path, body, timeout=5):
        """Sends a request once. After an error other than `RpcError`, the outcome is unknown."""
        with self._open(path, body, timeout) as response:
            payload = json.loads(response.read())
        if response.status != 200 or "error" in payload:
            raise RpcError(payload.get("error", payload))
        return payload

    def retry(self, path, body, timeout=5):
        """Sends a request and retries transient errors.

        Use it only for requests that are safe to repeat. `timeout=None` waits indefinitely.
        """
        while True:
            try:
                return self.once(path, body, timeout)
            except RpcError as error:
                if not error.is_transient():
                    raise
            except CONNECTION_ERRORS:
                pass
            self.next_endpoint()
            time.sleep(1)

    def stream(self, path, body):
        """Yields the results of a streaming response until the connection closes."""
        with self._open(path, body, timeout=None) as response:
            for line in response:
                message = json.loads(line)
                if "result" not in message:
                    raise RpcError(message.get("error", message))
                yield message["result"]


class Lease:
    """A lease renewed by a background thread, which calls `lost` if the lease is lost."""

    def __init__(self, etcd, ttl, lost=lambda: None):
        self.etcd, self.ttl, self.lost = etcd, ttl, lost
        # If a response is lost, the unused lease expires, so retrying is safe.
        self.id = etcd.retry("/v3/lease/grant", {"TTL": ttl})["ID"]
        threading.Thread(target=self._keep_alive, daemon=True).start()

    def _keep_alive(self):
        # Use a separate client so that threads do not share the endpoint list.
        etcd = Etcd(",".join(self.etcd.endpoints))
        expires = time.monotonic() + self.ttl
        while time.monotonic() < expires:
            sent = time.monotonic()
            try:
                payload = etcd.once("/v3/lease/keepalive", {"ID": self.id})
            except (RpcError, *CONNECTION_ERRORS):
                etcd.next_endpoint()
                time.sleep(1)
                continue
            if "TTL" not in payload["result"]:
                break  # there is no such lease
            # Count from the send time, the earliest at which the server could have renewed it.
            expires = sent + self.ttl
            time.sleep(self.ttl / 3)
        self.lost()

    def revoke(self):
        """Revokes the lease, which deletes its keys."""
        self.lost = lambda: None
        try:
            self.etcd.retry("/v3/lease/revoke", {"ID": self.id})
        except RpcError as error:
            if error.code != NOT_FOUND:  # already expired, or revoked by an earlier attempt
                raise


def encode(text):
    return base64.b64encode(text.encode()).decode()


def decode(field):
    return base64.b64decode(field).decode(errors="replace")


def prefix_range(prefix):
    """Returns the key and range_end (the prefix with its last byte incremented) for a prefix."""
    key = prefix.encode().rstrip(b"\xff")
    end = key[:-1] + bytes([key[-1] + 1])
    return {"key": encode(prefix), "range_end": base64.b64encode(end).decode()}
