"""Runs kube-apiserver for .ci/helm, and stands in for the controllers, DNS and the kubelet."""

import base64
import http.client
import json
import os
import re
import shlex
import shutil
import ssl
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CHART = ROOT / "contrib/helm/oxetcd"
WORK = Path("/run/work")
DOMAIN = "etcd-peers.default.svc.cluster.local"
API_ADDRESS = "10.88.0.1"
TIMEOUT_SECONDS = 180
# The first delay of the Job controller.
JOB_BACKOFF_SECONDS = 10
# Members use the network namespaces 0 to 4, and jobs use this one.
JOB_NAMESPACE = 5
PASSWORD = "a pa$$word: with spaces"


def run(command, check=True, **options):
    argv = shlex.split(command) if isinstance(command, str) else command
    done = subprocess.run(argv, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, **options)
    assert done.returncode == 0 or not check, f"{command}\n{done.stdout}{done.stderr}"
    return done


def spawn(name, argv, **options):
    with open(WORK / f"{name}.log", "a") as log:
        return subprocess.Popen(argv, stdout=log, stderr=log, **options)


def wait_until(what, condition):
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.2)


def step(text):
    print(time.strftime("%T"), text, flush=True)


def api(method, path, body=None):
    """Sends a request for the default namespace. A GET of a missing resource returns {}."""
    groups = {"jobs": "apis/batch", "statefulsets": "apis/apps"}
    group = groups.get(path.split("/")[0], "api")
    encoding = "merge-patch+json" if method == "PATCH" else "json"
    headers = {"Authorization": "Bearer token", "Content-Type": f"application/{encoding}"}
    payload = None if body is None else json.dumps(body)

    context = ssl.create_default_context(cafile="api/ca.crt")
    connection = http.client.HTTPSConnection(API_ADDRESS, 6443, context=context)
    connection.request(method, f"/{group}/v1/namespaces/default/{path}", payload, headers)
    response = connection.getresponse()
    if method == "GET" and response.status == 404:
        return {}

    assert response.status < 300, response.read()
    return json.load(response)


def get(path):
    return api("GET", path)


def secret(name):
    data = get(f"secrets/{name}").get("data", {})
    return {key: base64.b64decode(value).decode() for key, value in data.items()}


def config_map(name):
    return get(f"configmaps/{name}").get("data", {})


def parse(manifest):
    """Returns the resources in a YAML stream, including those of unknown kinds."""
    command = r"""kubectl patch --local --type=merge --patch={} -f - -o 'jsonpath={@}{"\n"}'"""
    return [json.loads(line) for line in run(command, input=manifest).stdout.splitlines()]


def kubectl(verb, resources):
    run(f"kubectl {verb} -f -", input="\n".join(map(json.dumps, resources)))


def address(ordinal):
    return f"10.88.0.{10 + ordinal}"


def create_network():
    run("ip link set lo up")
    run("ip link add pods type bridge")
    run(f"ip addr add {API_ADDRESS}/24 dev pods")
    run("ip link set pods up")
    for n in range(JOB_NAMESPACE + 1):
        run(f"ip netns add pod{n}")
        run(f"ip link add veth{n} master pods up type veth peer name eth0 netns pod{n}")
        run(f"ip -n pod{n} addr add {address(n)}/24 dev eth0")
        run(f"ip -n pod{n} link set eth0 up")
        run(f"ip -n pod{n} link set lo up")

    Path("hosts").write_text("127.0.0.1 localhost\n")
    run("mount --bind hosts /etc/hosts")


def start_api_server():
    run([ROOT / "contrib/tls-setup/tls-setup", "--out", "api", API_ADDRESS])
    Path("tokens.csv").write_text("token,admin,1,system:masters\n")
    spawn("control-plane", ["etcd"])
    flags = f"""--etcd-servers=http://localhost:2379 --advertise-address={API_ADDRESS}
        --tls-cert-file=api/server.crt --tls-private-key-file=api/server.key
        --service-account-key-file=api/server.crt --service-account-signing-key-file=api/server.key
        --service-account-issuer=https://test --service-cluster-ip-range=10.0.0.0/24
        --token-auth-file=tokens.csv --authorization-mode=RBAC"""
    spawn("kube-apiserver", ["kube-apiserver", *flags.split()])
    server = "--server=https://127.0.0.1:6443 --certificate-authority=api/ca.crt"
    run(f"kubectl config set-cluster test {server}")
    run("kubectl config set-credentials test --token=token")
    run("kubectl config set-context test --cluster=test --user=test")
    run("kubectl config use-context test")
    wait_until("kube-apiserver", lambda: run("kubectl get service kubernetes", False).stdout)
    run("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted")
    run("kubectl create serviceaccount default")


