"""Starts the image as Talos, RKE2, Kamaji and k0smotron do. None of their own programs runs.

The settings are those of Talos 1.14.0-beta.1, of the chart kamaji-etcd 0.17.0, and of RKE2 and
k0smotron in August 2026.
"""

import json
from string import Template

from lab import kubernetes
from lab.client import OUTAGE, Client, Writer, tls_flags
from lab.host import SHARED
from lab.kubernetes import NODES, Namespace
from lab.machine import IMAGE, Machine
from lab.shell import FIXTURES, ROOT, run, wait_until

CTR = "ctr -n k8s.io"
RKE2 = "/var/lib/rancher/rke2/server"

set_up = kubernetes.start_cluster
fixture = Namespace


def render(file, **values):
    """Returns a fixture with its ${lowercase} placeholders filled in."""
    return Template((FIXTURES / file).read_text()).safe_substitute(values, image=IMAGE)


def create_certificates(directory, key, names):
    """Creates one CA, and certificates for the server, the peers and the user root."""
    directory.mkdir(exist_ok=True)
    create = f"openssl req -x509 -noenc -newkey {key}"
    run(f"{create} -subj /O=etcd -keyout ca.key -out ca.crt", cwd=directory)

    for name in ["server", "peer", "root"]:
        run(f"""{create} -CA ca.crt -CAkey ca.key -subj /CN={name} \
            -addext basicConstraints=CA:FALSE -addext extendedKeyUsage=serverAuth,clientAuth \
            -addext 'subjectAltName={",".join(names)}' -keyout {name}.key -out {name}.crt""",
            cwd=directory)
    return tls_flags(directory / "ca", directory / "root")


def initial_cluster(machines):
    return ",".join(f"{machine.name}=https://{machine.address}:2380" for machine in machines)


def join_as_learner(client, machine, start):
    add = f"member add {machine.name} --learner --peer-urls https://{machine.address}:2380"
    member_id = client.wait_for(add).split()[1]
    start()
    client.wait_for(f"member promote {member_id}")
    client.endpoints = [*client.endpoints, f"https://{machine.address}:2379"]


def test_talos(_):
    machines = [Machine(11), Machine(12), Machine(13)]
    names = ["DNS:localhost", *(f"IP:{machine.address}" for machine in machines)]
    flags = create_certificates(SHARED / "talos", "ec -pkeyopt ec_paramgen_curve:P-256", names)
    for machine in machines:
        machine.boot().start_containerd()
        machine.run(f"""install -d -o 60 -g 60 -m 700 /var/lib/etcd /system/secrets/etcd
            install -o 60 -g 60 -m 400 /shared/talos/* /system/secrets/etcd
            mkdir /var/rootfs
            {CTR} images mount --rw {IMAGE} /var/rootfs""")

    def start(count, state):
        members = f"--initial-cluster={initial_cluster(machines[:count])}"
        start_like_talos(machines[count - 1], members, f"--initial-cluster-state={state}")

    start(1, "new")
    client = Client([f"https://{machines[0].address}:2379"], flags)
    with Writer(client) as writer:
        with writer.step("two learners join"):
            join_as_learner(client, machines[1], lambda: start(2, "existing"))
            join_as_learner(client, machines[2], lambda: start(3, "existing"))

        with writer.step("restart without the initial cluster"):
            client.run("compaction --physical 2")
            for machine, endpoint in zip(machines, client.endpoints):
                machine.run(f"{CTR} tasks kill etcd")
                machine.wait_for(f"{CTR} containers delete etcd")
                start_like_talos(machine)
                client.wait_for("get health", endpoint)

    # Talos takes the member's ID from this response.
    alarms = json.loads(client.run("alarm list -w json", endpoint=client.endpoints[0]).stdout)
    assert f"{alarms['header']['member_id']:x}" == client.voters()[machines[0].name]
    assert not alarms.get("alarms")

    metrics = run(f"curl --cacert ca.crt --cert root.crt --key root.key \
        https://{machines[0].address}:2383/metrics", cwd=SHARED / "talos").stdout
    for gate in ['"CompactHashCheck"', '"InitialCorruptCheck"']:
        assert f'etcd_server_feature_enabled{{name={gate},stage="ALPHA"}} 1' in metrics


def start_like_talos(machine, *flags):
    # ctr has no flag for the limit, so let it create the specification, and then change that.
    template = machine.run(f"""{CTR} containers create --net-host --seccomp \
            --mount type=bind,src=/var/lib/etcd,dst=/var/lib/etcd,options=rbind:rw \
            --mount type=bind,src=/system/secrets/etcd,dst=/system/secrets/etcd,options=rbind:ro \
            {IMAGE} etcd
        {CTR} containers info --spec etcd
        {CTR} containers delete etcd""")

    arguments = render("talos.flags", name=machine.name, address=machine.address).split()
    spec = json.loads(template.stdout)
    spec["root"] = {"path": "/var/rootfs"}
    spec["process"] |= {
        "args": ["/usr/local/bin/etcd", *arguments, *flags],
        "user": {"uid": 60, "gid": 60},
        "capabilities": {},
        "noNewPrivileges": True,
        "rlimits": [{"type": "RLIMIT_NOFILE", "soft": 10240, "hard": 10240}],
    }

    machine.write("/root/spec.json", json.dumps(spec))
    machine.run(f"{CTR} run --detach --log-uri file:///var/log/etcd --config /root/spec.json etcd")


