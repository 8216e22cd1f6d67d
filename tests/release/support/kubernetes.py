"""Kubernetes' own control plane, with a stand-in for the kubelet that runs pods in a `Sandbox`.

So `helm`, `kubectl`, admission, scheduling, rolling updates and volume claims are real. The kubelet, `kubectl exec`,
DNS and the routing of Services are imitated, as far as the chart uses them.
"""

import base64
import contextlib
import json
import os
import pathlib
import re
import shlex
import ssl
import threading
import time
import urllib.error
import urllib.request

from . import eventually, run, tools
from .containers import GATEWAY, Sandbox, send_signal

NAMESPACE = "workflows"
CORE = f"api/v1/namespaces/{NAMESPACE}"
SERVER = f"https://{GATEWAY}:6443"
TOKEN = "test"
ZONES = ("a", "b", "c")
VOLUMES = 30
RESTART_SECONDS = 3
CONTROLLERS = (
    "statefulset,serviceaccount,persistentvolume-binder,pvc-protection,endpointslice,disruption,garbagecollector"
)
# The kubelet writes a script for each running pod to $PODS.
KUBECTL = 'kubectl() { if [ "$1" = exec ]; then sh "$PODS/$2" "${@:4}"; else command kubectl "$@"; fi; }'


def helm() -> str:
    return tools.conda("helm", "kubernetes-helm=4.2.0")


def programs() -> list[str]:
    """Installs the programs, which is impossible inside a sandbox's network."""
    control_plane = ("kube-apiserver", "kube-controller-manager", "kube-scheduler")
    return [
        helm(),
        tools.conda("etcd", "etcd=3.4.16"),
        tools.conda("kubectl", "kubernetes-client=1.34.3"),
        *(tools.conda(it, "kubernetes-server=1.34.3") for it in control_plane),
    ]


