"""The Helm chart and the sample StatefulSet on three nodes. The longest tests come first."""

import json
import os
import re
import signal
import urllib.request
from contextlib import suppress
from pathlib import Path

from lab import kubernetes
from lab.client import FAILOVER, OUTAGE, Client, Writer, accepts, assert_only_client, tls_flags
from lab.host import GATEWAY, WORK, serve
from lab.release import CHART, Release
from lab.runner import exclusive
from lab.shell import FIXTURES, ROOT, wait_until

# The runner finds tests in this module, so the import makes these part of the suite.
from .chart_templates import *

PASSWORD = "a pa$$word: with spaces"
ROOT_USER = f"root:{PASSWORD}"
# The writer logs in for each put.
CHEAP_LOGINS = "--set 'extraArgs={--bcrypt-cost=4}'"
S3_KEY = "example-key"
# The default backup.interval, and time for an upload.
BACKUP_WINDOW_SECONDS = 10 + 2
ALL_PODS = ["etcd-0", "etcd-1", "etcd-2"]

fixture = Release


def set_up(version):
    kubernetes.start_cluster(version, "chart")

    (WORK / "s3/my-bucket").mkdir(parents=True)
    env = ["env", f"MINIO_ROOT_USER={S3_KEY}", f"MINIO_ROOT_PASSWORD={S3_KEY}", "MINIO_UPDATE=off"]
    serve("minio", [*env, "minio", "server", "--address", f"{GATEWAY}:9000", WORK / "s3"])


def with_own_backup(release, text):
    return text.replace("my-bucket/etcd", f"my-bucket/{release.name}")


def backup_flags(release):
    """Creates the credentials of the README's backup, and returns Helm's flags for it."""
    release.run(f"""kubectl create secret generic s3-credentials \
        --from-literal=AWS_{{ACCESS_KEY_ID,SECRET_ACCESS_KEY}}={S3_KEY} \
        --from-literal=AWS_REGION=us-east-1 --from-literal=AWS_ENDPOINT_URL=http://{GATEWAY}:9000""")
    values = with_own_backup(release, release.documented("s3-credentials", "yaml"))
    release.run("cat >backup.yaml", input=values)
    return "-f backup.yaml"


def kill_pods(release, *pods):
    """Deletes pods and kills their members at once, so that those can hand over nothing."""
    release.run(f"kubectl delete pod {' '.join(pods)} --wait=false")
    flags = [f"--advertise-client-urls=https://{pod}.etcd-peers.{release.name}." for pod in pods]

    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            command = (process / "cmdline").read_text()
            if any(flag in command for flag in flags):
                os.kill(int(process.name), signal.SIGKILL)


def recover(release, survivor):
    command = f"kubectl exec {survivor} -- etcdctl cluster recover"
    dry_run = f"{command} --dry-run"
    wait_until("the lost quorum", lambda: release.run(dry_run, False).returncode == 0)

    release.run(f"{command} --yes")
    release.voters(3)


def empty_dir_flags(release):
    release.run("cat >values.yaml", input=release.documented("persistence", "yaml"))
    return f"{backup_flags(release)} -f values.yaml"


def test_empty_dir_loses_all_pods(release):
    release.install(empty_dir_flags(release))
    assert not release.get("persistentvolumeclaims")["items"]
    release.upgrade("--set persistence.enabled=true", error="cannot change")

    verify = with_own_backup(release, release.documented("backup verify"))

    def count_superseded():
        return release.run(verify.replace("verify", "list")).stdout.count("superseded")

    with release.writer() as writer:
        first = release.voters(3)
        wait_until("the backup", lambda: release.run(verify, False).returncode == 0)
        with writer.step("rolling update", is_seamless=True):
            release.helm(release.documented("allowEmpty=false"))
        assert not first.items() & release.voters(3).items()

        with writer.step("loss of all pods", OUTAGE, loss_window=BACKUP_WINDOW_SECONDS):
            kill_pods(release, *ALL_PODS)
            release.wait_for_rollout()

        wait_until("the new backup", lambda: count_superseded() == 1)
        with writer.step("second loss of all pods", OUTAGE, loss_window=BACKUP_WINDOW_SECONDS):
            kill_pods(release, *ALL_PODS)
            release.wait_for_rollout()

        wait_until("the next backup", lambda: count_superseded() == 2)
        release.run(verify)
        release.voters(3)