def test_rke2(namespace):
    # The first node's ports belong to the control plane.
    first, second = NODES[1:]
    certs = SHARED / "rke2"
    run(f"{ROOT}/contrib/tls-setup/tls-setup --out {certs} {first.address} {second.address}")

    # The second member runs as with `profile: cis`.
    start_like_rke2(namespace, first, [first], "new", user=0)
    client = Client([f"https://{first.address}:2379"], tls_flags(certs / "ca", certs / "client"))
    with Writer(client) as writer:
        with writer.step("a learner joins"):
            def start():
                start_like_rke2(namespace, second, [first, second], "existing", user=999)

            join_as_learner(client, second, start)
            client.run("defrag")

        # At each start, RKE2 reads a copy of the database with Go etcd 3.6's libraries.
        status = first.run(f"""cp {RKE2}/db/etcd/member/snap/db /tmp/db
            /cache/images/go-3.6/etcdutl hashkv /tmp/db -w json""")
        assert json.loads(status.stdout)["hashRevision"] > 1

        with writer.step("cluster reset", OUTAGE):
            namespace.run(f"kubectl delete pod {second.name}; kubectl delete pod {first.name}")
            start_like_rke2(namespace, first, [first], "new", user=0, is_reset=True)
        assert client.voters().keys() == {first.name}


def start_like_rke2(namespace, node, members, state, user, is_reset=False):
    values = {"name": node.name, "address": node.address, "server": RKE2, "user": user}
    config = render("rke2-config.yaml", members=initial_cluster(members), state=state, **values)
    if is_reset:
        config += "force-new-cluster: true\n"

    node.write(f"{RKE2}/db/etcd/config", config)
    node.write(f"{RKE2}/db/etcd/name", node.name)
    node.run(f"""install -D -m 600 -t {RKE2}/tls/etcd /shared/rke2/*
        chmod 700 {RKE2}/db/etcd
        chown -R {user}:{user} {RKE2}""")

    wait_until("the service account", lambda: namespace.get("serviceaccounts/default"))
    namespace.run("kubectl create -f -", input=render("rke2-pod.yaml", **values))
    wait_until("the startup probe", lambda: kubernetes.is_ready(namespace.get(f"pods/{node.name}")))


def start_statefulset(namespace, fixture_name, hosts):
    """Starts a fixture whose certificates name `hosts`, and returns a client for the user root."""
    names = ["IP:127.0.0.1", *(f"DNS:{host}" for host in hosts)]
    flags = create_certificates(namespace.directory / "certs", "rsa:2048", names)
    namespace.run("kubectl create secret generic certs --from-file=certs")

    for name in ["services.yaml", fixture_name]:
        namespace.run("kubectl create -f -", input=render(name, namespace=namespace.name))
    namespace.wait_for_rollout()

    endpoint = f"https://{namespace.service_address('client')}:2379"
    return Client([endpoint], f"--insecure-skip-tls-verify {flags}")


def test_kamaji(namespace):
    hosts = [f"etcd-{ordinal}.etcd.{namespace.name}.svc.cluster.local" for ordinal in range(3)]
    client = start_statefulset(namespace, "kamaji.yaml", hosts)

    def wait_for_members():
        namespace.wait_for_rollout()
        for pod in namespace.pods():
            address = namespace.address(pod)
            client.wait_for("endpoint health", f"https://{address}:2379")
            run(f"curl --fail http://{address}:2381/livez")

    wait_for_members()
    with Writer(client) as writer, writer.step("authentication and a restart"):
        client.run("user add --no-password=true root")
        client.run("role add root")
        client.run("user grant-role root root")
        client.run("auth enable")

        namespace.run("kubectl delete pod etcd-1")
        wait_for_members()


def test_k0smotron(namespace):
    services = ["etcd", f"etcd.{namespace.name}.svc", f"etcd.{namespace.name}.svc.cluster.local"]
    hosts = ["localhost", *services, *(f"*.{service}" for service in services)]
    client = start_statefulset(namespace, "k0smotron.yaml", hosts)

    def wait_for_members():
        namespace.wait_for_rollout()
        for pod in namespace.pods():
            client.wait_for("endpoint health", f"https://{namespace.address(pod)}:2379")

    wait_for_members()
    first = client.voters()
    with Writer(client) as writer, writer.step("lost volume"):
        namespace.lose_volumes("etcd-2")
        wait_for_members()
    assert client.voters()["etcd-2"] != first["etcd-2"]
