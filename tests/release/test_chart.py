"""The Helm chart: its manifests, and the procedures of docs/containers.md on its pods."""

import base64
import contextlib
import functools
import json
import pathlib
import re
import ssl
import sys
import tomllib
import urllib.error
import urllib.request

import kubernetes_validate
import pytest
import yaml
from cryptography import x509
from support import ROOT, eventually, run
from support.containers import GATEWAY, Load, Sandbox
from support.documents import blocks_of
from support.kubernetes import CORE, ZONES, Kubernetes, helm, programs

CHART = ROOT / "scripts/packaging/helm/everlog"
GUIDE = "docs/containers.md"
S3 = f"http://{GATEWAY}:9000"
LOCAL_VALUES = f"""
requireZones: true
env:
  AWS_ENDPOINT: {S3}
  AWS_ALLOW_HTTP: "true"
  # All pods and the control plane share one machine, which may be busy.
  EVERLOG__RAFT__SHARDS: "4"
  EVERLOG__RAFT__ELECTION_MIN_MS: "1500"
  EVERLOG__RAFT__ELECTION_MAX_MS: "2500"
"""
VALUES = {
    "defaults": "{}",
    "trial": "{requireSeparateHosts: false, ui: {enabled: false}, tls: {hosts: [everlog.example.com], days: 90}}",
    "everything": """
        replicas: 6
        maintenance: true
        image: {repository: example.com/everlog, tag: "1", pullPolicy: Always}
        imagePullSecrets: [{name: registry}]
        storage: {size: 1Ti, className: fast}
        tls: {apiSecret: own-api, peerSecret: own-peer}
        service: {type: LoadBalancer, annotations: {internal: "true"}}
        backup: {target: "gs://bucket/everlog"}
        monitoring: {serviceMonitor: true, alerts: true, dashboard: true, tokenSecret: own-token, labels: {team: a}}
        config: encryption.key_file = "/keys/keys"
        env: {EVERLOG__API__LISTEN: "0.0.0.0:7233"}
        envFrom: [{secretRef: {name: login}}]
        extraVolumes: [{name: keys, secret: {secretName: keys}}]
        extraVolumeMounts: [{name: keys, mountPath: /keys}]
        requireZones: true
        nodeSelector: {disk: ssd}
        tolerations: [{key: dedicated, operator: Exists}]
        priorityClassName: high
        podAnnotations: {team: a}
        serviceAccount: {annotations: {role: backup}}
    """,
}


@functools.cache
def render(values: str) -> dict[str, dict]:
    """The objects of the release `orders`, by kind and name."""
    text = run(helm(), "template", "orders", CHART, "--values=-", input=values)
    return {f"{it['kind']}/{it['metadata']['name']}": it for it in yaml.safe_load_all(text) if it}


@pytest.mark.short
@pytest.mark.parametrize("values", VALUES.values(), ids=VALUES)
def test_chart_passes_lint_and_schema_validation(values):
    run(helm(), "lint", "--strict", CHART, "--values=-", input=values)
    assert "StatefulSet/orders-everlog" in render(values)
    for manifest in render(values).values():
        # The validator has no schemas of custom resources.
        if manifest["apiVersion"] != "monitoring.coreos.com/v1":
            kubernetes_validate.validate(manifest, "1.35", strict=True)


@pytest.mark.short
@pytest.mark.parametrize(
    "values, error",
    [
        ("replicas: 2", "replicas"),
        ("replicaCount: 5", "replicaCount"),
        ("backup: {target: /tmp/backups}", "target"),
        ("config: bootstrap_expect = 3", "empty cluster"),
        ("env: {EVERLOG__BOOTSTRAP_EXPECT: '3'}", "empty cluster"),
    ],
)
def test_chart_rejects_invalid_values(values, error):
    assert error in run(helm(), "template", CHART, "--values=-", input=values, code=1)


@pytest.mark.short
def test_chart_and_compose_file_have_the_version_of_the_workspace():
    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    image = yaml.safe_load((ROOT / "scripts/packaging/compose.yaml").read_text())["x-node"]["image"]
    assert chart["version"] == chart["appVersion"] == image.rpartition(":")[2] == version


@pytest.mark.short
def test_each_port_has_its_own_ca():
    secrets = (render("{}")[f"Secret/orders-everlog-{port}-tls"]["data"] for port in ("api", "peer"))
    api, peer = (x509.load_pem_x509_certificate(base64.b64decode(it["ca.crt"])) for it in secrets)
    assert api.public_key() != peer.public_key()


@pytest.mark.short
def test_own_secrets_replace_the_generated_ones():
    objects = render(VALUES["everything"])
    volumes = objects["StatefulSet/orders-everlog"]["spec"]["template"]["spec"]["volumes"]
    mounted = [it["secret"]["secretName"] for it in volumes if "secret" in it]
    assert mounted == ["own-api", "own-peer", "own-token", "keys"]
    assert not [name for name in objects if name.startswith("Secret/")]


