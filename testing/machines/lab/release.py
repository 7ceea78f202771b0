"""Drives a Helm release as an operator or Argo CD would."""

import json
import time
from concurrent.futures import ThreadPoolExecutor

from .client import Client, Writer
from .kubernetes import Namespace, parse
from .shell import ROOT, documented, wait_until

CHART = ROOT / "contrib/helm/oxetcd"
README = CHART / "README.md"


class Release(Namespace):
    """The release `etcd`, in a namespace with the `restricted` pod security standard."""

    def __enter__(self):
        super().__enter__()
        standard = "pod-security.kubernetes.io/enforce=restricted"
        self.run(f"kubectl label namespace {self.name} {standard}")

        # It reaches the cluster through the Service, once `connect` was called.
        self.client = Client([])
        return self

    def documented(self, text, language="sh"):
        return self.localize(documented(README, text, language))

    def install(self, flags="", error=None):
        self.helm(f"{self.documented('helm install')} {flags}", error)

    def upgrade(self, flags="", error=None):
        self.helm(f"helm upgrade etcd {CHART} --reuse-values {flags}", error)

    def uninstall(self):
        self.run("helm uninstall etcd")
        wait_until("the pods to stop", lambda: not self.pods())

    def helm(self, command, error=None):
        """Runs Helm, and waits for the rollout. With `error`, expects a failure with that text."""
        hook_log = ""
        self.run("kubectl delete jobs --all --cascade=foreground")
        with ThreadPoolExecutor() as pool:
            helm = pool.submit(self.run, command, False)
            while not helm.done():
                hook_log = hook_log or self.stop_failed_hook()
                time.sleep(1)

        output = helm.result().stderr + hook_log
        if error:
            assert helm.result().returncode != 0 and error in output, f"{command}\n{output}"
        else:
            assert helm.result().returncode == 0 and not hook_log, f"{command}\n{output}"
            self.wait_for_rollout()

    def stop_failed_hook(self):
        """Returns the log of a job that has failed once, and keeps it from trying again.

        A retry would hide a fault, or delay an expected failure. Only the job that enables
        authentication is meant to retry, until the cluster has started.
        """
        query = "fieldSelector=status.phase=Failed&labelSelector=job-name,job-name!=etcd-auth"
        for pod in self.get(f"pods?{query}")["items"]:
            metadata = pod["metadata"]
            logs = self.run(f"kubectl logs {metadata['name']} --all-containers --ignore-errors")
            patch = json.dumps({"spec": {"activeDeadlineSeconds": 1}})
            self.run(f"kubectl patch job {metadata['labels']['job-name']} --patch '{patch}'")
            return f"{metadata['name']} failed: {logs.stdout}"
        return ""

    def sync(self, flags="", error=None):
        """Applies `helm template` in Argo CD's phases. With `error`, expects a hook to fail."""
        manifest = self.run(f"helm template etcd {CHART} --skip-tests {flags}").stdout
        phases = {"pre": [], "": [], "post": []}
        for resource in parse(manifest):
            phase = annotation(resource, "hook").split("-")[0]
            phases[phase].append(resource)

        hook_log = self.run_hooks(phases["pre"])
        if error:
            assert error in hook_log, hook_log or "the hooks passed"
            return

        assert not hook_log, hook_log
        self.run("kubectl apply -f -", input=as_stream(phases[""]))
        hook_log = self.run_hooks(phases["post"])
        assert not hook_log, hook_log

    def run_hooks(self, hooks):
        """Runs hooks in the order of their weights. Returns the log of a job that fails."""
        if not hooks:
            return ""

        hook_log = ""
        for hook in sorted(hooks, key=lambda hook: int(annotation(hook, "hook-weight"))):
            self.run("kubectl create -f -", input=json.dumps(hook))
            if hook["kind"] == "Job" and (hook_log := self.wait_for_job(hook["metadata"]["name"])):
                break

        delete = "kubectl delete --ignore-not-found --cascade=foreground -f -"
        self.run(delete, input=as_stream(hooks))
        return hook_log

    def wait_for_job(self, name):
        def has_ended():
            status = self.get(f"jobs/{name}")["status"]
            return status.get("succeeded") or (status.get("failed") and name != "etcd-auth")

        wait_until(f"the job {name}", has_ended)
        return self.stop_failed_hook()

    def connect(self, secret="etcd-client", user=""):
        """Points the client at the Service, with a secret's certificate or else without TLS."""
        scheme = "https" if secret else "http"
        self.client.endpoints = [f"{scheme}://{self.service_address('etcd')}:2379"]

        flags = f"'--user={user}'"
        if secret:
            # The certificate has only the Service's name, which `helm test` verifies.
            identity = self.save_identity(secret)
            flags += f" --insecure-skip-tls-verify --cert={identity}.crt --key={identity}.key"
        self.client.flags = flags

    def writer(self, **credentials):
        self.wait_for_rollout()
        self.connect(**credentials)
        return Writer(self.client)

    def save_identity(self, secret):
        """Writes a secret's certificate and key to new files PATH.crt and PATH.key. Returns PATH."""
        path = self.directory / f"{secret}-{time.time_ns()}"
        for extension in [".crt", ".key"]:
            path.with_suffix(extension).write_text(self.secret(secret)[f"tls{extension}"])
        return path

    def voters(self, replicas):
        """Checks that the pods and no others vote. Returns the member ID of each."""
        self.wait_for_rollout()
        voters = self.client.voters()
        assert voters.keys() == {f"etcd-{ordinal}" for ordinal in range(replicas)}, voters
        return voters

    def move_leader(self, pod):
        endpoints = ",".join(f"https://{self.address(name)}:2379" for name in self.pods())
        self.client.run(f"move-leader {self.client.voters()[pod]}", endpoint=endpoints)

    def break_pods(self, *pods):
        """Stops members until their pods are deleted, by giving them an image that is missing."""
        self.run(f"kubectl set image pod {' '.join(pods)} etcd=localhost/missing:1")

        def state(pod):
            return self.get(f"pods/{pod}")["status"]["containerStatuses"][0]["state"]

        wait_until("the members to stop", lambda: all("running" not in state(pod) for pod in pods))

    def replace_pods(self, *pods):
        self.run(f"kubectl delete pod {' '.join(pods)}")
        self.wait_for_rollout()

    def wait_for_secret(self, side):
        """Waits until all pods have the current files of the `server` or `peer` secret."""
        # Any change of a pod makes the kubelet refresh its volumes.
        self.run(f"kubectl annotate pods --all --overwrite refresh={time.time_ns()}")
        secret = self.secret(f"etcd-{side}")
        expected = secret["ca.crt"] + secret["tls.crt"]

        for pod in self.pods():
            read = f"kubectl exec {pod} -- cat /run/etcd/{side}/{{ca,tls}}.crt"
            wait_until(f"the files of {pod}", lambda: self.run(read).stdout == expected)


def annotation(resource, name):
    return resource["metadata"].get("annotations", {}).get(f"helm.sh/{name}", "")


def as_stream(resources):
    return "\n".join(map(json.dumps, resources))
