"""The tests of the `chart` suite that start no pod."""

import json
import re

from lab.kubernetes import parse
from lab.release import CHART, README, annotation, as_stream
from lab.shell import ROOT, code_blocks, run


def render(values, chart=CHART):
    """Returns the resources of the chart by KIND/NAME."""
    resources = parse(run(f"helm template etcd {chart} -f -", input=values).stdout)
    return {f"{item['kind']}/{item['metadata']['name']}": item for item in resources}


def test_invalid_values_are_rejected(_):
    mount = "extraVolumeMounts[0].name=a,extraVolumeMounts[0].mountPath=/backup"
    empty_dir = "extraVolumes[0].name=a,extraVolumes[0].emptyDir.sizeLimit=1Gi"
    host_path = "extraVolumes[0].name=a,extraVolumes[0].hostPath.path=/backup"

    for value, text in [
        ("replicas=2", "replicas"),
        ("backup.ulr=x", "ulr"),
        ("image.digest=abc", "digest"),
        ("fullnameOverride=a.b", "cannot name a Service"),
        ("tls.serverSecret=a", "set both"),
        ("tls.serverSecret=a,tls.peerSecret=a", "separate CA"),
        ("tls.enabled=false,tls.certManager.enabled=true", "need tls.enabled"),
        ("tls.certManager.enabled=true,tls.peerSecret=a", "one source"),
        ("tls.certManager.issuerRef.name=a", "needs tls.certManager.enabled"),
        ("tls.certManager.enabled=true,tls.certManager.issuerRef.name=etcd-peer-ca", "separate CA"),
        ("bitnamiLayout=true", "would not trust"),
        ("quotaBytes=10737418241", "does not fit"),
        ("quotaBytes=10.5Gi", "does not fit"),
        ("quotaBytes=11GB", "quotaBytes (11000000000) does not fit"),
        ("quotaBytes=11GiB", f"quotaBytes ({11 << 30}) does not fit"),
        ("quotaBytes=8", "add a unit"),
        ("autoCompactionMode=revision", "number of revisions"),
        ("backup.url=file:///backup", "no shared volume"),
        (f"backup.url=file:///backup,{mount}", "no shared volume"),
        (f"backup.url=file:///backup,{mount},{empty_dir}", "no shared volume"),
        (f"backup.url=file:///backup,{mount},{host_path}", "no shared volume"),
        (f"backup.url=file:///backup,{mount},extraVolumes[0].name=a", "no shared volume"),
        ("autoCompactionRetention=null", "autoCompactionRetention"),
        ("extraArgs={--auto-compaction-mode=revision}", "set autoCompactionMode"),
        ("persistence.size=2.1G", "does not fit"),
        ("extraArgs={--quota-backend-bytes=1}", "set quotaBytes"),
        ("extraEnv[0].name=ETCD_CONFIG_FILE", "ignore all flags"),
        ("service.nodePort=30000", "needs service.type"),
        ("service.clusterIP=None,service.port=443", "cannot map ports"),
        (r"podLabels.app\.kubernetes\.io/name=a", "selects members"),
        ("persistence.enabled=false", "needs backup.url"),
        ("persistence.enabled=false,backup.url=s3://a,replicas=1", "at least 3"),
        ("persistence.enabled=false,backup.url=s3://a,backup.recipients={age1a}", "identitySecret"),
        ("persistence.enabled=false,backup.url=s3://a,restore.url=s3://b", "only the latest"),
        ("persistence.enabled=false,backup.url=s3://a,restore.timeline=a", "only the latest"),
        ("persistence.enabled=false,backup.url=s3://a,readinessProbe.enabled=false", "probe"),
        ("extraArgs={--backup-url=s3://a}", "set backup.url"),
        ("extraArgs={--restore-to=5}", "set restore.to"),
        ("prometheusRule.enabled=true", "needs serviceMonitor"),
    ]:
        done = run(["helm", "template", "etcd", CHART, "--set", value], False)
        assert done.returncode != 0 and text in done.stderr, done