def test_empty_dir_loses_some_pods(release):
    flags = empty_dir_flags(release)
    release.run(f"helm install etcd {CHART} {flags} --set restore.allowEmpty=false")
    read_log = "kubectl logs etcd-0 --tail 1"
    wait_until("the refusal", lambda: "no backup at" in release.run(read_log, False).stdout)
    release.uninstall()

    release.install(flags)
    with release.writer() as writer:
        with writer.step("loss of the leader's pod", FAILOVER):
            kill_pods(release, release.client.leader())
            release.voters(3)

        # The new pods must not restore the backup while the survivor has newer data.
        survivor = release.client.leader()
        with writer.step("loss of two pods", OUTAGE):
            kill_pods(release, *(pod for pod in ALL_PODS if pod != survivor))
            wait_until("the new pods", lambda: all(map(is_running, release.pods().values())))
            recover(release, survivor)


def is_running(pod):
    return pod["status"]["phase"] == "Running" and "deletionTimestamp" not in pod["metadata"]


def test_existing_secrets_auth_and_restore(release):
    flags = f"{create_secure_values(release)} {backup_flags(release)} {CHEAP_LOGINS}"
    release.run("""cat own/peer-ca.crt own/ca.crt >ca.crt
        kubectl create secret generic shared --from-file=ca.crt""")
    release.install(f"{flags} --set tls.peerSecret=shared", error="share a CA")
    release.uninstall()

    release.install(flags)
    assert "permission denied" in release.run("kubectl exec etcd-0 -- etcdctl get a", False).stderr
    assert_only_client(release.address(), release.directory / "own/client")

    credentials = {"secret": "etcd-server", "user": ROOT_USER}
    with release.writer(**credentials) as writer:
        release.helm("helm test etcd")
        first = release.voters(3)
        with writer.step("lost volume"):
            release.lose_volumes("etcd-0")
            assert release.voters(3)["etcd-0"] != first["etcd-0"]

        verify = with_own_backup(release, release.documented("backup verify"))
        release.run(verify.replace("exec", "exec -i") + " --identity-file /dev/stdin <identity")

        restore = f"restore.url=s3://my-bucket/{release.name},restore.identitySecret=etcd-age"
        with writer.step("restore", OUTAGE):
            release.run("helm get values etcd -o yaml >saved.yaml")
            release.uninstall()
            release.run("kubectl delete pvc --all")
            release.install(f"-f saved.yaml --set {restore}")
            release.connect(**credentials)
        release.voters(3)


def create_secure_values(release):
    """Creates secrets, and returns Helm's flags for TLS, authentication and encryption."""
    names = release.localize("'*.etcd-peers.default.svc.cluster.local' etcd.default.svc")
    release.run(f"contrib/tls-setup/tls-setup --out own {names}")
    for side, ca in [("server", "ca"), ("peer", "peer-ca")]:
        files = f"ca.crt=own/{ca}.crt,tls.crt=own/{side}.crt,tls.key=own/{side}.key"
        release.run(f"kubectl create secret generic etcd-{side} --from-file={files}")

    release.run(f"""kubectl create secret generic etcd-root '--from-literal=password={PASSWORD}'
        age-keygen -o identity
        kubectl create secret generic etcd-age --from-file=identity""")

    tls = release.documented("peerSecret", "yaml")
    auth = release.documented("rootPasswordSecret", "yaml")
    release.run("cat >secure.yaml", input=f"{tls}\n{auth}")
    return '-f secure.yaml --set "backup.recipients={$(age-keygen -y identity)}"'


