"""A kubeadm control plane with three stacked members, from Go etcd to oxetcd and back."""

import re
from contextlib import contextmanager

from lab import kubernetes
from lab.client import FAILOVER, OUTAGE, Client, Writer, assert_only_client, tls_flags
from lab.downloads import REPOSITORY, go_etcd_tag
from lab.kubernetes import NODES, PKI
from lab.shell import ROOT, documented, log, run, wait_until

EXAMPLES = ROOT / "contrib/kubernetes"
MANIFEST = "/etc/kubernetes/manifests/etcd.yaml"
# The minor version of etcd that each kubeadm installs.
DEFAULT_ETCD = {"1.33": "3.5", "1.34": "3.6"}
CLIENT = Client(
    [f"https://{node.address}:2379" for node in NODES],
    tls_flags(PKI / "etcd/ca", PKI / "apiserver-etcd-client"),
)


def set_up(version):
    go_version = DEFAULT_ETCD[version]
    kubernetes.start_nodes(version, f"control-plane-{version}", f"go-{go_version}", "go-3.7")
    kubernetes.init(version, f"""apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
etcd: {{local: {{imageTag: {go_etcd_tag(go_version)}}}}}""")
    join(NODES[1])
    join(NODES[2])


@contextmanager
def fixture(_):
    try:
        with Writer(CLIENT) as writer:
            yield writer
    except Exception:
        for node in NODES:
            log(node.run("tail -n 15 /var/log/pods/kube-system_etcd*/etcd/*", False).stdout)
        raise


def join(node):
    node.run("""mkdir -p /etc/kubernetes/pki
        cd /shared/pki
        cp --parents ca.* sa.* front-proxy-ca.* etcd/ca.* /etc/kubernetes/pki""")
    kubernetes.join(node, "--control-plane")


def wait_for_server(node, is_oxetcd):
    """Waits until a node runs the given server, and all members are healthy."""
    def is_running():
        metrics = node.run("curl --max-time 5 localhost:2381/metrics", False).stdout
        return "etcd_server_has_leader 1" in metrics and ("oxetcd_" in metrics) == is_oxetcd

    wait_until(f"the new member on {node.name}", is_running)
    CLIENT.wait_for("endpoint health")


def configure_oxetcd():
    """Puts the example's `etcd` section into kubeadm's ConfigMap."""
    section = re.compile(r"^etcd:\n(?: .*\n)*", re.MULTILINE)
    example = section.search((EXAMPLES / "kubeadm-config.yaml").read_text())[0]

    stored = kubernetes.api("/api/v1/namespaces/kube-system/configmaps/kubeadm-config")
    changed = section.sub(example, stored["data"]["ClusterConfiguration"])
    kubernetes.replace_config_map("kubeadm-config", "ClusterConfiguration", changed)


def check_api_servers(name):
    """Creates an object, and checks that each API server returns it and the first one."""
    def succeeds(command):
        return run(command, False).returncode == 0

    create = f"kubectl create configmap {name} --dry-run=client -o yaml | kubectl apply -f -"
    wait_until("a write to Kubernetes", lambda: succeeds(create), timeout=OUTAGE)
    for node in NODES:
        get = f"kubectl --server https://{node.address}:6443 get configmap first {name}"
        wait_until(f"the API server of {node.name}", lambda: succeeds(get), timeout=OUTAGE)


def test_from_go_etcd_and_back(writer):
    check_api_servers("first")
    configure_oxetcd()
    with writer.step("move to oxetcd"):
        for node in NODES:
            node.run(documented(EXAMPLES / "README.md", "kubeadm upgrade node"))
            wait_for_server(node, is_oxetcd=True)
    check_api_servers("moved")
    check_ports(NODES[0])
    run_tutorial_in_pod()

    # kubeadm removes the member even if it leads.
    with writer.step("reset and join of a node", FAILOVER):
        NODES[2].run("kubeadm reset --force")
        assert len(CLIENT.voters()) == 2
        run(f"kubectl delete node {NODES[2].name}")
        join(NODES[2])
        wait_for_server(NODES[2], is_oxetcd=True)
    members = CLIENT.voters()
    assert len(members) == 3

    with writer.step("switch to the sample static pod"):
        use_sample_static_pod(NODES[1])
    check_ports(NODES[1])

    edit = documented(EXAMPLES / "README.md", "sed -i")
    with writer.step("return to Go etcd"):
        for node in NODES:
            node.run(f"IMAGE={REPOSITORY}/etcd:{go_etcd_tag('3.7')}\n{edit}")
            wait_for_server(node, is_oxetcd=False)
    check_api_servers("returned")
    assert CLIENT.voters() == members


def check_ports(node):
    # A peer's certificate is valid only from its own address.
    node.run(f"""cd /etc/kubernetes/pki/etcd
        curl --fail --cacert ca.crt --cert peer.crt --key peer.key https://{node.address}:2380/version""")
    assert_only_client(node.address, PKI / "apiserver-etcd-client")
    assert_only_client(node.address, PKI / "etcd/healthcheck-client")


def use_sample_static_pod(node):
    sample = (EXAMPLES / "static-pod.yaml").read_text()
    sample = sample.replace("10.0.0.1", node.address).replace("node-1", node.name)
    node.write(MANIFEST, sample)
    [expected] = kubernetes.parse(sample)

    def is_running():
        pod = kubernetes.api(f"/api/v1/namespaces/kube-system/pods/etcd-{node.name}")
        command = pod and pod["spec"]["containers"][0]["command"]
        return command == expected["spec"]["containers"][0]["command"] and kubernetes.is_ready(pod)

    wait_until("the sample pod", is_running)
    CLIENT.wait_for("endpoint health")


def run_tutorial_in_pod():
    """Runs the commands with which tutorials back up a control plane."""
    pki = "/etc/kubernetes/pki/etcd"
    script = f"""etcdctl version
        export ETCDCTL_API=3 ETCDCTL_ENDPOINTS=https://127.0.0.1:2379 ETCDCTL_CACERT={pki}/ca.crt
        export ETCDCTL_CERT={pki}/server.crt ETCDCTL_KEY={pki}/server.key
        etcdctl member list {tls_flags(f"{pki}/ca", f"{pki}/server")} --endpoints=127.0.0.1:2379
        etcdctl get / --prefix --keys-only
        etcdctl snapshot save etcd-backup.db
        etcdctl snapshot status etcd-backup.db -w table
        etcdctl snapshot restore etcd-backup.db --data-dir /tmp/restored"""
    output = run(f"kubectl -n kube-system exec etcd-node1 -- sh -ec '{script}'").stdout

    for text in ["started, node3", "/configmaps/default/first", "Snapshot saved at", "TOTAL KEYS"]:
        assert text in output, output
