"""Stands in for the kubelets: runs the scheduled pods in the image, probes them, and reports their status."""

import base64
import os
import re
import threading
import time
import traceback
import urllib.error
from dataclasses import dataclass
from pathlib import Path

from control_plane import AUTHORITY, HOST, NAMESPACE, PORT, ZONE, Object, api
from harness import Container, Mount, Runtime, attempt

#: Any other cannot be pulled.
IMAGE_PATTERN = r"kvorum:\d.*"
RESTART_SECONDS = 2


@dataclass
class Pod:
    """One incarnation of a pod."""

    spec: Object
    container: Container | None = None
    started_at: float = 0
    is_started: bool = False
    is_ready: bool = False
    is_stopping: bool = False

    def is_running(self) -> bool:
        return self.container is not None and self.container.process.poll() is None


class Kubelet:
    def __init__(self, runtime: Runtime) -> None:
        self.runtime = runtime
        #: By their uid.
        self.pods: dict[str, Pod] = {}
        #: The names of pods whose containers are not started.
        self.held: set[str] = set()
        #: The names of pods whose status is not updated, as on a machine that has just failed.
        self.unreported: set[str] = set()
        #: Each node that was stopped for its pod's deletion, with the pods of its cluster that were not ready then.
        self.stops: list[tuple[str, list[str]]] = []
        threading.Thread(target=self.run, daemon=True).start()

    def run(self) -> None:
        try:
            while True:
                self.sync()
                time.sleep(0.3)
        except Exception:
            traceback.print_exc()
            os._exit(1)

    def sync(self) -> None:
        specs = [it for it in api("GET", "pods")["items"] if "nodeName" in it["spec"]]
        self.pods = {it["metadata"]["uid"]: self.pods.get(it["metadata"]["uid"], Pod(it)) for it in specs}
        for spec in specs:
            pod = self.pods[spec["metadata"]["uid"]]
            pod.spec = spec
            try:
                if "deletionTimestamp" in spec["metadata"]:
                    self.stop(pod)
                elif spec["metadata"]["name"] not in self.unreported:
                    self.keep_running(pod)
                    self.report(pod)
            except urllib.error.HTTPError as error:
                # The pod is gone, or was replaced.
                if error.code not in (404, 409):
                    raise

    def named(self, name: str) -> Pod | None:
        return next((pod for pod in self.pods.values() if pod.spec["metadata"]["name"] == name), None)

    def stop(self, pod: Pod) -> None:
        metadata = pod.spec["metadata"]
        if pod.container and pod.is_running():
            if not pod.is_stopping:
                if is_node(pod):
                    self.stops.append((metadata["name"], self.others_down(pod)))
                pod.container.process.terminate()
            pod.is_stopping = True
            pod.is_ready = False
            return
        self.report(pod)
        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": metadata["uid"]}}
        api("DELETE", f"pods/{metadata['name']}", options)

    def others_down(self, pod: Pod) -> list[str]:
        peers = [it for it in self.pods.values() if it.spec["spec"].get("subdomain") == pod.spec["spec"]["subdomain"]]
        return [it.spec["metadata"]["name"] for it in peers if it is not pod and not self.passes(it, "readinessProbe")]

    def keep_running(self, pod: Pod) -> None:
        [spec] = pod.spec["spec"]["containers"]
        if pod.is_running() or pod.spec["metadata"]["name"] in self.held or not re.match(IMAGE_PATTERN, spec["image"]):
            return
        if pod.container is None:
            name = pod.spec["metadata"]["name"]
            pod.container = self.runtime.start(name, spec["command"], env(pod), self.mounts(pod))
        elif is_node(pod) and time.monotonic() > pod.started_at + RESTART_SECONDS:
            # Mounted Secrets and ConfigMaps follow their objects.
            self.mounts(pod)
            pod.container.restart()
        else:
            return
        pod.is_started = False
        pod.started_at = time.monotonic()

    def report(self, pod: Pod) -> None:
        metadata = pod.spec["metadata"]
        [spec] = pod.spec["spec"]["containers"]
        exit_code = pod.container.process.poll() if pod.container else None
        phase = "Running" if pod.container else "Pending"
        state: Object = {"running": {}} if pod.is_running() else {"waiting": {"reason": "BackOff"}}
        if is_node(pod):
            self.publish_name(pod)
            pod.is_started = pod.is_running() and (pod.is_started or self.passes(pod, "startupProbe"))
            pod.is_ready = pod.is_started and self.passes(pod, "readinessProbe")
        elif exit_code is not None:
            phase = "Succeeded" if exit_code == 0 else "Failed"
            state = {"terminated": {"exitCode": exit_code}}
        container = {"name": spec["name"], "started": pod.is_started, "ready": pod.is_ready, "state": state}
        status = pod.spec["status"]
        known = status.get("containerStatuses", [{}])[0]
        if status["phase"] == phase and all(known.get(key) == container[key] for key in ["started", "ready"]):
            return
        # The machine may have failed during the probe.
        if metadata["name"] in self.unreported:
            return
        conditions = [{"type": "Ready", "status": str(pod.is_ready)}]
        status = {"phase": phase, "conditions": conditions, "containerStatuses": [container]}
        patch = {"metadata": {"resourceVersion": metadata["resourceVersion"]}, "status": status}
        api("PATCH", f"pods/{metadata['name']}/status", patch)

    def publish_name(self, pod: Pod) -> None:
        """A name follows its pod late, as in a cluster: at first it is missing, or has the previous address."""
        name = f"{pod.spec['spec']['hostname']}.{pod.spec['spec']['subdomain']}.{NAMESPACE}.svc.cluster.local"
        if pod.container and pod.is_running() and self.runtime.names.get(name) != pod.container.address:
            if attempt(["bash", "-c", f"exec 3<>/dev/tcp/{pod.container.address}/7201"]).returncode == 0:
                self.runtime.publish(name, pod.container.address)

    def passes(self, pod: Pod, probe: str) -> bool:
        if pod.container is None or not pod.is_running():
            return False
        [spec] = pod.spec["spec"]["containers"]
        request = spec[probe]["httpGet"]
        port = next(it["containerPort"] for it in spec["ports"] if it["name"] == request["port"])
        url = f"http://{pod.container.address}:{port}{request['path']}"
        return attempt(["curl", "--noproxy", "*", "-f", "-m", "2", url]).returncode == 0

    def mounts(self, pod: Pod) -> list[Mount]:
        [spec] = pod.spec["spec"]["containers"]
        security = pod.spec["spec"]["securityContext"]
        assert f"{security['runAsUser']}:{security['runAsGroup']}" == self.runtime.image["User"]
        # In the image, /var/run is an absolute link, which must not be followed from outside.
        return [
            Mount(self.volume(pod, it["name"]), it["mountPath"].replace("/var/run/", "/run/"), "readOnly" in it)
            for it in spec["volumeMounts"]
        ]

    def volume(self, pod: Pod, name: str) -> Path:
        spec = next(it for it in pod.spec["spec"]["volumes"] if it["name"] == name)
        if "persistentVolumeClaim" in spec:
            return self.runtime.volume(spec["persistentVolumeClaim"]["claimName"])
        directory = self.runtime.volume(f"{pod.spec['metadata']['uid']}-{name}")
        for file, text in files_of(pod, spec).items():
            (directory / file).write_text(text)
            (directory / file).chmod((spec.get("secret") or spec.get("configMap") or spec["projected"])["defaultMode"])
            os.chown(directory / file, 0, pod.spec["spec"]["securityContext"]["fsGroup"])
        return directory