def write_hosts(headless_service):
    """Resolves the names of the pods, and the client Service to the first pod."""
    lines = ["127.0.0.1 localhost"]
    for n in range(JOB_NAMESPACE):
        lines.append(f"{address(n)} etcd-{n}.{headless_service}.default.svc.cluster.local")
    lines.append(f"{address(0)} etcd.default.svc")
    text = "\n".join(lines) + "\n"

    # Running members must not see a truncated file.
    if Path("hosts").read_text() != text:
        Path("hosts").write_text(text)


class Pod:
    """A pod with one container, and optional init containers."""

    def __init__(self, name, ordinal, spec):
        self.name = name
        self.ordinal = ordinal
        self.process = None

        # Move mount points below /run, so that the host gets no new directories.
        spec = json.loads(re.sub(r"(/opt)?/bitnami/etcd(?!:)|/etc/etcd", r"/run\g<0>", json.dumps(spec)))
        claim = {"name": "data", "persistentVolumeClaim": {"claimName": f"data-{name}"}}
        self.spec = {**spec, "volumes": [claim, *spec.get("volumes", [])]}

        # Only a pod, not its template, is subject to the pod security standard.
        pod = {"metadata": {"generateName": name}, "spec": self.spec}
        admitted = api("POST", "pods?dryRun=All", pod)["spec"]
        self.volumes = {volume["name"]: self.provision(volume) for volume in admitted["volumes"]}

        [self.container] = spec["containers"]
        self.containers = admitted.get("initContainers", []) + admitted["containers"]
        self.env = self.environment(self.container)

    def environment(self, container):
        env = {
            "PATH": "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
            "HOME": "/",
            "KUBERNETES_SERVICE_HOST": API_ADDRESS,
            "KUBERNETES_SERVICE_PORT": "6443",
        }
        fields = {
            "metadata.name": self.name,
            "metadata.namespace": "default",
            "status.podIP": address(self.ordinal),
        }

        for variable in container.get("env", []):
            [(kind, source)] = variable.get("valueFrom", {"literal": None}).items()
            if kind == "literal":
                value = expand(variable.get("value", ""), env)
            elif kind == "fieldRef":
                value = fields[source["fieldPath"]]
            else:
                read = {"secretKeyRef": secret, "configMapKeyRef": config_map}[kind]
                value = read(source["name"]).get(source["key"])
                assert value is not None or source.get("optional"), f"{source} is missing"

            if value is not None:
                env[variable["name"]] = value
        return env

    def provision(self, volume):
        """Creates or refreshes a volume, and returns its directory."""
        files = {}
        if source := volume.get("secret"):
            path = WORK / f"secret-{source['secretName']}"
            files = secret(source["secretName"])
            assert files or source.get("optional"), f"{source} is missing"
        elif claim := volume.get("persistentVolumeClaim"):
            path = WORK / claim["claimName"]
        else:
            path = Path(tempfile.mkdtemp(dir=WORK))

        if volume["name"].startswith("kube-api-access"):
            account = self.spec.get("serviceAccountName", "default")
            token = api("POST", f"serviceaccounts/{account}/token", {})["status"]["token"]
            files = {"token": token, "ca.crt": Path("api/ca.crt").read_text()}

        path.mkdir(exist_ok=True)
        os.chown(path, 0, self.spec["securityContext"]["fsGroup"])
        path.chmod(0o2750 if files else 0o2770)
        for name, text in files.items():
            staged = path / ".staged"
            staged.write_text(text)
            staged.chmod(0o440)
            staged.rename(path / name)
        return path

    def enter(self, container):
        """Returns the prefix that runs a command with the mounts and the user of a container."""
        script = f"mount --bind {WORK}/bin /usr/local/bin; mount -t tmpfs none /var/lib; "
        for mount in container.get("volumeMounts", []):
            target = mount["mountPath"]
            script += f"mkdir -p {target}; mount --bind {self.volumes[mount['name']]} {target}; "

        security = self.spec["securityContext"] | container["securityContext"]
        user = f"--reuid={security['runAsUser']} --regid={security['runAsGroup']}"
        # BusyBox's shell would prefer its own setpriv, which cannot change the user.
        setpriv = shutil.which("setpriv")
        script += f'exec {setpriv} {user} --groups={security["fsGroup"]} --no-new-privs "$@"'

        # `ip netns exec` also creates a mount namespace.
        return ["ip", "netns", "exec", f"pod{self.ordinal}", "sh", "-ec", script, "-"]

    def go_version(self):
        """Returns the version of Go etcd that stands in for Bitnami's image, or None."""
        match = re.search(r"bitnami/etcd:(\d\.\d)", self.container["image"])
        return match and match[1]

    def start(self):
        """Runs the init containers, and starts the container unless one of them fails."""
        for container in self.containers:
            if self.process and self.process.wait(TIMEOUT_SECONDS) != 0:
                break

            env = self.environment(container)
            command = [f"etcd-{self.go_version()}"] if self.go_version() else container["command"]
            argv = self.enter(container) + [expand(argument, env) for argument in command]
            self.process = spawn(self.name, argv, env=env)
        return self

    def stop(self):
        self.process.terminate()
        self.process.wait(TIMEOUT_SECONDS)

    def passes(self, probe):
        assert self.process.poll() is None, f"{self.name} has exited"
        request = self.container[probe]["httpGet"]
        ports = {port["name"]: port["containerPort"] for port in self.container["ports"]}
        connection = http.client.HTTPConnection(address(self.ordinal), ports[request["port"]], 5)
        try:
            connection.request("GET", request["path"])
            return connection.getresponse().status == 200
        except (OSError, http.client.HTTPException):
            return False

    def wait_until_ready(self):
        if self.go_version():
            wait_until(self.name, lambda: self.etcdctl("endpoint health").returncode == 0)
            return

        for probe in ["startupProbe", "livenessProbe", "readinessProbe"]:
            wait_until(f"the {probe} of {self.name}", lambda: self.passes(probe))

    def etcdctl(self, line, user=f"root:{PASSWORD}"):
        """Runs etcdctl as `kubectl exec` would."""
        flags = [f"--user={user}", "--dial-timeout=20s", "--command-timeout=20s"]
        argv = [*self.enter(self.container), "etcdctl", *flags, *shlex.split(line)]
        return run(argv, False, env=self.env)