def test_scaling_with_auth(release):
    release.run(f"kubectl create secret generic etcd-root '--from-literal=password={PASSWORD}'")
    release.install(f"--set auth.rootPasswordSecret=etcd-root {CHEAP_LOGINS}")
    release.upgrade("--set persistence.size=20Gi", error="cannot change")

    with release.writer(user=ROOT_USER) as writer:
        # The shared client certificate must not authenticate as any user.
        assert "permission denied" in release.client.run("--user= get a", False).stderr

        first = release.voters(3)
        with writer.step("scale up", is_seamless=True):
            release.helm(release.documented("replicas=5"))
        grown = release.voters(5)
        assert first.items() <= grown.items()

        release.helm("helm test etcd")
        release.move_leader("etcd-4")
        with writer.step("scale down, which removes the leader"):
            release.run("kubectl logs --follow etcd-4 >etcd-4.log 2>&1 &")
            release.helm("helm rollback etcd 1")
        log = (release.directory / "etcd-4.log").read_text()
        assert "leadership transfer finished" in log.partition('"removed member"')[0]
        assert release.voters(3) == first

        # A rejected password is no evidence that there are no members to remove.
        patch = json.dumps({"stringData": {"password": "wrong"}})
        release.run(f"kubectl patch secret etcd-root --patch '{patch}'")
        release.upgrade("--set replicas=1", error="cannot scale down")


def test_sync_without_lookup(release):
    release.sync("--set replicas=5")
    with release.writer() as writer:
        first = release.voters(5)
        secrets = release.get("secrets")["items"]

        # Removing two healthy members would leave no tolerance for a failure.
        with writer.step("refused scale-down"):
            release.break_pods("etcd-1")
            release.sync(error="not all healthy voters")

        # Without a quorum, a sync must still apply unless it scales down.
        with writer.step("sync without a quorum", OUTAGE):
            release.break_pods("etcd-2", "etcd-3")
            release.sync(error="cannot scale down")
            release.sync("--set replicas=5")
            release.replace_pods("etcd-1", "etcd-2", "etcd-3")
        assert release.voters(5) == first

        wait_until("DNS", lambda: is_reachable_by_name(release))
        with writer.step("scale down without one of the surplus members"):
            release.break_pods("etcd-4")
            release.sync()
            assert release.voters(3).items() <= first.items()
        assert release.get("secrets")["items"] == secrets


def is_reachable_by_name(release):
    check = "kubectl exec etcd-0 -- etcdctl endpoint health --cluster"
    return release.run(check, False).returncode == 0


def test_ca_rotation(release):
    release.install()
    with release.writer() as writer:
        old_client = release.save_identity("etcd-client")
        old_peer = release.save_identity("etcd-peer")
        app = release.directory / "app"
        release.run(release.documented("/CN=app"))
        for identity in [old_client, app, release.save_identity("etcd-server")]:
            assert_only_client(release.address(), identity)
        assert accepts(release.address(), 2380, old_peer)

        with writer.step("rotation of the peer CA", is_seamless=True):
            rotate_peer_ca(release)
        assert accepts(release.address(), 2380, release.directory / "new/peer")
        assert not accepts(release.address(), 2380, old_peer)

        with writer.step("rotation of the client CA", is_seamless=True):
            rotate_client_ca(release)
        release.helm("helm test etcd")
        wait_until("the reload", lambda: not accepts(release.address(), 2379, old_client))
        assert not accepts(release.address(), 2379, app)

        new_client = release.save_identity("etcd-client")
        assert "CN" not in release.run(f"openssl x509 -noout -subject -in {new_client}.crt").stdout
        release.run(release.documented("/CN=app"))
        for identity in [new_client, app]:
            assert_only_client(release.address(), identity)


def rotate_peer_ca(release):
    for command in release.documented("both.crt").splitlines():
        release.run(command)
        if command.startswith("kubectl create"):
            release.wait_for_secret("peer")
            # Only a new connection shows that the members still trust each other.
            release.replace_pods("etcd-2")
    release.upgrade()


def rotate_client_ca(release):
    preparation = release.documented("replace_secrets()")
    release.run(preparation)

    function = preparation[preparation.index("replace_secrets()"):]
    for command in release.documented("replace_secrets new-ca.crt").splitlines():
        release.run(f"{function}\n{command}")
        release.wait_for_secret("server")
        release.connect()