@pytest.mark.short
def test_a_required_zone_must_be_known():
    env = {"REQUIRE_ZONE": "true", "ZONE": ""}
    assert "requireZones" in run("sh", CHART / "files/node.sh", "server", env=env, code=1)


@pytest.mark.short
def test_monitoring_matches_the_alerts():
    with blocks_of(GUIDE, "test_monitoring_matches_the_alerts") as take:
        objects = render(take("monitoring:"))
    alerts, dashboard = ((ROOT / "docs" / it).read_text() for it in ("alerts.yml", "dashboard.json"))
    assert objects["PrometheusRule/orders-everlog"]["spec"] == yaml.safe_load(alerts)
    assert json.loads(objects["ConfigMap/orders-everlog-dashboard"]["data"]["everlog.json"]) == json.loads(dashboard)
    monitor = objects["ServiceMonitor/orders-everlog"]["spec"]
    selector = monitor["selector"]["matchLabels"].items()
    (service,) = (it for it in objects.values() if selector <= it["metadata"]["labels"].items())
    assert monitor["endpoints"][0]["port"] in [it["name"] for it in service["spec"]["ports"]]
    token = monitor["endpoints"][0]["authorization"]["credentials"]
    assert objects[f"Secret/{token['name']}"]["data"][token["key"]]
    assert set(re.findall(r'job="(.*?)"', alerts)) == {service["metadata"]["labels"][monitor["jobLabel"]]}


