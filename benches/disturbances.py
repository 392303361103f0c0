"""Measures the latency of small requests beside a slow disk, a broken link and bulk work: see `./dev disturbances`.

It needs root and a network namespace of its own. strace delays the syncs, because etcd does not call the C library.
Each node has its own group id, by which nftables tells the senders on loopback apart.
"""

import argparse
import base64
import http.client
import itertools
import json
import os
import subprocess
import tempfile
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from pathlib import Path

NODES = (1, 2, 3)
HTTP_PORT = 7400
GROUP_BASE = 61000
REQUESTS_PER_SECOND = 60
MEASURE_SECONDS = 15
RECOVERY_SECONDS = 15
TIMEOUT_SECONDS = 5
BULK_ROWS = 150_000
FAILURES = (OSError, http.client.HTTPException)


def host(node: int) -> str:
    return f"127.0.0.{10 + node}"


@contextmanager
def running(command: list[str], group: int | None = None) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(command, group=group, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield process
            if process.poll() is not None:
                raise SystemExit(f"error: {command[0]} ended early, with status {process.returncode}")
        finally:
            process.kill()


class Cluster(ABC):
    """Three nodes with default settings, reached over HTTP."""

    def __init__(self, directory: Path, programs: Path) -> None:
        self.directory = directory
        self.programs = programs
        self.pids: dict[int, int] = {}
        self.connections: dict[tuple[int, int], http.client.HTTPConnection] = {}

    @abstractmethod
    def command(self, node: int) -> list[str]: ...

    @abstractmethod
    def put(self, node: int) -> object: ...

    @abstractmethod
    def leader(self) -> int: ...

    @contextmanager
    def started(self) -> Iterator[None]:
        with ExitStack() as stack:
            for node in NODES:
                self.pids[node] = stack.enter_context(running(self.command(node), GROUP_BASE + node)).pid
            for node in NODES:
                self.wait_for(node)
            yield

    def wait_for(self, node: int) -> None:
        deadline = time.monotonic() + 60
        while time.monotonic() < deadline:
            try:
                self.put(node)
                return
            except FAILURES:
                time.sleep(0.2)
        raise SystemExit(f"error: node {node} of {type(self).__name__} took no write within 60 s")

    def call(self, node: int, method: str, path: str, body: bytes | None = None) -> bytes:
        key = (threading.get_ident(), node)
        if key not in self.connections:
            self.connections[key] = http.client.HTTPConnection(host(node), HTTP_PORT, timeout=TIMEOUT_SECONDS)
        connection = self.connections[key]
        try:
            connection.request(method, path, body)
            response = connection.getresponse()
            reply = response.read()
        except FAILURES:
            connection.close()
            raise
        if response.status >= 300:
            raise http.client.HTTPException(reply)
        return reply

    def disconnect(self) -> None:
        for connection in self.connections.values():
            connection.close()


class Kvorum(Cluster):
    def command(self, node: int) -> list[str]:
        key = self.directory / "cluster.key"
        if not key.exists():
            subprocess.run([self.programs / "kvd", "--new-cluster-key", key], check=True)
        lines = ["[node]", f"id = {node}", f"data = {json.dumps(str(self.directory / str(node)))}"]
        for listener, port in [("client", 7000), ("peer", 7100), ("admin", 7200), ("http", HTTP_PORT)]:
            lines.append(f'listen_{listener} = "{host(node)}:{port}"')
        lines += ["[cluster]", f'id = "{"1" * 32}"', f"key_file = {json.dumps(str(key))}"]
        for peer in NODES:
            lines += [
                "[[cluster.nodes]]",
                f"id = {peer}",
                f'client = "{host(peer)}:7000"',
                f'peer = "{host(peer)}:7100"',
            ]
        config = self.directory / f"{node}.toml"
        config.write_text("\n".join(lines))
        return [str(self.programs / "kvd"), "--config", str(config)]

    def kvctl(self, *arguments: str, stdout: int = subprocess.DEVNULL) -> bytes:
        # The client's own CPU time is not what is measured.
        command = ["chrt", "--idle", "0", str(self.programs / "kvctl"), "-q", "--endpoints", f"{host(1)}:7000"]
        return subprocess.run([*command, *arguments], check=True, stdout=stdout).stdout

    def put(self, node: int) -> object:
        return self.call(node, "PUT", "/v1/keyspaces/default/keys/key", b"value")

    def get(self, node: int) -> object:
        return self.call(node, "GET", "/v1/keyspaces/default/keys/key")

    def leader(self) -> int:
        return int(
            json.loads(self.kvctl("-o", "json", "put", "key", "value", stdout=subprocess.PIPE))["receipt"]["node"]
        )


class Etcd(Cluster):
    def command(self, node: int) -> list[str]:
        members = ",".join(f"{peer}=http://{host(peer)}:7100" for peer in NODES)
        command = ["etcd", f"--name={node}", f"--data-dir={self.directory / str(node)}", f"--initial-cluster={members}"]
        command += [f"--{role}-client-urls=http://{host(node)}:{HTTP_PORT}" for role in ("listen", "advertise")]
        return command + [f"--{role}-peer-urls=http://{host(node)}:7100" for role in ("listen", "initial-advertise")]

    def put(self, node: int) -> object:
        return self.call(node, "POST", "/v3/kv/put", b'{"key": "a2V5", "value": "dmFsdWU="}')

    def leader(self) -> int:
        for node in NODES:
            status = json.loads(self.call(node, "POST", "/v3/maintenance/status", b"{}"))
            if status["leader"] == status["header"]["member_id"]:
                return node
        raise SystemExit("error: etcd has no leader")


def measure(cluster: Cluster, request: Callable[[int], object], seconds: int) -> str:
    """Sends requests at a fixed rate, to the nodes in turn. One that fails counts with the whole timeout."""

    def timed(node: int) -> float:
        began = time.monotonic()
        try:
            request(node)
        except FAILURES:
            return TIMEOUT_SECONDS
        return time.monotonic() - began

    calls = []
    start = time.monotonic()
    with ThreadPoolExecutor(REQUESTS_PER_SECOND * TIMEOUT_SECONDS) as pool:
        for number in range(REQUESTS_PER_SECOND * seconds):
            time.sleep(max(0, start + number / REQUESTS_PER_SECOND - time.monotonic()))
            calls.append(pool.submit(timed, NODES[number % len(NODES)]))
    cluster.disconnect()
    times = sorted(call.result() for call in calls)
    failed = sum(took >= TIMEOUT_SECONDS for took in times) / len(times)
    return f"{times[len(times) // 2] * 1000:.1f} / {times[len(times) * 99 // 100] * 1000:.1f} | {failed:.1%}"


def slow_disk(cluster: Cluster) -> AbstractContextManager[object]:
    delay = ["--trace=fsync,fdatasync", "--inject=fsync,fdatasync:delay_enter=1s"]
    return running(["strace", "--follow-forks", *delay, f"--attach={cluster.pids[cluster.leader()]}"])


@contextmanager
def broken_link(cluster: Cluster) -> Iterator[None]:
    leader = cluster.leader()
    follower = leader % len(NODES) + 1
    rules = ["add table ip cut", "add chain ip cut out { type filter hook output priority 0; }"]
    for sender, receiver in [(leader, follower), (follower, leader)]:
        rules.append(f"add rule ip cut out meta skgid {GROUP_BASE + sender} ip daddr {host(receiver)} ct mark set 1")
    # On arrival, so that the sender gets no error, and in both directions of a connection.
    rules += ["add chain ip cut in { type filter hook input priority 0; }", "add rule ip cut in ct mark 1 drop"]
    subprocess.run(["nft", "--file", "-"], input="\n".join(rules), text=True, check=True)
    yield
    subprocess.run(["nft", "delete table ip cut"], check=True)


@contextmanager
def repeated(job: Callable[[], object], clients: int) -> Iterator[None]:
    stop = threading.Event()

    def repeat() -> None:
        while not stop.is_set():
            job()

    with ThreadPoolExecutor(clients) as pool:
        workers = [pool.submit(repeat) for _ in range(clients)]
        try:
            yield
        finally:
            stop.set()
    for worker in workers:
        worker.result()


def measure_fault(cluster: Cluster, name: str, fault: Callable[[Cluster], AbstractContextManager[object]]) -> None:
    with cluster.started():
        healthy = measure(cluster, cluster.put, MEASURE_SECONDS)
        with fault(cluster):
            measure(cluster, cluster.put, RECOVERY_SECONDS)
            disturbed = measure(cluster, cluster.put, MEASURE_SECONDS)
    print(f"| {type(cluster).__name__} | put | {name} | {healthy} | {disturbed} |", flush=True)


def measure_bulk_work(cluster: Kvorum) -> None:
    rows = cluster.directory / "rows.jsonl"
    with rows.open("w") as file:
        for row in range(BULK_ROWS):
            print(
                json.dumps({"key": f"{row:07}", "value_base64": base64.b64encode(os.urandom(100)).decode()}), file=file
            )

    def back_up() -> None:
        with tempfile.TemporaryDirectory(dir=cluster.directory) as target:
            cluster.kvctl("backup", "create", target)

    names = (f"copy{number}" for number in itertools.count())
    modes = itertools.cycle(["ap", "cp"])
    backup = str(cluster.directory / "backup")

    def load_new_keyspace() -> None:
        name = next(names)
        cluster.kvctl("keyspace", "create", name)
        cluster.kvctl("-k", name, "import", str(rows))

    def restore() -> None:
        cluster.kvctl("-k", "bulk", "backup", "restore", backup, "--as", next(names))

    def convert() -> None:
        cluster.kvctl("keyspace", "convert", "bulk", "--mode", next(modes), "--yes")

    scan = partial(cluster.kvctl, "-k", "bulk", "scan")
    load = partial(cluster.kvctl, "-k", "bulk", "import", str(rows))
    # The control shows what the scheduler alone adds when every core is busy.
    spin = partial(subprocess.run, ["timeout", "1", "sha256sum", "/dev/zero"], check=False)
    jobs: list[tuple[str, Callable[[], object], int]] = [
        ("a busy loop for each core", spin, len(os.sched_getaffinity(0))),
        ("8 scans", scan, 8),
        ("backup", back_up, 1),
        ("import", load, 1),
        ("import into an empty keyspace", load_new_keyspace, 1),
        ("restore", restore, 1),
        ("conversion", convert, 1),
    ]
    with cluster.started():
        cluster.kvctl("keyspace", "create", "bulk")
        load()
        cluster.kvctl("-k", "bulk", "backup", "create", backup)
        healthy = measure(cluster, cluster.get, MEASURE_SECONDS)
        for name, job, clients in jobs:
            with repeated(job, clients):
                disturbed = measure(cluster, cluster.get, MEASURE_SECONDS)
            print(f"| Kvorum | get | {name} | {healthy} | {disturbed} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="the directory of kvd and kvctl")
    programs = parser.parse_args().programs.resolve()
    print("| system | request | beside | before: p50 / p99, ms | failed | during: p50 / p99, ms | failed |")
    print("|---|---|---|--:|--:|--:|--:|")
    faults: dict[str, Callable[[Cluster], AbstractContextManager[object]]]
    faults = {"slow disk": slow_disk, "broken link": broken_link}
    for name, fault in faults.items():
        for system in (Kvorum, Etcd):
            with tempfile.TemporaryDirectory() as directory:
                measure_fault(system(Path(directory), programs), name, fault)
    with tempfile.TemporaryDirectory() as directory:
        measure_bulk_work(Kvorum(Path(directory), programs))


if __name__ == "__main__":
    main()
