"""Load balancers in front of a healthy member and of one that waits for a quorum.

The waiting member belongs to a cluster of its own. A proxy cannot tell that from a member that is
cut off from its peers, and it needs no firewall.
"""

import json
import socket
import subprocess
import time
from contextlib import suppress
from functools import partial

from cluster import Member, initial_cluster
from harness import Failure, Sandbox, report, run, wait_until

PUTS = 8


class Deployment:
    """Two members that serve clients with TLS, and the address for a proxy in front of them."""

    def __init__(self, sandbox: Sandbox) -> None:
        self.sandbox = sandbox
        self.port = sandbox.free_port()
        self.certificate = sandbox.directory / "server.crt"
        self.key = sandbox.directory / "server.key"
        self._create_certificate()

        self.healthy = Member(sandbox, "healthy")
        self.waiting = Member(sandbox, "waiting")
        self.absent = Member(sandbox, "absent")
        self.backends = [f"{sandbox.host}:{m.client_port}" for m in (self.waiting, self.healthy)]

        self._start(self.healthy, [self.healthy])
        self._start(self.waiting, [self.waiting, self.absent])
        wait_until("a healthy member", partial(self.put, self.healthy.client_port))
        wait_until("the waiting member to listen", partial(self._connect, self.waiting.client_port))

    def start_proxy(self, configuration: str, *command: str) -> None:
        """Runs `command` with the path of a file that holds `configuration`."""
        # Only Traefik minds the extension.
        path = self.sandbox.directory / "proxy.yaml"
        path.write_text(configuration)

        with (self.sandbox.directory / "proxy.log").open("ab") as log:
            proxy = subprocess.Popen([*command, str(path)], stdout=log, stderr=log)
        self.sandbox.cleanup.callback(proxy.wait)
        self.sandbox.cleanup.callback(proxy.kill)
        wait_until("the proxy to listen", partial(self._connect, self.port))

    def expect_proxy_log(self, text: str) -> None:
        if text not in (self.sandbox.directory / "proxy.log").read_text():
            raise Failure(f"the proxy has not logged {text!r}")

    def check(self) -> None:
        """No put fails while the member waits, and the proxy uses the member afterward."""
        started_at = time.monotonic()
        for _ in range(PUTS):
            self.put(self.port)
        report(f"for {PUTS} puts beside a waiting member", started_at)

        self.end_wait()
        ready_at = time.monotonic()
        self.healthy.kill()
        wait_until("a put through the proxy", partial(self.put, self.port))
        report("until the proxy used the member", ready_at)

    def end_wait(self) -> None:
        self._start(self.absent, [self.waiting, self.absent])
        wait_until("the end of the wait", partial(self.put, self.waiting.client_port))

    def put(self, port: int) -> None:
        flags = [f"--endpoints=https://{self.sandbox.host}:{port}", f"--cacert={self.certificate}"]
        run(self.sandbox.programs / "etcdctl", *flags, "put", "key", "value")

    def _create_certificate(self) -> None:
        key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc"]
        names = ["-subj", "/CN=etcd", "-addext", f"subjectAltName=IP:{self.sandbox.host}"]
        run("openssl", "req", "-x509", *key, *names, "-keyout", self.key, "-out", self.certificate)

    def _start(self, member: Member, cluster: list[Member]) -> None:
        member.client_url = f"https://{member.host}:{member.client_port}"
        tls = [f"--cert-file={self.certificate}", f"--key-file={self.key}"]
        member.start(initial_cluster(cluster), *tls)

    def _connect(self, port: int) -> None:
        try:
            socket.create_connection((self.sandbox.host, port)).close()
        except OSError as error:
            raise Failure(str(error)) from None


