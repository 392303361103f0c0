"""Installs the chart into a real Kubernetes control plane, and runs its pods in the image in place of a kubelet."""

import base64
import json
import os
import re
from pathlib import Path
from typing import Any

from harness import DEPLOY, WORK, Container, Mount, Runtime, attempt, passed, run, start, wait_until

Object = dict[str, Any]
SERVER = "https://127.0.0.1:6443"
ZONE = "topology.kubernetes.io/zone"
#: Two machines share a zone, so that spreading over machines alone could leave a zone empty.
MACHINES = {"m1": "a", "m2": "a", "m3": "b", "m4": "c"}
KUBECTL = ["kubectl", "--cache-dir", f"{WORK}/cache"]
HELM = ["helm", "upgrade", "--install", "db", f"{DEPLOY}/helm/kvorum", "--set", "image.repository=kvorum"]
BACKUP = "backup.enabled=true,backup.destination=/backup/db,backup.existingClaim=backups,backup.keySecret=key"


def get(*what: str) -> Any:
    return json.loads(run([*KUBECTL, "get", *what, "-o", "json"]))


def create(kind: str, name: str, labels: Object | None = None, **fields: Any) -> None:
    metadata = {"name": name, "labels": labels or {}}
    run([*KUBECTL, "create", "-f", "-"], json.dumps({"apiVersion": "v1", "kind": kind, "metadata": metadata, **fields}))


def start_control_plane() -> None:
    key, kubeconfig = WORK / "accounts.key", WORK / "kubeconfig"
    os.environ.update(KUBECONFIG=str(kubeconfig), HOME=str(WORK))
    run(["openssl", "genrsa", "-out", key, "2048"])
    (WORK / "tokens.csv").write_text("secret,admin,admin,system:masters\n")
    start("etcd", ["etcd", "--data-dir", WORK / "etcd"])
    flags = (
        f"--etcd-servers=http://127.0.0.1:2379 --bind-address=127.0.0.1 --advertise-address=127.0.0.1 "
        f"--endpoint-reconciler-type=none --service-cluster-ip-range=10.0.0.0/24 --service-account-issuer={SERVER} "
        "--disable-admission-plugins=TaintNodesByCondition --feature-gates=PodTopologyLabelsAdmission=true"
    ).split()
    flags += [f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}"]
    start("apiserver", ["kube-apiserver", *flags, f"--cert-dir={WORK}/certs", f"--token-auth-file={WORK}/tokens.csv"])
    authority = f"--certificate-authority={WORK}/certs/apiserver.crt"
    run([*KUBECTL, "config", "set-cluster", "local", f"--server={SERVER}", authority])
    run([*KUBECTL, "config", "set-credentials", "admin", "--token=secret"])
    run([*KUBECTL, "config", "set-context", "local", "--cluster=local", "--user=admin", "--namespace=shop"])
    run([*KUBECTL, "config", "use-context", "local"])
    wait_until("the API server", lambda: attempt([*KUBECTL, "get", "--raw", "/readyz"]).returncode == 0)
    alone = [f"--kubeconfig={kubeconfig}", "--secure-port=0", "--leader-elect=false"]
    controllers = "--controllers=statefulset,job,serviceaccount,disruption,persistentvolume-binder"
    start("controllers", ["kube-controller-manager", *alone, controllers])
    start("scheduler", ["kube-scheduler", *alone])
    create("Namespace", "shop", {"pod-security.kubernetes.io/enforce": "restricted"})
    capacity = {"cpu": "8", "memory": "32Gi", "pods": "10"}
    for name, zone in MACHINES.items():
        create("Node", name, {ZONE: zone, "kubernetes.io/hostname": name}, status={"allocatable": capacity})
    disk = {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "20Gi"}, "hostPath": {"path": "/unused"}}
    for number in range(5):
        create("PersistentVolume", f"disk{number}", spec=disk)
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    create("PersistentVolumeClaim", "backups", spec=claim)


def scheduled_pod(*selector: str) -> Object:
    def found() -> list[Object]:
        return [pod for pod in get("pods", *selector)["items"] if "nodeName" in pod["spec"]]

    wait_until(f"the pod {selector}", found)
    return found()[0]


def volume(runtime: Runtime, pod: Object, name: str) -> Path:
    spec = next(it for it in pod["spec"]["volumes"] if it["name"] == name)
    if "persistentVolumeClaim" in spec:
        return runtime.volume(spec["persistentVolumeClaim"]["claimName"])
    directory, files = runtime.volume(f"{pod['metadata']['uid']}-{name}"), {}
    if "secret" in spec:
        data = get("secret", spec["secret"]["secretName"])["data"]
        files = {name: base64.b64decode(text).decode() for name, text in data.items()}
    elif "configMap" in spec:
        files = get("configmap", spec["configMap"]["name"])["data"]
    for file, text in files.items():
        (directory / file).write_text(text)
        (directory / file).chmod((spec.get("secret") or spec["configMap"])["defaultMode"])
        os.chown(directory / file, 0, pod["spec"]["securityContext"]["fsGroup"])
    return directory


def start_container(runtime: Runtime, pod: Object) -> Container:
    metadata, security, [spec] = pod["metadata"], pod["spec"]["securityContext"], pod["spec"]["containers"]
    assert f"{security['runAsUser']}:{security['runAsGroup']}" == runtime.image["User"]
    fields = {"metadata.name": metadata["name"], f"metadata.labels['{ZONE}']": metadata["labels"].get(ZONE, "")}
    env: dict[str, str] = {}
    for it in spec["env"]:
        text = it["value"] if "value" in it else fields[it["valueFrom"]["fieldRef"]["fieldPath"]]
        env[it["name"]] = re.sub(r"\$\((\w+)\)", lambda match: env[match[1]], text)
    mounts = [Mount(volume(runtime, pod, it["name"]), it["mountPath"], "readOnly" in it) for it in spec["volumeMounts"]]
    return runtime.start(metadata["name"], spec["command"], env, mounts)