class Kubernetes:
    """A cluster with two nodes in each zone, and a namespace that admits only restricted pods."""

    def __init__(self, sandbox: Sandbox, programs: list[str]):
        self.sandbox, self.home, self.pods = sandbox, sandbox.logs, {}
        path = ":".join([*map(os.path.dirname, programs), os.environ["PATH"]])
        self.env = {"PATH": path, "HOME": str(self.home), "PODS": str(sandbox.volume("pods"))}
        self.start_control_plane()
        self.create_infrastructure()
        self.stopped = threading.Event()
        self.kubelet = threading.Thread(target=self.run_kubelet)
        self.kubelet.start()
        sandbox.cleanup.callback(self.kubelet.join)
        sandbox.cleanup.callback(self.stopped.set)

    def start_control_plane(self):
        def spawn(program, options):
            self.sandbox.spawn(program, program, *options.split(), env=self.env, cwd=self.home)

        self.shell(f"""
            openssl genrsa -out accounts.key
            echo {TOKEN},test,test,system:masters > tokens.csv
            kubectl config set-cluster test --server={SERVER} --certificate-authority=apiserver.crt
            kubectl config set-credentials test --token={TOKEN}
            kubectl config set-context test --cluster=test --user=test --namespace={NAMESPACE}
            kubectl config use-context test""")
        spawn("etcd", f"--data-dir={self.sandbox.files}/etcd")
        # The feature gate is on by default from 1.35. The watch cache needs a newer etcd.
        spawn("kube-apiserver", f"""
            --etcd-servers=http://127.0.0.1:2379 --advertise-address={GATEWAY} --cert-dir=. --token-auth-file=tokens.csv
            --service-account-issuer=test --service-account-key-file=accounts.key
            --service-account-signing-key-file=accounts.key --disable-admission-plugins=TaintNodesByCondition
            --feature-gates=PodTopologyLabelsAdmission=true --watch-cache=false""")
        eventually(lambda: self.shell("kubectl get --raw /readyz"), "the API server")
        self.tls = ssl.create_default_context(cafile=self.home / "apiserver.crt")
        client = "--kubeconfig=.kube/config --leader-elect=false --secure-port=0"
        spawn("kube-controller-manager", f"{client} --controllers={CONTROLLERS}")
        spawn("kube-scheduler", client)

    def create_infrastructure(self):
        def create(kind, name, labels, **fields):
            self.api(f"api/v1/{kind}", "POST", {"metadata": {"name": name, "labels": labels}, **fields})

        create("namespaces", NAMESPACE, {"pod-security.kubernetes.io/enforce": "restricted"})
        for number, zone in enumerate(ZONES * 2):
            labels = {"kubernetes.io/hostname": f"host-{number}", "topology.kubernetes.io/zone": zone}
            create("nodes", f"host-{number}", labels, status={"capacity": {"cpu": 8, "memory": "32Gi", "pods": 10}})
        spec = {"capacity": {"storage": "1Ti"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/unused"}}
        for number in range(VOLUMES):
            create("persistentvolumes", f"volume-{number}", {}, spec=spec)

    def shell(self, script: str, **options) -> str:
        script = f"{KUBECTL}\n{script}"
        return run("bash", "-euo", "pipefail", "-c", script, env=self.env, cwd=self.home, **options)

    def api(self, path: str, method: str = "GET", body=None) -> dict:
        content = "merge-patch+json" if method == "PATCH" else "json"
        headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": f"application/{content}"}
        request = urllib.request.Request(f"{SERVER}/{path}", body and json.dumps(body).encode(), headers, method=method)
        with urllib.request.urlopen(request, context=self.tls) as response:
            return json.load(response)

    def secret(self, name: str) -> dict[str, str]:
        return {key: base64.b64decode(it).decode() for key, it in self.api(f"{CORE}/secrets/{name}")["data"].items()}

    def endpoints(self, service: str, port: str) -> list[tuple[str, int]]:
        """The ready addresses behind a named port of a Service."""
        slices = self.api(f"apis/discovery.k8s.io/v1/endpointslices?labelSelector=kubernetes.io/service-name={service}")
        return [
            (endpoint["addresses"][0], it["port"])
            for part in slices["items"]
            for endpoint in part["endpoints"] or []
            for it in part["ports"]
            if it["name"] == port and endpoint["conditions"]["ready"]
        ]

    def run_kubelet(self):
        while not self.stopped.wait(1):
            for manifest in self.api(f"{CORE}/pods?fieldSelector=spec.nodeName!=")["items"]:
                uid = manifest["metadata"]["uid"]
                try:
                    if uid not in self.pods:
                        self.pods[uid] = Pod(self, manifest)
                    self.pods[uid].sync(manifest)
                except urllib.error.HTTPError as error:
                    # Like the kubelet, retry while a Secret is missing.
                    if error.code != 404:
                        raise


class Pod:
    """A pod with one container."""

    def __init__(self, cluster: Kubernetes, manifest: dict):
        self.cluster, self.sandbox = cluster, cluster.sandbox
        self.metadata, self.spec = manifest["metadata"], manifest["spec"]
        self.name, self.security = self.metadata["name"], self.spec["securityContext"]
        (self.container,) = self.spec["containers"]
        self.host = f"{self.spec['hostname']}.{self.spec['subdomain']}.{NAMESPACE}.svc"
        self.address = self.sandbox.address(self.host)
        self.start()

    def start(self):
        volumes = self.sync_volumes()
        mounts = [(volumes[it["name"]], it["mountPath"], it.get("readOnly")) for it in self.container["volumeMounts"]]
        read_only = self.container["securityContext"]["readOnlyRootFilesystem"]
        user = self.security["runAsUser"], self.security["runAsGroup"]
        prefix = self.sandbox.container(self.host, self.environment(), mounts, read_only, *user)
        (self.sandbox.volume("pods") / self.name).write_text(f'exec {shlex.join(prefix)} "$@"')
        self.process = self.sandbox.spawn(self.name, *prefix, *self.container["command"])
        self.started, self.probes, self.reported = time.monotonic(), {}, None

    def environment(self) -> dict[str, str]:
        fields = {f"metadata.labels['{key}']": value for key, value in self.metadata["labels"].items()}
        fields["metadata.name"], env = self.name, {}
        for source in self.container.get("envFrom", []):
            env |= self.cluster.secret(source["secretRef"]["name"])
        for it in self.container["env"]:
            if "valueFrom" in it:
                env[it["name"]] = fields.get(it["valueFrom"]["fieldRef"]["fieldPath"], "")
            else:
                env[it["name"]] = re.sub(r"\$\((\w+)\)", lambda name: env.get(name[1], name[0]), it["value"])
        return env

    def sync_volumes(self) -> dict[str, pathlib.Path]:
        paths = {}
        for volume in self.spec["volumes"]:
            name, files = f"{self.metadata['uid']}-{volume['name']}", {}
            if source := volume.get("persistentVolumeClaim"):
                name = self.cluster.api(f"{CORE}/persistentvolumeclaims/{source['claimName']}")["spec"]["volumeName"]
            elif source := volume.get("configMap"):
                files = self.cluster.api(f"{CORE}/configmaps/{source['name']}")["data"]
            elif source := volume.get("secret"):
                files = self.cluster.secret(source["secretName"])
            path = paths[volume["name"]] = self.sandbox.volume(name, self.security["fsGroup"])
            for file, text in files.items():
                if not (path / file).exists() or (path / file).read_text() != text:
                    (path / file).write_text(text)
                    (path / file).chmod(source["defaultMode"])
        return paths

    def probe(self, kind: str) -> bool | None:
        """Runs a probe if it is due. Returns its state, which is `None` until it first succeeds or finally fails."""
        probe = self.container[f"{kind}Probe"]
        due, results = self.probes.get(kind, (0, []))
        if time.monotonic() >= due and not (kind == "startup" and any(results)):
            ports = {it["name"]: it["containerPort"] for it in self.container["ports"]}
            url = f"http://{self.address}:{ports[probe['httpGet']['port']]}{probe['httpGet']['path']}"
            results = [*results, False][-probe["failureThreshold"] :]
            with contextlib.suppress(OSError), urllib.request.urlopen(url, timeout=probe["timeoutSeconds"]):
                results[-1] = True
            self.probes[kind] = time.monotonic() + probe["periodSeconds"], results
        return any(results) or (False if len(results) == probe["failureThreshold"] else None)

    def sync(self, manifest: dict):
        is_running = self.process.poll() is None
        if "deletionTimestamp" in manifest["metadata"]:
            # No SIGKILL follows, so a container that ignores the signal fails the test.
            send_signal(self.process, "TERM")
            if not is_running:
                self.cluster.api(f"{CORE}/pods/{self.name}", "DELETE", {"gracePeriodSeconds": 0})
        elif is_running:
            is_started = self.probe("startup")
            if is_started is False or (is_started and self.probe("liveness") is False):
                send_signal(self.process, "KILL")
            self.report(bool(is_started and self.probe("readiness")))
            self.sync_volumes()
        else:
            self.report(False)
            if time.monotonic() > self.started + RESTART_SECONDS:
                self.start()

    def report(self, is_ready: bool):
        if is_ready != self.reported:
            now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
            ready = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}
            status = {"phase": "Running", "podIP": self.address, "conditions": [ready]}
            self.cluster.api(f"{CORE}/pods/{self.name}/status", "PATCH", {"status": status})
            self.reported = is_ready
