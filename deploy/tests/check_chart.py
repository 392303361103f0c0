"""Installs, upgrades and rolls back the chart in a real Kubernetes control plane, and runs its pods in the image."""

import json
import os
import signal
import time
from collections.abc import Iterable

from control_plane import KUBECTL, Object, api, copies_zone_labels, start_control_plane
from harness import DEPLOY, WAIT_SECONDS_MAX, WORK, Container, Runtime, attempt, passed, run, start, wait_until
from kubelet import Kubelet

CHART = f"{DEPLOY}/helm/kvorum"
#: The annotation differs from that of the installation, so the first upgrade must replace every pod.
UPGRADE_VALUES = "update.minReady=1s,update.waitMax=2m,podAnnotations.upgraded=once"
UPGRADE = ["helm", "upgrade", "db", CHART, "--reuse-values", "--set", UPGRADE_VALUES]
GIVE_UP_SOON = ["--set", "update.waitMax=10s"]
BACKUP = "backup.enabled=true,backup.destination=/backup/db,backup.existingClaim=backups,backup.keySecret=key"


class Cluster:
    """The nodes of one release, by ordinal."""

    def __init__(self, kubelet: Kubelet, release: str) -> None:
        self.kubelet = kubelet
        self.release = release

    def name(self, ordinal: int) -> str:
        return f"{self.release}-kvorum-{ordinal}"

    def uids(self, ordinals: Iterable[int] = range(3)) -> list[str]:
        """Empty for a pod that is missing or being deleted."""
        pods = [pod["metadata"] for pod in api("GET", "pods")["items"]]
        uids = {pod["name"]: pod["uid"] for pod in pods if "deletionTimestamp" not in pod}
        return [uids.get(self.name(ordinal), "") for ordinal in ordinals]

    def container(self, ordinal: int) -> Container:
        pod = self.kubelet.named(self.name(ordinal))
        assert pod and pod.container, f"{self.name(ordinal)} does not run"
        return pod.container

    def is_ready(self, ordinal: int) -> bool:
        """As Kubernetes knows it, and the node confirms."""
        pod = self.kubelet.pods.get(self.uids([ordinal])[0])
        if pod is None or not pod.spec["status"].get("containerStatuses", [{}])[0].get("ready"):
            return False
        return self.kubelet.passes(pod, "readinessProbe") and self.kubelet.passes(pod, "livenessProbe")

    def wait_ready(self, ordinals: Iterable[int] = range(3)) -> None:
        for ordinal in ordinals:
            wait_until(f"{self.name(ordinal)} to be ready", lambda: self.is_ready(ordinal))

    def crash(self, ordinal: int) -> None:
        process = self.container(ordinal).process
        process.kill()
        process.wait()

    def kvctl(self, ordinal: int, *arguments: str) -> str:
        return run([*self.container(ordinal).enter, "kvctl", "--timeout", "60s", *arguments])

    def members(self, ordinal: int = 0) -> list[Object]:
        members: list[Object] = json.loads(self.kvctl(ordinal, "node", "list", "-o", "json"))["nodes"]
        return members

    def take_stops(self) -> list[tuple[str, list[str]]]:
        stops = self.kubelet.stops
        self.kubelet.stops = []
        return stops

    def job_log(self, job: str) -> str:
        """The output of the newest pod of a hook."""
        return max(WORK.glob(f"{self.release}-kvorum-{job}-*.log"), key=os.path.getmtime).read_text()


def fails(command: list[str]) -> None:
    assert attempt(command).returncode != 0, f"{command} succeeded"


def check_values() -> None:
    chart = [CHART, "--set", "image.repository=kvorum"]
    run(["helm", "lint", "--strict", *chart])
    own_secrets = (
        "clusterKey.existingSecret=a,tls.existingSecret=b,tls.existingAdminSecret=c,encryption.existingSecret=d"
    )
    s3 = "backup.enabled=true,backup.destination=s3://a/b,backup.envSecret=e,backup.keySecret=f,backup.tokenSecret=g"
    plain = "tls.enabled=false,redis.enabled=true,replicas=1,initialNodes=1,readiness.mode=ap,clusterFile.content=a"
    for values in [plain, f"{own_secrets},{s3},update.checkNodes=false", "update.enabled=false"]:
        manifests = run(["helm", "template", "other", *chart, "--set", values])
        done = attempt([*KUBECTL, "create", "--dry-run=server", "--warnings-as-errors", "-f", "-"], manifests)
        assert done.returncode == 0, done.stderr
    wrong = ["replicas=2", "initialNodes=2", "replica=3", "backup.enabled=true", "tls.existingSecret=a"]
    wrong.append("encryption.existingSecret=d,backup.enabled=true,backup.destination=s3://a/b")
    for values in [*wrong, "clusterFile.prune=true", "update.waitMax=soon"]:
        fails(["helm", "template", *chart, "--set", values])
    passed("the API server accepts the chart with other values, and the chart refuses wrong ones")