def nginx(sandbox: Sandbox) -> None:
    """nginx tries the next member if a TLS handshake takes too long."""
    deployment = Deployment(sandbox)
    servers = " ".join(f"server {backend} max_fails=0;" for backend in deployment.backends)
    temporary = " ".join(
        f"{module}_temp_path {sandbox.directory}/{module};"
        for module in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    )
    configuration = f"""
        daemon off; master_process off; pid {sandbox.directory}/nginx.pid;
        events {{}}
        http {{
            access_log off; {temporary}
            upstream etcd {{ {servers} }}
            server {{
                listen {sandbox.host}:{deployment.port} ssl http2;
                ssl_certificate {deployment.certificate}; ssl_certificate_key {deployment.key};
                location / {{ grpc_pass grpcs://etcd; grpc_connect_timeout 1s; }}
            }}
        }}
    """

    deployment.start_proxy(configuration, "nginx", "-e", "stderr", "-c")
    deployment.check()
    deployment.expect_proxy_log("while SSL handshaking to upstream")


def haproxy_retries(sandbox: Sandbox) -> None:
    """HAProxy terminates TLS, and tries the next member if a TLS handshake takes too long."""
    deployment = Deployment(sandbox)
    pem = sandbox.directory / "server.pem"
    pem.write_text(deployment.certificate.read_text() + deployment.key.read_text())

    start_haproxy(deployment, "http", bind=f"ssl crt {pem} alpn h2", server="ssl alpn h2")
    deployment.check()


def haproxy_checks(sandbox: Sandbox) -> None:
    """HAProxy passes TCP through, and checks the members with TLS handshakes."""
    deployment = Deployment(sandbox)

    start_haproxy(deployment, "tcp", bind="", server="check check-ssl check-alpn h2 inter 1s")
    is_down = partial(deployment.expect_proxy_log, "etcd/m0 is DOWN")
    wait_until("a failed check of the waiting member", is_down, seconds=20)
    deployment.check()


def start_haproxy(deployment: Deployment, mode: str, *, bind: str, server: str) -> None:
    lines = [
        "global",
        "maxconn 100",
        "listen etcd",
        f"mode {mode}",
        f"bind {deployment.sandbox.host}:{deployment.port} {bind}",
        "balance roundrobin",
        "option redispatch 1",
        "timeout connect 1s",
        "timeout client 1m",
        "timeout server 1m",
        f"default-server ca-file {deployment.certificate} {server}",
        *(f"server m{n} {backend}" for n, backend in enumerate(deployment.backends)),
    ]
    deployment.start_proxy("\n".join(lines) + "\n", "haproxy", "-db", "-f")


def traefik(sandbox: Sandbox) -> None:
    """Traefik offers both versions of HTTP, and must not keep the one that a probe would get."""
    deployment = Deployment(sandbox)
    certificate = str(deployment.certificate)
    servers = [{"url": deployment.waiting.client_url}]
    routes = {
        "http": {
            "routers": {"etcd": {"rule": "PathPrefix(`/`)", "service": "etcd", "tls": {}}},
            "services": {"etcd": {"loadBalancer": {"servers": servers}}},
        },
        "tls": {"certificates": [{"certFile": certificate, "keyFile": str(deployment.key)}]},
    }
    routes_path = sandbox.directory / "routes.yaml"
    routes_path.write_text(json.dumps(routes))
    configuration = {
        "global": {"checkNewVersion": False, "sendAnonymousUsage": False},
        "accessLog": {},
        "entryPoints": {"etcd": {"address": f"{sandbox.host}:{deployment.port}"}},
        "serversTransport": {"rootCAs": [certificate]},
        "providers": {"file": {"filename": str(routes_path)}},
    }
    deployment.start_proxy(json.dumps(configuration), "traefik", "--configFile")

    def fail_at_the_member() -> None:
        with suppress(Failure):
            deployment.put(deployment.port)
        deployment.expect_proxy_log(deployment.waiting.client_url)

    wait_until("a put to be forwarded", fail_at_the_member)
    deployment.end_wait()
    deployment.put(deployment.port)