class Node:
    """The running pod with one ordinal."""

    def __init__(self, runtime: Runtime, ordinal: int) -> None:
        self.pod = scheduled_pod("--field-selector", f"metadata.name=db-kvorum-{ordinal}")
        spec = self.pod["spec"]
        self.name = f"{spec['hostname']}.{spec['subdomain']}.shop.svc.cluster.local"
        self.container = start_container(runtime, self.pod)

    def is_listening(self) -> bool:
        return attempt(["bash", "-c", f"exec 3<>/dev/tcp/{self.container.address}/7201"]).returncode == 0

    def passes_probes(self) -> bool:
        spec = self.pod["spec"]["containers"][0]
        assert self.container.process.poll() is None, f"{self.name} has exited"
        ports = {port["name"]: port["containerPort"] for port in spec["ports"]}
        probes = [spec[kind]["httpGet"] for kind in ["startupProbe", "livenessProbe", "readinessProbe"]]
        urls = [f"http://{self.container.address}:{ports[it['port']]}{it['path']}" for it in probes]
        return all(attempt(["curl", "--noproxy", "*", "-f", "-m", "3", url]).returncode == 0 for url in urls)

    def kvctl(self, *arguments: str) -> str:
        return run([*self.container.enter, "kvctl", "--timeout", "60s", *arguments])

    def members(self) -> list[Object]:
        members: list[Object] = json.loads(self.kvctl("node", "list", "-o", "json"))["nodes"]
        return members


def start_nodes(runtime: Runtime, *ordinals: int) -> list[Node]:
    """The names follow the pods late, as in a cluster: at first they are missing, or have the previous addresses."""
    nodes = [Node(runtime, ordinal) for ordinal in ordinals]
    for node in nodes:
        wait_until("the peer port", node.is_listening)
    for node in nodes:
        runtime.publish(node.name, node.container.address)
    wait_until("the probes", lambda: all(node.passes_probes() for node in nodes))
    return nodes


def check_values() -> None:
    chart = [f"{DEPLOY}/helm/kvorum", "--set", "image.repository=kvorum"]
    run(["helm", "lint", "--strict", *chart])
    own_secrets = (
        "clusterKey.existingSecret=a,tls.existingSecret=b,tls.existingAdminSecret=c,encryption.existingSecret=d"
    )
    s3 = "backup.enabled=true,backup.destination=s3://a/b,backup.envSecret=e,backup.keySecret=f"
    for values in ["tls.enabled=false,redis.enabled=true,replicas=1,initialNodes=1", f"{own_secrets},{s3}"]:
        manifests = run(["helm", "template", "other", *chart, "--set", values])
        done = attempt([*KUBECTL, "create", "--dry-run=server", "--warnings-as-errors", "-f", "-"], manifests)
        assert done.returncode == 0, done.stderr
    for values in ["replicas=2", "initialNodes=2", "replica=3", "backup.enabled=true", "tls.existingSecret=a"]:
        assert attempt(["helm", "template", *chart, "--set", values]).returncode != 0, values
    passed("the API server accepts the chart with other values, and the chart refuses wrong ones")


def main() -> None:
    runtime = Runtime()
    start_control_plane()
    check_values()
    run([*KUBECTL, "create", "secret", "generic", "key", f"--from-literal=backup.key={os.urandom(32).hex()}"])
    run([*HELM, "--set", BACKUP])
    nodes = start_nodes(runtime, 0, 1, 2)
    nodes[0].kvctl("put", "greeting", "hello")
    nodes[0].kvctl("auth", "enable")
    assert sorted(member["zone"] for member in nodes[0].members()) == ["a", "b", "c"]
    assert get("pdb", "db-kvorum")["status"]["expectedPods"] == 3
    passed("three restricted pods in three zones form a cluster with TLS")

    for node in nodes:
        node.container.stop()
    nodes = start_nodes(runtime, 0, 1, 2)
    assert "hello" in nodes[1].kvctl("get", "greeting")
    passed("all pods return with new addresses")

    nodes[0].container.stop()
    runtime.wipe("data-db-kvorum-0")
    nodes[:1] = start_nodes(runtime, 0)
    nodes[0].kvctl("node", "forget", "1", "--wait")
    assert [member["id"] for member in nodes[0].members()] == [2, 3, 4]
    passed("a pod with an empty volume joins as a new node, and takes over the replicas")

    secrets = [secret["data"] for secret in get("secrets", "-l", "app.kubernetes.io/name=kvorum")["items"]]
    run([*HELM, "--set", f"{BACKUP},replicas=4"])
    assert secrets == [secret["data"] for secret in get("secrets", "-l", "app.kubernetes.io/name=kvorum")["items"]]
    [added] = start_nodes(runtime, 3)
    assert len(added.members()) == 4 and "hello" in added.kvctl("get", "greeting")
    passed("an upgrade keeps the secrets, and a fourth pod joins")

    run([*KUBECTL, "create", "job", "backup", "--from=cronjob/db-kvorum-backup"])
    pod = scheduled_pod("--selector", "job-name=backup")
    assert start_container(runtime, pod).process.wait() == 0, "the backup failed"
    assert any(runtime.volume("backups").glob("db/*"))
    passed("the CronJob makes an encrypted backup")


main()