def check_gpu_values() -> None:
    volume = "extraVolumes[0].name=cuda,extraVolumes[0].persistentVolumeClaim.claimName=cuda"
    mount = "extraVolumeMounts[0].name=cuda,extraVolumeMounts[0].mountPath=/opt/cuda"
    values = ["-f", f"{CHART}/values-gpu.yaml", "--set", f"image.repository=kvorum,{volume},{mount}"]
    manifest = run(["helm", "template", "other", CHART, *values, "--show-only", "templates/statefulset.yaml"])
    created = run([*KUBECTL, "create", "--dry-run=server", "--warnings-as-errors", "-o", "json", "-f", "-"], manifest)
    pod = json.loads(created)["spec"]["template"]["spec"]
    assert pod["runtimeClassName"] == "nvidia" and pod["volumes"][-1]["name"] == "cuda"
    assert pod["containers"][0]["resources"]["limits"] == {"memory": "2Gi", "nvidia.com/gpu": "1"}
    assert pod["containers"][0]["volumeMounts"][-1]["mountPath"] == "/opt/cuda"
    passed("the API server accepts the values for GPU nodes")


def check_installation(db: Cluster) -> None:
    run(["helm", "install", "db", CHART, "--set", f"image.repository=kvorum,{BACKUP}"])
    db.wait_ready()
    db.kvctl(0, "put", "greeting", "hello")
    db.kvctl(0, "auth", "enable")
    if copies_zone_labels():
        assert sorted(member["zone"] for member in db.members()) == ["a", "b", "c"]
    passed("three restricted pods form a cluster with TLS")


def check_upgrade_with_a_pod_down(db: Cluster) -> None:
    db.kubelet.held.add(db.name(0))
    db.crash(0)
    others = db.uids([1, 2])
    fails([*UPGRADE, *GIVE_UP_SOON])
    assert db.uids([1, 2]) == others and db.take_stops() == []
    assert "db-kvorum-0 was replaced and is not ready" in db.job_log("update")
    db.kubelet.held.clear()
    db.wait_ready()
    passed("an upgrade touches no running pod while one is down")


def check_failure_during_update(db: Cluster) -> None:
    before = db.uids()
    upgrade = start("upgrade", UPGRADE)
    wait_until("the update to begin", lambda: db.kubelet.stops)
    db.kubelet.unreported.add(db.name(0))
    db.container(0).process.send_signal(signal.SIGSTOP)
    wait_until("the update to notice", lambda: " does not answer" in db.job_log("update"))
    time.sleep(5)
    assert db.uids([0, 1]) == before[:2] and db.take_stops() == [(db.name(2), [])]
    db.kvctl(1, "put", "during", "update")
    db.container(0).process.send_signal(signal.SIGCONT)
    db.kubelet.unreported.clear()
    assert upgrade.wait(WAIT_SECONDS_MAX) == 0 and db.take_stops() == [(db.name(1), [])]
    assert "update" in db.kvctl(0, "get", "during", "--level", "local")
    passed("an update waits for a machine that fails meanwhile, though its pod still counts as ready")


def check_rollbacks(db: Cluster) -> None:
    before = db.uids()
    fails([*UPGRADE, "--set", "image.tag=missing", "--timeout", "10s"])
    run(["helm", "rollback", "db"])
    assert db.uids() == before
    passed("an image that cannot be pulled touches no pod")

    fails([*UPGRADE, "--set", "config=nonsense", *GIVE_UP_SOON])
    assert db.take_stops() == [(db.name(2), [])] and not db.is_ready(2)
    db.crash(0)
    db.wait_ready([0, 1])
    run(["helm", "rollback", "db"])
    assert db.is_ready(2) and db.uids([0, 1]) == before[:2]
    passed("a wrong configuration stops one pod, does not reach another that restarts, and is rolled back")

    fails([*UPGRADE, "--set", "config=nonsense", *GIVE_UP_SOON, "--atomic"])
    db.wait_ready()
    assert db.take_stops() == [(db.name(2), [])] and db.uids([0, 1]) == before[:2]
    passed("with --atomic, Helm rolls that back by itself")

    run([*UPGRADE, "--set", "podAnnotations.restarted=now"])
    assert db.take_stops() == [(db.name(ordinal), []) for ordinal in [2, 1, 0]]
    assert "hello" in db.kvctl(0, "get", "greeting")
    passed("an update stops each pod only while the others are ready")