def is_node(pod: Pod) -> bool:
    return bool(pod.spec["spec"]["restartPolicy"] == "Always")


def files_of(pod: Pod, volume: Object) -> dict[str, str]:
    if "secret" in volume:
        data = api("GET", f"secrets/{volume['secret']['secretName']}")["data"]
        return {name: base64.b64decode(text).decode() for name, text in data.items()}
    if "configMap" in volume:
        return dict(api("GET", f"configmaps/{volume['configMap']['name']}")["data"])
    if "projected" in volume:
        reply = api("POST", f"serviceaccounts/{pod.spec['spec']['serviceAccountName']}/token", {"spec": {}})
        return {"token": reply["status"]["token"], "ca.crt": AUTHORITY.read_text(), "namespace": NAMESPACE}
    return {}


def env(pod: Pod) -> dict[str, str]:
    metadata = pod.spec["metadata"]
    fields = {"metadata.name": metadata["name"], f"metadata.labels['{ZONE}']": metadata["labels"].get(ZONE, "")}
    variables = {"KUBERNETES_SERVICE_HOST": HOST, "KUBERNETES_SERVICE_PORT": str(PORT)}
    for it in pod.spec["spec"]["containers"][0]["env"]:
        text = it["value"] if "value" in it else fields[it["valueFrom"]["fieldRef"]["fieldPath"]]
        variables[it["name"]] = re.sub(r"\$\((\w+)\)", lambda match: variables[match[1]], text)
    return variables
