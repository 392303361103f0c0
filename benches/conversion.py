"""Measures the pause and the memory of conversions on three local nodes, and prints a Markdown table. Linux only.

    ./dev bench build
    python3 benches/conversion.py bin --mib 100 1024

Each size gets a new cluster, whose keyspace of 1 KiB values goes from CP to AP and back. Meanwhile a Redis client on
each node writes and reads. The old shards are kept, so the temporary directory needs ten times the size.
"""

import argparse
import json
import os
import socket
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from queries import Cluster, start_cluster

KEYSPACE = "default"
VALUE_BYTES = 1024
CONVERSIONS = ["--mode ap --shard-by hash:4", "--mode cp --shard-by hash:2"]
REQUEST_INTERVAL_SECONDS = 0.02


@dataclass
class Requests:
    longest_seconds: float = 0
    failed: int = 0


def fill(cluster: Cluster, mib: int) -> None:
    command = [str(cluster.binaries / "kvctl"), "-q", "-e", cluster.endpoints, "import", "-", "--key", "row/{id}"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, text=True) as importer:
        assert importer.stdin is not None
        for number in range((mib << 20) // VALUE_BYTES):
            importer.stdin.write(f'{{"id":"{number:09}","data":"{os.urandom(VALUE_BYTES // 2).hex()}"}}\n')
    if importer.returncode != 0:
        raise RuntimeError("the import failed")


def send_requests(port: int, stop: threading.Event) -> Requests:
    """A read that misses the write before it counts as failed."""
    requests = Requests()
    with socket.create_connection(("127.0.0.1", port), 60) as connection, connection.makefile("rb") as replies:
        while not stop.wait(REQUEST_INTERVAL_SECONDS):
            value = os.urandom(8).hex()
            for command, expected in [(f"SET probe/{port} {value}", "+OK"), (f"GET probe/{port}", value)]:
                started = time.monotonic()
                connection.sendall(f"{command}\r\n".encode())
                reply = replies.readline().decode().strip()
                if reply.startswith("$") and reply != "$-1":
                    reply = replies.readline().decode().strip()
                requests.longest_seconds = max(requests.longest_seconds, time.monotonic() - started)
                if reply != expected:
                    requests.failed += 1
    return requests


def resident_mib(cluster: Cluster) -> int:
    """Of the largest node."""
    pages = max(int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in cluster.pids)
    return pages * os.sysconf("SC_PAGE_SIZE") >> 20


def peak_mib(cluster: Cluster, stop: threading.Event) -> int:
    peak = 0
    while not stop.wait(0.05):
        peak = max(peak, resident_mib(cluster))
    return peak


def measure(cluster: Cluster, mib: int, flags: str) -> None:
    stop = threading.Event()
    before = resident_mib(cluster)
    with ThreadPoolExecutor(len(cluster.redis_ports) + 1) as pool:
        peak = pool.submit(peak_mib, cluster, stop)
        clients = [pool.submit(send_requests, port, stop) for port in cluster.redis_ports]
        try:
            started = time.monotonic()
            cluster.kvctl("keyspace", "convert", KEYSPACE, *flags.split(), "--yes")
            seconds = time.monotonic() - started
            time.sleep(1)  # Includes the first requests to the new shards.
        finally:
            stop.set()
    status = json.loads(cluster.kvctl("-o", "json", "keyspace", "convert", KEYSPACE, "--status"))
    longest_ms = max(client.result().longest_seconds for client in clients) * 1000
    failed = sum(client.result().failed for client in clients)
    times = f"{seconds:.0f} | {status['pause_ms']} | {longest_ms:.0f}"
    print(f"| {mib} | `{flags}` | {times} | {failed} | {before} / {peak.result()} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binaries", type=Path, help="directory with kvd and kvctl")
    parser.add_argument("--mib", type=int, nargs="+", default=[100, 1024], help="sizes of the keyspace")
    arguments = parser.parse_args()
    print("| MiB | conversion | time, s | pause, ms | longest request, ms | failed | node's MiB: before / peak |")
    print("|--:|---|--:|--:|--:|--:|--:|")
    for mib in arguments.mib:
        with start_cluster(arguments.binaries.resolve()) as cluster:
            fill(cluster, mib)
            for flags in CONVERSIONS:
                measure(cluster, mib, flags)


if __name__ == "__main__":
    main()