def check_restarts(db: Cluster) -> None:
    run([*KUBECTL, "delete", "pods", "--selector", "app.kubernetes.io/component=node"])
    db.wait_ready()
    assert "hello" in db.kvctl(1, "get", "greeting")
    passed("all pods return with new addresses")

    [old] = [member["id"] for member in db.members() if member["peer"].startswith(db.name(0))]
    db.kubelet.held.add(db.name(0))
    run([*KUBECTL, "delete", "pod", db.name(0)])
    db.kubelet.runtime.wipe(f"data-{db.name(0)}")
    db.kubelet.held.clear()
    wait_until("the new node", lambda: len(db.members(1)) == 4)
    wait_until("it to serve", lambda: attempt(["curl", "--noproxy", "*", "-f", readyz(db, 0)]).returncode == 0)
    assert not db.is_ready(0) and api_refuses_eviction(db.name(1))
    db.kvctl(0, "node", "forget", str(old), "--wait")
    db.wait_ready()
    assert {member["id"] for member in db.members()} == {1, 2, 3, 4} - {old}
    passed("a pod with an empty volume joins as a new node, and no other is evicted until it has the replicas")


def readyz(db: Cluster, ordinal: int) -> str:
    return f"http://{db.container(ordinal).address}:7301/readyz"


def api_refuses_eviction(pod: str) -> bool:
    eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
    path = f"/api/v1/namespaces/shop/pods/{pod}/eviction"
    return "disruption budget" in attempt([*KUBECTL, "create", "--raw", path, "-f", "-"], eviction).stderr


def check_growth_and_backup(db: Cluster, secrets: list[Object]) -> None:
    before = db.uids()
    run([*UPGRADE, "--set", "replicas=4"])
    db.wait_ready([3])
    assert len(db.members()) == 4 and "hello" in db.kvctl(3, "get", "greeting")
    assert db.uids() == before and secrets == chart_secrets()
    assert "several pods" in attempt([*UPGRADE, "--set", "replicas=2,initialNodes=1"]).stderr
    passed("upgrades keep the secrets, a fourth pod joins, and two cannot be removed at once")

    run([*KUBECTL, "create", "job", "backup", "--from=cronjob/db-kvorum-backup"])
    run([*KUBECTL, "wait", "--for=condition=Complete", "--timeout=120s", "job/backup"])
    assert any(db.kubelet.runtime.volume("backups").glob("db/*"))
    passed("the CronJob makes an encrypted backup")


def chart_secrets() -> list[Object]:
    return [it["data"] for it in api("GET", "secrets?labelSelector=app.kubernetes.io/name%3Dkvorum")["items"]]


def check_cluster_file(kubelet: Kubelet) -> None:
    small = Cluster(kubelet, "small")
    file = WORK / "cluster.yaml"
    helm = ["helm", "upgrade", "--install", "small", CHART, "--set-file", f"clusterFile.content={file}"]
    helm += ["--set", "image.repository=kvorum,replicas=1,initialNodes=1"]
    file.write_text("keyspaces:\n  orders: {shard-by: 'hash:2'}\n  carts: {mode: ap}\n")
    run(helm)
    small.kvctl(0, "-k", "carts", "put", "a", "1")
    small.kvctl(0, "auth", "enable")
    file.write_text("keyspaces:\n  orders: {shard-by: 'hash:2'}\n  stock: {}\n")
    run(helm)
    assert all(name in small.kvctl(0, "keyspace", "list") for name in ["orders", "carts", "stock"])
    run([*helm, "--set", "clusterFile.prune=true"])
    fails([*small.container(0).enter, "kvctl", "-k", "carts", "get", "a"])
    file.write_text("keyspaces:\n  orders: {replcas: 1}\n")
    fails(helm)
    assert "replcas" in small.job_log("apply")
    passed("a cluster file is applied after an installation and an upgrade, and prunes only when asked")


def main() -> None:
    runtime = Runtime()
    start_control_plane()
    check_values()
    check_gpu_values()
    db = Cluster(Kubelet(runtime), "db")
    run([*KUBECTL, "create", "secret", "generic", "key", f"--from-literal=backup.key={os.urandom(32).hex()}"])
    check_installation(db)
    check_upgrade_with_a_pod_down(db)
    secrets = chart_secrets()
    check_failure_during_update(db)
    check_rollbacks(db)
    check_restarts(db)
    check_growth_and_backup(db, secrets)
    check_cluster_file(db.kubelet)


main()