@pytest.fixture
def cluster(everlog, tmp_path):
    """A Kubernetes cluster, a bucket, and the working directory and variables that the guide assumes."""
    installed = programs()
    with contextlib.ExitStack() as cleanup:
        sandbox = Sandbox(cleanup, everlog, tmp_path)
        sandbox.spawn("s3", sys.executable, "-m", "moto.server", "--host", GATEWAY, "--port", "9000")
        cluster = Kubernetes(sandbox, [*installed, pathlib.Path(sys.executable).with_name("temporal")])
        cluster.env |= {"AWS_REGION": "us-east-1", "AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "test"}
        eventually(lambda: urllib.request.urlopen(urllib.request.Request(f"{S3}/my-bucket", method="PUT")), "S3")
        (tmp_path / "scripts").symlink_to(ROOT / "scripts")
        sandbox.publish(7233, lambda: cluster.endpoints("everlog", "api"))
        sandbox.publish(8233, lambda: cluster.endpoints("everlog", "ui"))
        yield cluster


def test_pods_follow_the_guide(cluster):
    load = install(cluster)
    check_ui_and_authentication(cluster, load.env["TEMPORAL_API_KEY"])
    with load.running():
        for procedure in replace_volume, scale, upgrade:
            procedure(cluster)
            load.await_progress()
    recover(cluster)
    load.check()

    restore(cluster, load)
    # The pod that ran the restore must now rejoin, instead of restoring again.
    with load.running():
        replace_volume(cluster)
        load.await_progress()
    # This time, the survivor's node id is not the one in its configuration.
    recover(cluster)
    load.check()


def install(cluster) -> Load:
    with blocks_of(GUIDE, "install") as take:
        (cluster.home / "values.yaml").write_text(take("backup:") + LOCAL_VALUES)
        step(cluster, take("helm install"))
        await_unready(cluster, "everlog-0", "bootstrap")
        step(cluster, take("cluster init"))
        step(cluster, take("temporal workflow list"))
    await_health(cluster)
    eventually(lambda: operate(cluster, "backup list s3://my-bucket/everlog"), "a scheduled backup")
    budget = "kubectl get pdb everlog --output jsonpath={.status.disruptionsAllowed}"
    eventually(lambda: cluster.shell(budget) == "1", "the disruption budget")
    return Load(
        cluster.sandbox,
        TEMPORAL_ADDRESS="localhost:7233",
        TEMPORAL_API_KEY=(cluster.home / "admin.key").read_text().strip(),
        TEMPORAL_TLS_SERVER_CA_CERT_PATH=str(cluster.home / "ca.pem"),
    )


def check_ui_and_authentication(cluster, key: str):
    def get(path, **headers):
        request = urllib.request.Request(f"https://localhost:8233{path}", headers=headers)
        return urllib.request.urlopen(request, context=ssl.create_default_context(cafile=cluster.home / "ca.pem"))

    assert b"/_app/" in get("/").read(), "the binary has no embedded Web UI"
    assert json.load(get("/api/v1/namespaces", Authorization=f"Bearer {key}"))["namespaces"]
    with pytest.raises(urllib.error.HTTPError, match="40[13]"):
        get("/api/v1/namespaces")
    assert "Read-only" in cluster.shell("kubectl exec everlog-0 -- touch /file", code=1)


def replace_volume(cluster):
    before = await_health(cluster)
    with blocks_of(GUIDE, "replace_volume") as take:
        step(cluster, take("kubectl delete"))
    assert await_health(cluster) == before


def scale(cluster):
    before = running_pods(cluster), cluster.secret("everlog-peer-tls")
    with blocks_of(GUIDE, "scale") as take:
        step(cluster, take("replicas=5"))
        await_health(cluster, nodes=5)
        step(cluster, take("replicas=3"))
    await_health(cluster)
    assert (running_pods(cluster), cluster.secret("everlog-peer-tls")) == before


def upgrade(cluster):
    pods, old = running_pods(cluster), cluster.secret("everlog-api-tls")
    with blocks_of(GUIDE, "upgrade") as take:
        step(cluster, take("delete secret"))
        new = cluster.secret("everlog-api-tls")
        assert new["ca.crt"] == old["ca.crt"] and new["tls.crt"] != old["tls.crt"]
        eventually(lambda: ssl.get_server_certificate(("localhost", 7233)) == new["tls.crt"], "the new certificate")
        assert running_pods(cluster) == pods

        # An invalid configuration stops at the first pod, and the next upgrade replaces it.
        step(cluster, f"helm upgrade everlog {CHART} --reuse-values --set config=misspelled=1")
        eventually(lambda: "misspelled" in (cluster.home / "everlog-2.log").read_text(), "a failing pod")
        assert len(running_pods(cluster) & pods) == 2
        step(cluster, take("--set config"))
    assert running_pods(cluster).isdisjoint(pods)
    await_health(cluster)


def recover(cluster):
    # No load runs here, because a recovery may lose the writes that have not reached the survivor.
    before = await_health(cluster)
    step(cluster, "kubectl delete --wait=false pvc/data-everlog-{0,2} pod/everlog-{0,2}")
    await_unready(cluster, "everlog-1", "leader")
    stop_all(cluster)
    with blocks_of(GUIDE, "recover") as take:
        step(cluster, take("cluster recover"))
        step(cluster, take("kubectl delete"))
    start_all(cluster)
    assert await_health(cluster) != before


def restore(cluster, load: Load):
    with blocks_of(GUIDE, "restore") as take:
        with load.running():
            backed_up = load.record.read_text()
            cluster.env["BACKUP"] = step(cluster, take("backup create")).split()[0]
        load.record.write_text(backed_up)
        command = take("node restore")
        assert "a cluster is running" in cluster.shell(command, code=1)

        cluster.shell("helm uninstall everlog && kubectl delete pvc --all")
        step(cluster, f"helm install everlog {CHART} --values values.yaml")
        await_unready(cluster, "everlog-0", "bootstrap")
        stop_all(cluster)
        assert cluster.env["BACKUP"] in step(cluster, take("backup list"))
        step(cluster, take("backup verify"))
        step(cluster, command)
        start_all(cluster)
        await_health(cluster)
        step(cluster, take("cluster promote"))


def stop_all(cluster):
    with blocks_of(GUIDE, "stop_all") as take:
        step(cluster, take("maintenance=true"))


def start_all(cluster):
    with blocks_of(GUIDE, "start_all") as take:
        step(cluster, take("maintenance=false"))


def step(cluster, script: str) -> str:
    """Runs commands, and waits until all pods are running again."""
    print(script)
    print(output := cluster.shell(script, timeout=300))
    replicas = int(cluster.shell("kubectl get statefulset everlog --output jsonpath={.spec.replicas}"))
    eventually(lambda: len(running_pods(cluster)) == replicas, "running pods")
    return output


def running_pods(cluster) -> set[str]:
    """The pods that `kubectl get pods` shows as `Running`, which excludes those that are terminating."""
    pods = cluster.api(f"{CORE}/pods?fieldSelector=status.phase=Running")["items"]
    return {it["metadata"]["uid"] for it in pods if "deletionTimestamp" not in it["metadata"]}


def operate(cluster, command: str) -> dict:
    return json.loads(cluster.shell(f"kubectl exec everlog-0 -- everlog {command} --json"))


def await_health(cluster, nodes: int = 3) -> str:
    """Waits until all pods are members of one healthy cluster in three zones, and returns its id."""

    def cluster_id():
        cluster.shell("kubectl exec everlog-0 -- everlog cluster status")
        view = operate(cluster, "cluster members")
        assert sorted(it["name"] for it in view["members"]) == [f"everlog-{it}" for it in range(nodes)]
        assert {it["zone"] for it in view["members"]} == set(ZONES)
        assert view["moving"] == 0 and len(cluster.endpoints("everlog", "api")) == nodes
        return view["cluster"]

    return eventually(cluster_id, "a healthy cluster")


def await_unready(cluster, pod: str, reason: str):
    """Waits until the Service has no endpoint, while the pods can still find each other."""
    status = f"kubectl exec {pod} -- everlog cluster status"
    eventually(lambda: reason in cluster.shell(status, code=1), f"`{reason}` in the status")
    eventually(lambda: not cluster.endpoints("everlog", "api"), "unready pods")
    eventually(lambda: len(cluster.endpoints("everlog-peers", "peer")) == 3, "the addresses of unready pods")