def test_values_reach_the_resources(_):
    for values in ["{}", *code_blocks(README, "yaml")]:
        run(f"helm lint --strict {CHART} --set backup.url=s3://a -f -", input=values)
    assert "StatefulSet/etcd-store" in render("nameOverride: store")

    digest = "sha256:" + "a" * 64
    nodes = {"matchExpressions": [{"key": "ssd", "operator": "Exists"}]}
    affinity = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [nodes]}}
    resources = render(json.dumps({
        "fullnameOverride": "kv",
        "commonLabels": {"team": "a"},
        "commonAnnotations": {"owner": "b"},
        "image": {"registry": "example.com", "repository": "etcd", "tag": "1", "digest": digest},
        "service": {"type": "NodePort", "port": 443, "nodePort": 30000, "annotations": {"c": "d"}},
        "serviceAccount": {"create": False},
        "networkPolicy": {"allowFrom": [{"podSelector": {}}]},
        "affinity": {"nodeAffinity": affinity},
        "startupProbe": {"enabled": False},
        "livenessProbe": {"tcpSocket": {"port": 2379}},
        "readinessProbe": {"periodSeconds": 7},
        "backup": {"url": "file:///backup"},
        "extraVolumes": [{"name": "backup", "persistentVolumeClaim": {"claimName": "backup"}}],
        "extraVolumeMounts": [{"name": "backup", "mountPath": "/backup"}],
        "quotaBytes": "12Gi",
        "persistence": {"expandedSize": "30Gi"},
    }))
    run("kubectl create --dry-run=server -f -", input=as_stream(resources.values()))
    for resource in resources.values():
        assert resource["metadata"]["labels"]["team"] == "a"
        assert resource["metadata"]["annotations"]["owner"] == "b"

    service = resources["Service/kv"]
    [port] = service["spec"]["ports"]
    assert port == {"name": "client", "port": 443, "targetPort": "client", "nodePort": 30000}
    assert service["metadata"]["annotations"]["c"] == "d"
    assert {"podSelector": {}} in resources["NetworkPolicy/kv"]["spec"]["ingress"][0]["from"]

    pod = resources["StatefulSet/kv"]["spec"]["template"]["spec"]
    [container] = pod["containers"]
    assert pod["affinity"].keys() == {"nodeAffinity", "podAntiAffinity"}
    assert container["image"] == f"example.com/etcd:1@{digest}"
    assert "startupProbe" not in container and "httpGet" not in container["livenessProbe"]
    assert container["readinessProbe"]["periodSeconds"] == 7
    assert f"--quota-backend-bytes={12 << 30}" in container["command"]
    assert "--backup-url=file:///backup" in container["command"]


def test_cert_manager_has_a_separate_peer_ca(_):
    for issuer, server_issuer in [({}, "etcd-server-ca"), ({"name": "company"}, "company")]:
        values = {"tls": {"certManager": {"enabled": True, "issuerRef": issuer}}}
        resources = render(json.dumps(values))

        assert "Job/etcd-certgen" not in resources
        assert resources["Certificate/etcd-server"]["spec"]["issuerRef"]["name"] == server_issuer
        assert resources["Certificate/etcd-peer"]["spec"]["issuerRef"]["name"] == "etcd-peer-ca"
        assert resources["Certificate/etcd-peer-ca"]["spec"]["issuerRef"]["name"] == "etcd-self-signed"


def test_packaged_chart_has_alerts_and_dashboard(release):
    release.run(f"helm package {CHART}")
    [package] = release.directory.glob("oxetcd-*.tgz")
    values = release.documented("prometheusRule", "yaml")
    resources = render(f"{values}\nfullnameOverride: kv", package)

    dashboard = resources["ConfigMap/kv-dashboard"]["data"]["oxetcd.json"]
    assert dashboard == (ROOT / "contrib/grafana/etcd.json").read_text()

    [group] = resources["PrometheusRule/kv"]["spec"]["groups"]
    alerts = re.findall(r"- alert: (\w+)", (ROOT / "contrib/prometheus/alerts.yml").read_text())
    assert [rule["alert"] for rule in group["rules"]] == [*alerts, "EtcdPodMissing"]

    job = resources["ServiceMonitor/kv"]["spec"]["endpoints"][0]["relabelings"][0]["replacement"]
    assert "etcd" in job
    for rule in group["rules"]:
        assert f'up{{job="{job}"}}' in rule["expr"]

    # A rule whose aggregation drops the job label would never match that selector.
    for rule in group["rules"][:-1]:
        assert not re.search(r"\b(sum|min|max|avg|count) ?(\(|by \((?!job))", rule["expr"]), rule


def test_only_hooks_differ_between_renderings(_):
    first = render("{}")
    for name, resource in render("{}").items():
        assert annotation(resource, "hook") or resource == first[name], name
