"""A kubeadm cluster on the lab's machines, and a namespace in it for each test."""

import base64
import functools
import http.client
import json
import os
import secrets
import ssl
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta

from .downloads import COREDNS, KUBERNETES, REPOSITORY
from .host import GATEWAY, SHARED, WORK, serve
from .machine import Machine
from .shell import CACHE, FIXTURES, ROOT, log, run, wait_until

NODES = [Machine(1), Machine(2), Machine(3)]
# A copy of the first node's certificates.
PKI = SHARED / "pki"
# Released volumes are not reused.
VOLUMES_PER_NODE = 60
# As in fixtures/Corefile.
DNS_TTL = timedelta(seconds=30)


def start_nodes(version, *image_groups):
    """Boots the nodes, with a kubelet that waits for kubeadm."""
    def start(node):
        node.boot().start_containerd()
        node.import_images("base", f"node-{version}", *image_groups)

        addresses = {
            "type": "host-local",
            "dataDir": "/run/cni-ipam",
            "subnet": node.pod_subnet,
            "routes": [{"dst": "0.0.0.0/0"}],
        }
        network = {"cniVersion": "0.4.0", "name": "lab", "type": "ptp", "ipam": addresses}
        node.write("/etc/cni/net.d/lab.conf", json.dumps(network))

        node.write("/etc/systemd/system/kubelet.service", (FIXTURES / "kubelet.service").read_text())
        node.run(f"""ln -s /cache/kubernetes-{version}/bin/kube{{adm,let}} /usr/local/bin
            systemctl enable kubelet""")

    (WORK / "kubernetes").symlink_to(CACHE / f"kubernetes-{version}")
    with ThreadPoolExecutor() as pool:
        list(pool.map(start, NODES))


def init(version, cluster_configuration):
    """Runs `kubeadm init` on the first node, with this YAML plus the lab's settings."""
    release, _ = KUBERNETES[version]
    (SHARED / "kubeadm.yaml").write_text(f"""{cluster_configuration}
kubernetesVersion: v{release}
imageRepository: {REPOSITORY}
dns: {{imageTag: v{COREDNS}}}
{(FIXTURES / "kubeadm.yaml").read_text()}""")

    # The cluster's DNS needs an upstream server. This one knows no name.
    corefile = WORK / "Corefile"
    corefile.write_text(f". {{\n bind {GATEWAY}\n template ANY ANY {{\n rcode NXDOMAIN\n }}\n}}\n")
    serve("dns", ["coredns", "-conf", corefile])

    NODES[0].run("""kubeadm init --config /shared/kubeadm.yaml
        cp -r /etc/kubernetes/{admin.conf,pki} /shared""")
    run(f"ip route add 10.96.0.0/12 via {NODES[0].address}")

    # DNS stays on the first node, so that a test can stop the others.
    patch = {"spec": {"replicas": 1, "template": {"spec": {"nodeName": NODES[0].name}}}}
    run(f"kubectl -n kube-system patch deployment coredns --patch '{json.dumps(patch)}'")
    replace_config_map("coredns", "Corefile", (FIXTURES / "Corefile").read_text())
    restart_dns()


def join(node, flags=""):
    command = NODES[0].run("kubeadm token create --print-join-command").stdout.strip()
    node.run(f"{command} --ignore-preflight-errors SystemVerification {flags}")


def start_cluster(version, *image_groups):
    """Starts three nodes with volumes. The first runs the control plane on the release's image."""
    start_nodes(version, *image_groups)
    NODES[0].import_images(f"control-plane-{version}")
    init(version, (ROOT / "contrib/kubernetes/kubeadm-config.yaml").read_text())

    for node in NODES[1:]:
        join(node)
    create_volumes()
    run("kubectl wait --for=condition=Ready --timeout=180s nodes --all")
    log(f"Kubernetes {version} is ready")


def create_volumes():
    """Creates local volumes in the default class. Unlike a hostPath, they honor fsGroup."""
    is_default = {"storageclass.kubernetes.io/is-default-class": "true"}
    api("/apis/storage.k8s.io/v1/storageclasses", {
        "metadata": {"name": "local", "annotations": is_default},
        "provisioner": "kubernetes.io/no-provisioner",
        "volumeBindingMode": "WaitForFirstConsumer",
    })

    for node in NODES:
        node.run(f"mkdir -p /var/volumes/{{1..{VOLUMES_PER_NODE}}}")
        on_node = {"key": "kubernetes.io/hostname", "operator": "In", "values": [node.name]}

        for number in range(1, VOLUMES_PER_NODE + 1):
            spec = {
                "storageClassName": "local",
                "capacity": {"storage": "10Gi"},
                "accessModes": ["ReadWriteOnce"],
                "local": {"path": f"/var/volumes/{number}"},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
            }
            metadata = {"name": f"{node.name}-{number}"}
            api("/api/v1/persistentvolumes", {"metadata": metadata, "spec": spec})


def replace_config_map(name, key, text):
    patch = json.dumps({"data": {key: text}})
    run(["kubectl", "-n", "kube-system", "patch", "configmap", name, "--patch", patch])