def install_bitnami(release, version, flags=""):
    """Starts Go etcd with Bitnami's layout and root user. Returns the member IDs."""
    values = f"replicaCount=3,image.tag={version},auth.rbac.rootPassword={PASSWORD}"
    release.helm(f"helm install etcd {FIXTURES}/bitnami --set '{values}' {flags}")
    release.connect(secret=None)
    members = release.voters(3)
    for pod in ALL_PODS:
        wait_until(f"{pod} to reach both peers", lambda: is_fully_connected(release, pod))

    for line in [
        f"user add root '--new-user-password={PASSWORD}'",
        "user add app:secret",
        "role add app",
        "role grant-permission app --prefix readwrite writer/",
        "user grant-role app app",
        "auth enable",
    ]:
        release.client.run(line)
    return members


def is_fully_connected(release, pod):
    """Returns whether a Go member has been connected to all its peers for its `HealthInterval`.

    A pod is ready sooner, while DNS may still hide one peer from it. The probe is a `member add`
    that cannot succeed: Go etcd checks its connections first, and then finds the peer URL taken.
    """
    endpoint = f"http://{release.address(pod)}:2379"
    members = json.loads(release.client.wait_for("member list -w json"))["members"]
    [taken_url] = members[0]["peerURLs"]

    add = f"member add probe --peer-urls={taken_url}"
    refusal = release.client.run(add, check=False, endpoint=endpoint)
    return "already exists" in refusal.stderr


def go_pods(release):
    images = {name: pod["spec"]["containers"][0]["image"] for name, pod in release.pods().items()}
    return [name for name, image in images.items() if "bitnami" in image]


def test_move_from_bitnami(release):
    members = install_bitnami(release, "3.6")
    login = f"{release.client.endpoints[0]}/v3/auth/authenticate"
    response = urllib.request.urlopen(login, b'{"name": "app", "password": "secret"}', timeout=20)
    token = json.load(response)["token"]

    annotate, move = release.documented("values-bitnami").splitlines()
    release.helm(move, error="would delete the credentials")
    release.run(annotate)
    release.helm(f"helm upgrade etcd {CHART} --reset-values", error="use values-bitnami.yaml")
    for value, error in [
        ("fullnameOverride=other", "fullnameOverride=etcd"),
        ("replicas=1", "set replicas=3"),
        ("clusterDomain=other", "would change"),
        ("autoCompactionRetention=1h", "history would change"),
        ("persistence.size=10Gi", "cannot change"),
    ]:
        release.helm(f"{move} --set {value}", error=error)

    with release.writer(secret=None, user="app:secret") as writer:
        with writer.step("move of one pod and rollback"):
            release.helm(move)
            assert go_pods(release) == ["etcd-0", "etcd-1"]
            release.helm("helm rollback etcd")
            assert go_pods(release) == ALL_PODS

        with writer.step("move of all pods"):
            release.run(annotate)
            release.helm(move)
            release.helm("helm test etcd")
            release.helm(release.documented("partition=0"))
            release.helm("helm test etcd")

        assert not go_pods(release) and release.voters(3) == members
        Client(release.client.endpoints).run(f"--auth-jwt-token={token} put writer/token kept")
        assert "permission denied" in release.client.run("get key", False).stderr

        with writer.step("lost volume"):
            release.lose_volumes("etcd-0")
            release.voters(3)


def test_lost_pods_and_secrets(release):
    release.install()
    with release.writer() as writer:
        first = release.voters(3)
        with writer.step("deletion of all pods", OUTAGE):
            release.replace_pods(*ALL_PODS)

        release.helm("helm test etcd")
        with writer.step("reinstallation with new certificates", OUTAGE):
            release.uninstall()
            assert not release.get("pods")["items"]

            release.run("kubectl delete secret etcd-peer")
            release.install(error="only some of the secrets")
            release.run("helm uninstall etcd; kubectl delete secrets --all")
            release.install()
            release.connect()
        assert release.voters(3) == first

        # The leader has all acknowledged writes.
        survivor = release.client.leader()
        with writer.step("loss of two volumes", OUTAGE):
            release.lose_volumes(*(pod for pod in ALL_PODS if pod != survivor))
            recover(release, survivor)


