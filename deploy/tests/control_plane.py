"""A real Kubernetes control plane on the containers' bridge, with four machines and some disks."""

import json
import os
import re
import ssl
import urllib.request
from typing import Any

from harness import WORK, attempt, run, start, wait_until

Object = dict[str, Any]
HOST, PORT = "10.99.0.1", 6443
SERVER = f"https://{HOST}:{PORT}"
AUTHORITY = WORK / "certs/apiserver.crt"
NAMESPACE = "shop"
ZONE = "topology.kubernetes.io/zone"
#: Two machines share a zone, so that spreading over machines alone could leave a zone empty.
MACHINES = {"m1": "a", "m2": "a", "m3": "b", "m4": "c"}
KUBECTL = ["kubectl", "--cache-dir", f"{WORK}/cache"]


def api(method: str, path: str, body: Object | None = None) -> Any:
    """Calls the core API in the namespace. This is much cheaper than starting kubectl."""
    kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
    request = urllib.request.Request(
        f"{SERVER}/api/v1/namespaces/{NAMESPACE}/{path}",
        None if body is None else json.dumps(body).encode(),
        {"Authorization": "Bearer secret", "Content-Type": kind},
        method=method,
    )
    https = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=AUTHORITY))
    with urllib.request.build_opener(urllib.request.ProxyHandler({}), https).open(request, timeout=60) as response:
        return json.load(response)


def create(kind: str, name: str, labels: Object | None = None, **fields: Any) -> None:
    metadata = {"name": name, "labels": labels or {}}
    run([*KUBECTL, "create", "-f", "-"], json.dumps({"apiVersion": "v1", "kind": kind, "metadata": metadata, **fields}))


def copies_zone_labels() -> bool:
    """Whether this version of Kubernetes can give a pod the zone of its machine."""
    return int(re.findall(r"v1\.(\d+)", run(["kube-apiserver", "--version"]))[0]) >= 33


def start_api_server() -> None:
    key = WORK / "accounts.key"
    run(["openssl", "genrsa", "-out", key, "2048"])
    (WORK / "tokens.csv").write_text("secret,admin,admin,system:masters\n")
    start("etcd", ["etcd", "--data-dir", WORK / "etcd", "--unsafe-no-fsync"])
    flags = (
        f"--etcd-servers=http://127.0.0.1:2379 --bind-address={HOST} --advertise-address={HOST} "
        f"--endpoint-reconciler-type=none --service-cluster-ip-range=10.0.0.0/24 --service-account-issuer={SERVER} "
        "--disable-admission-plugins=TaintNodesByCondition --authorization-mode=RBAC"
    ).split()
    if copies_zone_labels():
        flags.append("--feature-gates=PodTopologyLabelsAdmission=true")
    flags += [f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}"]
    start("apiserver", ["kube-apiserver", *flags, f"--cert-dir={WORK}/certs", f"--token-auth-file={WORK}/tokens.csv"])
    run([*KUBECTL, "config", "set-cluster", "local", f"--server={SERVER}", f"--certificate-authority={AUTHORITY}"])
    run([*KUBECTL, "config", "set-credentials", "admin", "--token=secret"])
    run([*KUBECTL, "config", "set-context", "local", "--cluster=local", "--user=admin", f"--namespace={NAMESPACE}"])
    run([*KUBECTL, "config", "use-context", "local"])
    wait_until("the API server", lambda: attempt([*KUBECTL, "get", "--raw", "/readyz"]).returncode == 0)


def start_control_plane() -> None:
    kubeconfig = WORK / "kubeconfig"
    os.environ.update(KUBECONFIG=str(kubeconfig), HOME=str(WORK), NO_PROXY=HOST, no_proxy=HOST)
    start_api_server()
    alone = [f"--kubeconfig={kubeconfig}", "--secure-port=0", "--leader-elect=false"]
    controllers = "--controllers=statefulset,job,serviceaccount,disruption,persistentvolume-binder,garbagecollector"
    start("controllers", ["kube-controller-manager", *alone, controllers])
    start("scheduler", ["kube-scheduler", *alone])
    create("Namespace", NAMESPACE, {"pod-security.kubernetes.io/enforce": "restricted"})
    capacity = {"cpu": "8", "memory": "32Gi", "pods": "10"}
    for name, zone in MACHINES.items():
        create("Node", name, {ZONE: zone, "kubernetes.io/hostname": name}, status={"allocatable": capacity})
    disk = {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "20Gi"}, "hostPath": {"path": "/unused"}}
    for number in range(6):
        create("PersistentVolume", f"disk{number}", spec=disk)
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    create("PersistentVolumeClaim", "backups", spec=claim)
