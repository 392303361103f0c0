"""Measures what Redis writes cost between three nodes, and prints a Markdown table. Linux only.

    ./dev bench build
    python3 benches/queues.py bin --benchmark PATH/valkey-benchmark

Round trips are a command's median latency, divided by the round trip that a relay adds to the links between the nodes.
"""

import argparse
import json
import os
import socket
import statistics
import subprocess
import time
from pathlib import Path

from queries import NODES, Cluster, in_turn, page, ratio, row, start_cluster
from relay import Relay

ROUND_TRIP_SECONDS = 0.06
HOT_CLIENTS = 12


class Client:
    """A connection for inline commands whose replies are integers or lines of text."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), 60)
        self.replies = self.socket.makefile("rb")

    def call(self, command: str) -> float:
        """Returns the latency in seconds."""
        started = time.monotonic()
        self.socket.sendall(f"{command}\r\n".encode())
        reply = self.replies.readline()
        if reply.startswith(b"$"):
            self.replies.readline()
        elif not reply.startswith(b":"):
            raise RuntimeError(f"{command[:20]} failed: {reply!r}")
        return time.monotonic() - started


def leader(cluster: Cluster) -> int:
    """The leader's index among the nodes."""
    return int(json.loads(cluster.kvctl("-o", "json", "put", "leader", "x"))["receipt"]["node"]) - 1


def measure_round_trips(cluster: Cluster) -> None:
    for command in ["LPUSH list x", "HSET hash field {}", "EVAL \"return redis.call('INCR', KEYS[1])\" 1 counter"]:
        trips = []
        for offset in (0, 1):
            client = Client(cluster.redis_ports[(leader(cluster) + offset) % NODES])
            seconds = statistics.median(client.call(command.format(number)) for number in range(15))
            trips.append(f"{seconds / ROUND_TRIP_SECONDS:.1f}")
        row(f"round trips of `{command.split()[0]}`: through the leader; another node", "1; 2", "; ".join(trips))


def measure_bytes(cluster: Cluster, length: int, pushes: int = 20) -> None:
    node = leader(cluster)
    client = Client(cluster.redis_ports[node])

    def push(count: int) -> None:
        client.call(f"LPUSH list-{length} " + " ".join(os.urandom(50).hex() for _ in range(count)))

    def sent() -> float:
        metrics = page(cluster.admin_ports[node], "/metrics")
        return float(metrics.split('kv_server_peer_bytes_total{direction="out"}')[1].split()[0])

    for start in range(0, length, 500):
        push(min(500, length - start))
    time.sleep(1)  # The slower follower may not have the list yet.
    before = sent()
    for _ in range(pushes):
        push(1)
    each = (sent() - before) / pushes / (NODES - 1)
    row(f"bytes sent to each follower for a push of 100, on a list of {length:,}", "1,000", f"{each:,.0f}")


def measure_hot_key(cluster: Cluster, benchmark: str, requests: int, rounds: int) -> None:
    def cpu_per_push(ports: list[int]) -> float:
        load = f"-c {HOT_CLIENTS // len(ports)} -n {requests // len(ports)} LPUSH {time.time()} {'x' * 100}".split()
        before = cluster.cpu_seconds()
        commands = [[benchmark, "-h", "127.0.0.1", "-p", str(port), *load] for port in ports]
        for process in [subprocess.Popen(command, stdout=subprocess.DEVNULL) for command in commands]:
            if process.wait() != 0:
                raise RuntimeError(f"{benchmark} failed")
        return (cluster.cpu_seconds() - before) / requests

    ports = cluster.redis_ports
    three, one = in_turn(rounds, lambda: cpu_per_push(ports), lambda: cpu_per_push([ports[leader(cluster)]]))
    row("CPU for one hot key, through three nodes / the leader", "1.5", ratio(three, one, "µs", 1e6))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binaries", type=Path, help="directory with kvd and kvctl")
    parser.add_argument("--benchmark", default="valkey-benchmark", help="the path of that program, or of Redis's")
    parser.add_argument("--requests", type=int, default=12_000, help="pushes to the hot key in each run")
    parser.add_argument("--rounds", type=int, default=3)
    arguments = parser.parse_args()
    print("| | target | result |\n|---|---|---|")
    with start_cluster(arguments.binaries.resolve()) as cluster:
        for length in (130, 20_000):
            measure_bytes(cluster, length)
        measure_hot_key(cluster, arguments.benchmark, arguments.requests, arguments.rounds)
    with start_cluster(arguments.binaries.resolve(), Relay(ROUND_TRIP_SECONDS).open) as cluster:
        measure_round_trips(cluster)


if __name__ == "__main__":
    main()
