"""Measures lookups, the cost of an index and a group-by without the mirror, and prints a Markdown table. Linux only.

    ./dev bench build
    python3 benches/lookups.py bin --rows 10000000

It starts three local nodes and generates its rows. All reads are linearizable. The two sides of each ratio run in
turn, round after round; the table gives the median ratio and its range.
"""

import argparse
import statistics
import subprocess
import time
from pathlib import Path

from queries import SHARDS, Cluster, in_turn, ratio, row, start_cluster

CARRIERS = ["UA", "B6", "EV", "DL", "AA", "MQ", "US"]


def load_users(cluster: Cluster, keyspace: str, rows: int, shards: int) -> None:
    """The fields `carrier` and `dep_delay` are those that the group-by of `kvquery` reads."""
    cluster.kvctl("keyspace", "create", keyspace, "--shard-by", f"hash:{shards}")
    kvctl = [str(cluster.binaries / "kvctl"), "-q", "-e", cluster.endpoints, "-k", keyspace]
    command = [*kvctl, "import", "-", "--key", "user/{id}"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, text=True) as importer:
        assert importer.stdin is not None
        importer.stdin.writelines(
            f'{{"id":{user},"email":"user{user}@example.com","name":"User {user}",'
            f'"joined":"2024-01-{1 + user % 28:02}",'
            f'"carrier":"{CARRIERS[user % len(CARRIERS)]}","dep_delay":{user % 200}}}\n'
            for user in range(rows)
        )
    if importer.returncode != 0:
        raise RuntimeError("the import failed")


def measure_lookups(cluster: Cluster, rows: int, repeats: int, rounds: int) -> None:
    started = time.monotonic()
    cluster.kvctl("index", "create", "users", "email:text")
    row(f"building an index of {rows:,} rows", "", f"{time.monotonic() - started:.1f} s")
    # Later rounds would find the rows of the first in the caches, so one long run is cut into rounds.
    seconds = cluster.measure("users", "lookup", rows, repeats * rounds)

    def medians(call: str) -> list[float]:
        return [
            statistics.median(seconds[call][start : start + repeats]) for start in range(0, repeats * rounds, repeats)
        ]

    row("query by key / get, time", "at most 5", ratio(medians("key"), medians("get")))
    row("query by index / get, time", "at most 5", ratio(medians("index"), medians("get")))


def measure_group_by(cluster: Cluster, rows: int, rounds: int) -> None:
    def seconds(command: str, source: str) -> float:
        result = cluster.measure("users", command, 1)
        assert result["source"] == source and sum(count for count, _ in result["groups"].values()) == rows, result
        return float(result["seconds"][0])

    client, scan = in_turn(rounds, lambda: seconds("client-sum", "client"), lambda: seconds("aggregate", "scan"))
    row("client-side sum / group-by without the mirror, time", "at least 5", ratio(client, scan))


def measure_puts(cluster: Cluster, rate: int, seconds: int, rounds: int) -> None:
    """Each round fills two new keyspaces, then writes the same rows again, which leaves the index as it is."""

    def cpu_per_put(keyspace: str) -> float:
        before = cluster.cpu_seconds()
        result = cluster.measure(keyspace, "put", rate, seconds)
        time.sleep(2)  # Includes the compaction that follows.
        return float((cluster.cpu_seconds() - before) / result["puts"])

    costs: dict[str, tuple[list[float], list[float]]] = {"new keys": ([], []), "unchanged field": ([], [])}
    for number in range(rounds):
        cluster.create(f"plain-{number}")
        cluster.create(f"indexed-{number}")
        cluster.kvctl("index", "create", f"indexed-{number}", "tailnum:text")
        for indexed, plain in costs.values():
            indexed.append(cpu_per_put(f"indexed-{number}"))
            plain.append(cpu_per_put(f"plain-{number}"))
    for load, (indexed, plain) in costs.items():
        row(f"CPU a put on all nodes, one index / none ({load})", "at most 1.25", ratio(indexed, plain, "µs", 1e6))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binaries", type=Path, help="directory with kvd, kvctl and kvquery")
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--shards", type=int, default=SHARDS, help="of the users; a lookup by index asks each")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--repeats", type=int, default=500, help="lookups of each kind in a round")
    parser.add_argument("--rate", type=int, default=5_000, help="puts a second")
    parser.add_argument("--seconds", type=int, default=5, help="length of each run of puts")
    parser.add_argument("--skip", action="append", default=[], choices=["puts", "lookups", "group-by"])
    arguments = parser.parse_args()
    with start_cluster(arguments.binaries.resolve()) as cluster:
        print("| | target | median (range): both sides |\n|---|---|---|")
        # First, so that no compaction of the users counts as the cost of puts.
        if "puts" not in arguments.skip:
            measure_puts(cluster, arguments.rate, arguments.seconds, arguments.rounds)
        if {"lookups", "group-by"} <= set(arguments.skip):
            return
        load_users(cluster, "users", arguments.rows, arguments.shards)
        if "lookups" not in arguments.skip:
            measure_lookups(cluster, arguments.rows, arguments.repeats, arguments.rounds)
        if "group-by" not in arguments.skip:
            measure_group_by(cluster, arguments.rows, arguments.rounds)


if __name__ == "__main__":
    main()