def restart_dns():
    """Replaces the DNS server, which empties its cache."""
    run("""kubectl -n kube-system rollout restart deployment coredns
        kubectl -n kube-system rollout status deployment coredns""")


@functools.cache
def admin_context():
    context = ssl.create_default_context(cafile=PKI / "ca.crt")
    identity = PKI / "apiserver-kubelet-client"
    context.load_cert_chain(f"{identity}.crt", f"{identity}.key")
    return context


def api(path, body=None):
    """Gets a resource, or creates `body`. Polling with kubectl would take most of the CPU time."""
    connection = http.client.HTTPSConnection(
        NODES[0].address, 6443, context=admin_context(), timeout=60
    )
    headers = {"Content-Type": "application/json"}
    connection.request("POST" if body else "GET", path, body and json.dumps(body), headers)

    response = connection.getresponse()
    if response.status == 404 and not body:
        return {}
    assert response.status < 300, response.read()
    return json.load(response)


def parse(manifest):
    """Returns the resources in a YAML stream, including those of unknown kinds."""
    command = r"""kubectl patch --local --type=merge --patch={} -f - -o 'jsonpath={@}{"\n"}'"""
    return [json.loads(line) for line in run(command, input=manifest).stdout.splitlines()]


def is_ready(pod):
    conditions = {item["type"]: item["status"] for item in pod["status"].get("conditions", [])}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


class Namespace:
    """A namespace and a working directory for one test, whose StatefulSet is named `etcd`."""

    def __init__(self, test):
        self.name = f"{test[:20].replace('_', '-')}-{secrets.token_hex(2)}"
        self.directory = WORK / self.name

    def __enter__(self):
        self.directory.mkdir()
        (self.directory / "contrib").symlink_to(ROOT / "contrib")
        self.run(f"""cp {SHARED}/admin.conf kubeconfig
            kubectl config set-context --current --namespace {self.name}
            kubectl create namespace {self.name}""")
        return self

    def __exit__(self, failure, *_):
        if failure:
            log(self.run("""kubectl get pods -o wide
                kubectl get events --field-selector type=Warning | tail
                kubectl get pods -o name |
                    xargs -rn 1 kubectl logs --all-containers --prefix --tail 15""", False).stdout)
        self.run(f"kubectl delete namespace {self.name} --wait=false")

    def run(self, script, check=True, **options):
        """Runs a script, in which kubectl and Helm use this namespace."""
        env = os.environ | {"KUBECONFIG": str(self.directory / "kubeconfig")}
        return run(script, check, cwd=self.directory, env=env, **options)

    def localize(self, text):
        """Adapts the DNS names in an example, which are those of the namespace `default`."""
        return text.replace(".default.svc", f".{self.name}.svc")

    def get(self, path):
        """Returns a resource such as pods/etcd-0, or {} if it does not exist."""
        groups = {"jobs": "apis/batch", "statefulsets": "apis/apps"}
        group = groups.get(path.split("/")[0], "api")
        return api(f"/{group}/v1/namespaces/{self.name}/{path}")

    def secret(self, name):
        data = self.get(f"secrets/{name}").get("data", {})
        return {key: base64.b64decode(value).decode() for key, value in data.items()}

    def pods(self):
        """Returns the StatefulSet's pods by name."""
        items = self.get("pods?labelSelector=statefulset.kubernetes.io/pod-name")["items"]
        return {pod["metadata"]["name"]: pod for pod in items}

    def address(self, pod="etcd-0"):
        return self.get(f"pods/{pod}")["status"]["podIP"]

    def service_address(self, service):
        return self.get(f"services/{service}")["spec"]["clusterIP"]

    def wait_for_rollout(self):
        """Waits until all pods exist, are ready, and are updated as far as the partition allows."""
        def is_done():
            resource = self.get("statefulsets/etcd")
            spec = resource["spec"]
            status = resource["status"]
            if status.get("observedGeneration") != resource["metadata"]["generation"]:
                return False

            pods = list(self.pods().values())
            partition = spec["updateStrategy"].get("rollingUpdate", {}).get("partition", 0)
            revisions = [pod["metadata"]["labels"]["controller-revision-hash"] for pod in pods]
            is_updated = set(revisions[partition:]) == {status["updateRevision"]}
            return len(pods) == spec["replicas"] and is_updated and all(map(is_ready, pods))

        wait_until("the rollout", is_done)

    def roll(self):
        self.run("kubectl rollout restart statefulset etcd")
        self.wait_for_rollout()

        # A faster rollout stops the writes only if the cache's timing is unlucky.
        texts = [pod["metadata"]["creationTimestamp"] for pod in self.pods().values()]
        times = [datetime.strptime(text, "%Y-%m-%dT%H:%M:%SZ") for text in texts]
        assert max(times) - min(times) >= DNS_TTL, f"the pods restarted too quickly: {texts}"

    def lose_volumes(self, *pods):
        claims = " ".join(f"data-{pod}" for pod in pods)
        self.run(f"kubectl delete pvc {claims} --wait=false; kubectl delete pod {' '.join(pods)}")