def expand(text, env):
    """Substitutes $(NAME) and $$ as the kubelet does."""
    return re.sub(
        r"\$\$|\$\((\w+)\)", lambda match: env.get(match[1], match[0]) if match[1] else "$", text
    )


class Release:
    """The release `etcd`, and the controllers for its StatefulSet and hooks."""

    def __init__(self):
        self.pods = {}
        # The output of the last hook that ran.
        self.hook_log = ""

    def helm(self, command, error=None, reconcile=True):
        """Runs Helm and its hooks, and then updates the pods. With `error`, expects that failure."""
        step(command)
        self.hook_log = ""
        with ThreadPoolExecutor() as pool:
            helm = pool.submit(run, command, False)
            while not helm.done():
                self.run_hooks(retry=not error, reconcile=reconcile)
                time.sleep(0.2)

        output = helm.result().stderr + self.hook_log
        if error:
            assert helm.result().returncode != 0 and error in output, output
            return

        assert helm.result().returncode == 0, output
        if reconcile:
            self.reconcile()

    def sync(self, flags="", error=None):
        """Applies `helm template` in Argo CD's phases. With `error`, expects a hook to fail."""
        step(f"sync {flags}")
        manifest = run(f"helm template etcd {CHART} --skip-tests {flags}").stdout
        phases = {"pre": [], "": [], "post": []}
        for resource in parse(manifest):
            phases[annotation(resource, "hook").split("-")[0]].append(resource)

        for phase, resources in phases.items():
            if not phase:
                assert not error, "the hooks passed"
                kubectl("apply", resources)
                self.reconcile()
            elif resources and not self.sync_hooks(resources, retry=not error):
                assert error and error in self.hook_log, self.hook_log
                return

    def sync_hooks(self, hooks, retry):
        kubectl("create", hooks)
        succeeded = self.run_hooks(retry, reconcile=False)
        kubectl("delete", hooks)
        return succeeded

    def run_hooks(self, retry, reconcile):
        """Runs new test pods and jobs, and reports their status. Returns False if a job fails."""
        for pod in get("pods?fieldSelector=status.phase=Pending")["items"]:
            name = pod["metadata"]["name"]
            phase = "Succeeded" if self.run_pod(name, pod["spec"], retries=0) else "Failed"
            api("PATCH", f"pods/{name}/status", {"status": {"phase": phase}})

        jobs = [job for job in get("jobs")["items"] if not job["status"]]
        for job in sorted(jobs, key=lambda job: int(annotation(job, "hook-weight") or 0)):
            if reconcile and annotation(job, "hook").startswith("post"):
                self.reconcile()

            name = job["metadata"]["name"]
            retries = job["spec"]["backoffLimit"] if retry else 0
            succeeded = self.run_pod(name, job["spec"]["template"]["spec"], retries)
            api("PATCH", f"jobs/{name}/status", {"status": job_status(succeeded)})
            if not succeeded:
                return False
        return True

    def run_pod(self, name, spec, retries):
        log = Path(f"{name}.log")
        for attempt in range(retries + 1):
            if attempt:
                time.sleep(JOB_BACKOFF_SECONDS)

            log.unlink(missing_ok=True)
            exit_code = Pod(name, JOB_NAMESPACE, spec).start().process.wait(TIMEOUT_SECONDS)
            self.hook_log = log.read_text()
            if exit_code == 0:
                return True
        return False

    def reconcile(self):
        """Creates and deletes pods, and then replaces outdated ones from the highest ordinal down."""
        spec = get("statefulsets/etcd")["spec"]
        write_hosts(spec["serviceName"])
        wanted = {n: Pod(f"etcd-{n}", n, spec["template"]["spec"]) for n in range(spec["replicas"])}
        for n in self.pods.keys() - wanted.keys():
            self.pods.pop(n).stop()
        for n in wanted.keys() - self.pods.keys():
            self.pods[n] = wanted[n].start()

        partition = spec["updateStrategy"].get("rollingUpdate", {}).get("partition", 0)
        for n in reversed(wanted):
            if n >= partition and self.pods[n].spec != wanted[n].spec:
                self.pods[n].stop()
                self.pods[n] = wanted[n].start()
            self.pods[n].wait_until_ready()

        status = dict.fromkeys(["replicas", "readyReplicas", "updatedReplicas"], len(wanted))
        api("PATCH", "statefulsets/etcd/status", {"status": status})

    def restart(self, ordinal, lose_volume=False):
        self.pods.pop(ordinal).stop()
        if lose_volume:
            shutil.rmtree(f"data-etcd-{ordinal}")
        self.reconcile()

    def etcdctl(self, line, ordinal=0):
        """Returns the output of a command that is safe to repeat, which an election can fail."""
        attempts = []

        def succeeds():
            attempts.append(self.pods[ordinal].etcdctl(line))
            Path("etcdctl.log").write_text(attempts[-1].stderr)
            return attempts[-1].returncode == 0

        wait_until(f"etcdctl {line}", succeeds)
        return attempts[-1].stdout

    def check(self, replicas):
        """Checks that all pods vote and have the data. Returns the member ID of each."""
        rows = [line.split(", ") for line in self.etcdctl("member list").splitlines()]
        voters = {row[2]: row[0] for row in rows if row[5] == "false"}
        assert len(rows) == replicas and set(voters) == {p.name for p in self.pods.values()}, rows
        for ordinal in self.pods:
            assert self.etcdctl("get key", ordinal) == "key\nvalue\n"
        return voters

    def destroy(self):
        """Deletes the release and its volumes, but keeps the secrets that are not part of it."""
        for pod in self.pods.values():
            pod.process.kill()
            pod.process.wait()
        self.pods = {}

        run("helm uninstall etcd --ignore-not-found")
        kinds = "statefulsets,jobs,pods,configmaps,services,pdb,networkpolicies,roles,rolebindings"
        run(f"kubectl delete {kinds} --field-selector=metadata.name!=kubernetes")
        run("kubectl delete serviceaccounts --field-selector=metadata.name!=default")
        for volume in [*WORK.glob("data-*"), *WORK.glob("secret-*")]:
            shutil.rmtree(volume)


def annotation(resource, name):
    return resource["metadata"].get("annotations", {}).get(f"helm.sh/{name}", "")


def job_status(succeeded):
    now = time.strftime("%FT%TZ", time.gmtime())
    kinds = ["SuccessCriteriaMet", "Complete"] if succeeded else ["FailureTarget", "Failed"]
    return {
        "startTime": now,
        "completionTime": now if succeeded else None,
        "conditions": [{"type": kind, "status": "True"} for kind in kinds],
    }