def test_scale_down_to_one_without_tls(release):
    release.install("--set tls.enabled=false")
    release.upgrade("--set tls.enabled=true", error="cannot change")

    with release.writer(secret=None) as writer:
        release.run("kubectl delete configmap etcd-oxetcd-state")
        release.upgrade("--set replicas=1", error="later upgrade")
        release.upgrade()

        # Removing the members in the order of the list would leave one of two running.
        last = [name for name in release.voters(3) if name != "etcd-0"][-1]
        release.break_pods(last)
        release.helm("helm test etcd", error="etcd-test")
        assert "unhealthy" in release.run("kubectl logs etcd-test").stdout

        with writer.step("scale down, which restarts the last member", OUTAGE):
            release.upgrade("--set replicas=1")
        release.voters(1)


def test_sync_refuses_unsafe_changes(release):
    release.run(f"kubectl create secret generic etcd-root '--from-literal=password={PASSWORD}'")
    release.sync("--set auth.rootPasswordSecret=etcd-root")
    release.wait_for_rollout()
    release.connect()
    assert "permission denied" in release.client.run("get a", False).stderr

    release.sync("--set persistence.enabled=false,backup.url=s3://a", error="cannot change")
    release.sync("--set tls.enabled=false", error="cannot change")
    release.sync("--set fullnameOverride=other", error="cannot change")
    release.sync("--set nameOverride=etcd", error="selector cannot change")
    release.sync("--set tls.certManager.enabled=true", error="may not trust")

    release.run("kubectl delete secret etcd-peer")
    release.sync(error="would not trust")
    release.run("kubectl delete secrets --all")
    release.sync(error="would not trust")
    assert not release.secret("etcd-peer")


def test_bitnami_prestop_hook(release):
    hook = "lifecycleHooks.preStop.exec.command={/opt/bitnami/scripts/etcd/prestop.sh}"
    install_bitnami(release, "3.5", f"--set {hook}")
    annotate, move = release.documented("values-bitnami").splitlines()
    release.run(annotate)
    release.helm(move, error="removeMemberOnContainerTermination=false")

    def has_exited():
        statuses = release.get("pods/etcd-2").get("status", {}).get("containerStatuses", [])
        return any(status["restartCount"] and "oxetcd" in status["image"] for status in statuses)

    with release.writer(secret=None, user=ROOT_USER) as writer, writer.step("move", FAILOVER):
        # Argo CD cannot see the hook, so the member is removed.
        rendered = move.replace("upgrade", "template")
        release.run(f"{rendered} -s templates/statefulset.yaml | kubectl replace -f -")

        # The new pod must not become ready, because the rollout would then remove a second member.
        wait_until("the removed member to exit", has_exited)
        release.client.run(release.documented("member add").removeprefix("etcdctl --user root "))
        release.lose_volumes("etcd-2")
        release.voters(3)


def test_sample_statefulset(release):
    sample = release.localize((ROOT / "contrib/kubernetes/statefulset.yaml").read_text())
    release.run("\n".join(re.findall(r"^#   (.*)", sample, re.MULTILINE)))
    release.run("kubectl apply -f -", input=sample)
    release.wait_for_rollout()

    certs = release.directory / "certs"
    assert_only_client(release.address(), certs / "client")

    flags = f"--insecure-skip-tls-verify {tls_flags(certs / 'ca', certs / 'client')}"
    client = Client([f"https://{release.service_address('etcd-client')}:2379"], flags)
    with Writer(client) as writer, writer.step("rolling update", is_seamless=True):
        release.roll()


@exclusive
def test_rolling_update_and_lost_node(release):
    release.install("--set antiAffinity=required")
    with release.writer() as writer:
        # The worst case is a cache that has just learned all addresses.
        kubernetes.restart_dns()
        wait_until("DNS", lambda: is_reachable_by_name(release))
        with writer.step("rolling update", is_seamless=True):
            release.roll()

        node = kubernetes.NODES[2]
        first = release.voters(3)
        pods = release.pods()
        [lost] = [name for name in pods if pods[name]["spec"]["nodeName"] == node.name]
        release.move_leader(lost)

        with writer.step("loss of the leader's node", FAILOVER):
            node.halt()
            wait_until("the node's timeout", lambda: not kubernetes.is_ready(release.pods()[lost]))
        with writer.step("return of the node"):
            node.boot()
            assert release.voters(3) == first
            release.helm("helm test etcd")
