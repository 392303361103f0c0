"""Counts the round trips between nodes that requests take in Kvorum and in etcd, and prints a Markdown table.

    ./dev bench round-trips

A count is the latency that a delay between the nodes adds, divided by that delay. A failed request ends the run.
"""

import argparse
import base64
import json
import os
import shutil
import statistics
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path

from queries import NODES, Cluster, free_ports, page, running, start_cluster, wait_until
from relay import Relay

DELAYS_MS = (1, 60)
WARM_UP_REQUESTS = 2
# A transaction is resolved after its reply, and the next would wait for that.
PAUSE_SECONDS = {"get": 0.01, "put": 0.01, "transaction": 0.2}
# Prefixes of the keys of two shards. The last shard decides a transaction.
FIRST, LAST = "a", "z"


def call(connection: HTTPConnection, method: str, path: str, body: object = None) -> bytes:
    connection.request(method, path, None if body is None else json.dumps(body), {"Content-Type": "application/json"})
    response = connection.getresponse()
    reply = response.read()
    if response.status >= 300:
        raise SystemExit(f"error: {method} {path} failed with {response.status}: {reply!r}")
    return reply


def connect(port: int) -> closing[HTTPConnection]:
    return closing(HTTPConnection("127.0.0.1", port, timeout=30))


class Kvorum:
    """A new keyspace of two shards."""

    def __init__(self, cluster: Cluster, keyspace: str, *flags: str) -> None:
        self.cluster = cluster
        self.keyspace = keyspace
        self.ports = cluster.http_ports
        cluster.kvctl("keyspace", "create", keyspace, "--split-at", "m", *flags)

    def leader(self, key: str = LAST) -> int:
        reply = json.loads(self.cluster.kvctl("-k", self.keyspace, "-o", "json", "put", key, "x"))
        return int(reply["receipt"]["node"]) - 1

    def send(self, connection: HTTPConnection, request: str, keys: list[str]) -> None:
        path = f"/v1/keyspaces/{self.keyspace}/keys/{LAST}"
        if request == "get":
            call(connection, "GET", path)
        elif request == "put":
            call(connection, "PUT", path, "x")
        else:
            operations = [{"op": "put", "key": key, "value": "x"} for key in keys]
            call(connection, "POST", "/v1/transactions", {"keyspace": self.keyspace, "operations": operations})


class Etcd:
    def __init__(self, ports: list[int]) -> None:
        self.ports = ports

    def leader(self) -> int:
        for node, port in enumerate(self.ports):
            with connect(port) as connection:
                status = json.loads(call(connection, "POST", "/v3/maintenance/status", {}))
            if status.get("leader") == status["header"]["member_id"]:
                return node
        raise SystemExit("error: etcd has no leader")

    def send(self, connection: HTTPConnection, request: str, keys: list[str]) -> None:
        def encode(text: str) -> str:
            return base64.b64encode(text.encode()).decode()

        if request == "get":
            call(connection, "POST", "/v3/kv/range", {"key": encode(LAST)})
        elif request == "put":
            call(connection, "POST", "/v3/kv/put", {"key": encode(LAST), "value": encode("x")})
        else:
            puts = [{"request_put": {"key": encode(key), "value": encode("x")}} for key in keys]
            call(connection, "POST", "/v3/kv/txn", {"success": puts})


@contextmanager
def start_etcd(relay: Relay) -> Iterator[Etcd]:
    ports = free_ports(2 * NODES)
    clients = ports[:NODES]
    peers = ports[NODES:]
    urls = [f"http://127.0.0.1:{relay.open(port)}" for port in peers]
    members = ",".join(f"{node}={url}" for node, url in enumerate(urls))
    with tempfile.TemporaryDirectory(prefix="etcd-") as root, ExitStack() as stack:
        for node, url in enumerate(urls):
            command = ["etcd", f"--name={node}", f"--data-dir={root}/{node}", f"--initial-cluster={members}"]
            command += [f"--{role}-client-urls=http://127.0.0.1:{clients[node]}" for role in ("listen", "advertise")]
            command += [f"--listen-peer-urls=http://127.0.0.1:{peers[node]}", f"--initial-advertise-peer-urls={url}"]
            stack.enter_context(running([*command, "--log-level=error"]))
        wait_until(lambda: all(page(port, "/health") for port in clients))
        yield Etcd(clients)


