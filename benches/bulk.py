"""Times export, import, backup, restore and conversion on three local nodes, and prints a Markdown table. Linux only.

    ./dev bench build
    python3 benches/bulk.py bin --mib 1024

The keyspace has eight shards, and values of 1 KiB. Every import and restore gets a new cluster. The temporary directory
needs 15 times the size. A command that fails, or reports another number of rows, ends the run.
"""

import argparse
import json
import os
import shutil
import statistics
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from conversion import KEYSPACE, VALUE_BYTES, fill, peak_mib
from queries import SHARDED_DEFAULT, Cluster, ratio, start_cluster, wait_until

IDLE_CORES_MAX = 0.3


@dataclass
class Cost:
    seconds: float
    nodes_cpu_seconds: float
    kvctl_cpu_seconds: float
    peak_mib: int


def is_idle(cluster: Cluster) -> bool:
    before = cluster.cpu_seconds()
    time.sleep(1)
    return cluster.cpu_seconds() - before < IDLE_CORES_MAX


def children_cpu_seconds() -> float:
    """Of those that have ended."""
    times = os.times()
    return times.children_user + times.children_system


def measure(cluster: Cluster, command: list[str], **expected: int) -> Cost:
    """Runs kvctl once earlier compactions are over. `expected` has fields of its JSON output."""
    wait_until(lambda: is_idle(cluster))
    nodes_before = cluster.cpu_seconds()
    kvctl_before = children_cpu_seconds()
    stop = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        peak = pool.submit(peak_mib, cluster, stop)
        try:
            started = time.monotonic()
            output = cluster.kvctl("-o", "json", *command)
            seconds = time.monotonic() - started
        finally:
            stop.set()
    if any(json.loads(output)[field] != count for field, count in expected.items()):
        raise SystemExit(f"error: `{' '.join(command)}` should report {expected}, but printed {output}")
    print(f"{' '.join(command)}: {seconds:.1f} s", file=sys.stderr)
    return Cost(seconds, cluster.cpu_seconds() - nodes_before, children_cpu_seconds() - kvctl_before, peak.result())


def measure_round(binaries: Path, export: str, backup: str, rows: int) -> dict[str, Cost]:
    costs = {}
    with start_cluster(binaries, keyspaces=SHARDED_DEFAULT) as cluster:
        costs["`import`"] = measure(cluster, ["import", export], imported=rows)
        os.remove(export)
        costs["`export`"] = measure(cluster, ["export", export], rows=rows)
        costs["`backup create`"] = measure(cluster, ["-k", KEYSPACE, "backup", "create", backup])
        for mode in ["cp", "ap"]:
            flags = ["--mode", mode, "--shard-by", "hash:4", "--yes"]
            costs[f"`keyspace convert` to {mode.upper()}"] = measure(cluster, ["keyspace", "convert", KEYSPACE, *flags])
    for place, flags in [("into a new cluster", []), ("beside other keyspaces", ["--as", "copy"])]:
        with start_cluster(binaries) as cluster:
            restore = ["-k", KEYSPACE, "backup", "restore", backup, *flags]
            costs[f"`backup restore` {place}"] = measure(cluster, restore, rows=rows)
    shutil.rmtree(backup)
    return costs


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binaries", type=Path, help="directory with kvd and kvctl")
    parser.add_argument("--mib", type=int, default=1024, help="size of the keyspace")
    parser.add_argument("--rounds", type=int, default=3)
    arguments = parser.parse_args()
    if min(arguments.mib, arguments.rounds) < 1:
        parser.error("--mib and --rounds must be at least 1")
    binaries = arguments.binaries.resolve()
    rows = (arguments.mib << 20) // VALUE_BYTES
    with tempfile.TemporaryDirectory(prefix="kvbulk-") as root:
        export = f"{root}/rows.jsonl"
        with start_cluster(binaries, keyspaces=SHARDED_DEFAULT) as cluster:
            fill(cluster, arguments.mib)
            cluster.kvctl("export", export)
        rounds = [measure_round(binaries, export, f"{root}/backup", rows) for _ in range(arguments.rounds)]
    print("| | times the export (range): both times | CPU s: nodes | kvctl | most resident MiB of a node |")
    print("|---|---|--:|--:|--:|")
    exports = [costs["`export`"].seconds for costs in rounds]
    for name in rounds[0]:
        runs = [costs[name] for costs in rounds]
        times = ratio([run.seconds for run in runs], exports, "s", 1)
        nodes = statistics.median(run.nodes_cpu_seconds for run in runs)
        kvctl = statistics.median(run.kvctl_cpu_seconds for run in runs)
        print(f"| {name} | {times} | {nodes:.1f} | {kvctl:.1f} | {max(run.peak_mib for run in runs)} |")


if __name__ == "__main__":
    main()