@dataclass(frozen=True)
class Case:
    request: str
    node: str
    name: str
    system: Kvorum | Etcd

    def median_seconds(self, requests: int) -> float:
        leader = self.system.leader()
        node = leader if self.node == "leader" else (leader + 1) % NODES
        seconds = []
        with connect(self.system.ports[node]) as connection:
            for _ in range(WARM_UP_REQUESTS + requests):
                keys = [prefix + os.urandom(8).hex() for prefix in (FIRST, LAST)]
                started = time.monotonic()
                self.system.send(connection, self.request, keys)
                seconds.append(time.monotonic() - started)
                time.sleep(PAUSE_SECONDS[self.request])
        if self.system.leader() != leader:
            raise SystemExit(f"error: the leader of {self.name} changed: run this again on an idle machine")
        return statistics.median(seconds[WARM_UP_REQUESTS:])


def measure(relay: Relay, cases: list[Case], rounds: int, requests: int) -> None:
    echo_seconds: dict[int, list[float]] = defaultdict(list)
    seconds: dict[tuple[Case, int], list[float]] = defaultdict(list)
    for _ in range(rounds):
        for delay in (0, *DELAYS_MS):
            relay.round_trip_seconds = delay / 1e3
            echo_seconds[delay].append(relay.measure())
            for case in cases:
                seconds[case, delay].append(case.median_seconds(requests))
    echoes = {delay: statistics.median(times) for delay, times in echo_seconds.items()}
    for delay, echo in echoes.items():
        print(f"An echo through the relay at {delay} ms takes {echo * 1e3:.2f} ms.")
    print("\n| request | sent to | system |" + "".join(f" at {delay} ms: round trips | ms |" for delay in DELAYS_MS))
    print("|---|---|---|" + "--:|--:|" * len(DELAYS_MS))
    for case in cases:
        line = f"| {case.request} | {case.node} | {case.name} |"
        for delay in DELAYS_MS:
            pairs = zip(seconds[case, delay], seconds[case, 0], strict=True)
            trips = [(delayed - direct) / (echoes[delay] - echoes[0]) for delayed, direct in pairs]
            line += f" {statistics.median(trips):.1f} ({min(trips):.1f} to {max(trips):.1f}) |"
            line += f" {statistics.median(seconds[case, delay]) * 1e3:.1f} |"
        print(line)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binaries", type=Path, help="directory with kvd and kvctl")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--requests", type=int, default=15, help="of each case, at each delay, in each round")
    arguments = parser.parse_args()
    if min(arguments.rounds, arguments.requests) < 1:
        parser.error("--rounds and --requests must be at least 1")
    relay = Relay(0)
    with ExitStack() as stack:
        cluster = stack.enter_context(start_cluster(arguments.binaries.resolve(), relay.open))
        systems: dict[str, Kvorum | Etcd] = {"Kvorum": Kvorum(cluster, "plain")}
        apart = Kvorum(cluster, "apart", "--leaders", "spread")
        wait_until(lambda: apart.leader(FIRST) != apart.leader(LAST))
        if shutil.which("etcd"):
            version = subprocess.check_output(["etcd", "--version"], text=True).split()[2]
            systems[f"etcd {version}"] = stack.enter_context(start_etcd(relay))
        else:
            print("Skipping etcd: it is not on PATH. `./dev bench round-trips` installs it.")
        cases = [
            Case(request, node, name, system)
            for request in ("put", "get", "transaction")
            for node in ("leader", "follower")
            for name, system in systems.items()
        ]
        cases.append(Case("transaction", "leader", "Kvorum, leaders on two nodes", apart))
        measure(relay, cases, arguments.rounds, arguments.requests)


if __name__ == "__main__":
    main()
