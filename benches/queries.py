"""Measures queries over keyspaces on three local nodes and prints a Markdown table. Linux only.

    pip install duckdb
    ./dev bench build
    python3 benches/queries.py bin flights.csv.gz

The query is `count(), avg(dep_delay)` by carrier, linearizable, over 8 shards with 3 replicas. The two sides of each
ratio run in turn, round after round; the table gives the median ratio and its range.
"""

import argparse
import contextlib
import json
import math
import os
import socket
import statistics
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

SQL = "select carrier, count(*), avg(dep_delay) from flights group by carrier"
KEY = "{time_hour}/{carrier}{flight}/{origin}"
SHARDS, NODES = 8, 3
SHARDED_DEFAULT = f'[[keyspaces]]\nname = "default"\nshard_by = "hash:{SHARDS}"\n'


@dataclass
class Cluster:
    """Running nodes, and the programs that talk to them."""

    binaries: Path
    endpoints: str
    admin_ports: list[int]
    redis_ports: list[int]
    http_ports: list[int]
    pids: list[int]

    def kvctl(self, *arguments: str) -> str:
        command = [str(self.binaries / "kvctl"), "-q", "-e", self.endpoints, *arguments]
        return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout

    def measure(self, keyspace: str, *arguments: object) -> Any:
        command = [str(self.binaries / "kvquery"), "--endpoints", self.endpoints, "--keyspace", keyspace]
        return json.loads(subprocess.run([*command, *map(str, arguments)], check=True, stdout=subprocess.PIPE).stdout)

    def create(self, keyspace: str, *flags: str) -> None:
        self.kvctl("keyspace", "create", keyspace, "--shard-by", f"hash:{SHARDS}", *flags)

    def load(self, keyspace: str, file: Path, copies: int) -> None:
        self.create(keyspace)
        for copy in range(copies):
            key = KEY + (f"/{copy}" if copies > 1 else "")
            self.kvctl("-k", keyspace, "import", str(file), "--key", key, "--null", "NA")

    def mirror(self, keyspace: str) -> tuple[int, int]:
        """Switches the mirror on, waits until it is built and compacted, and returns its bytes and rows."""
        self.kvctl("keyspace", "alter", keyspace, "--columnar")

        def mirrors() -> Any:
            return json.loads(self.kvctl("keyspace", "describe", keyspace, "-o", "json"))["mirrors"]

        wait_until(lambda: sum(mirror["state"] == "ready" for mirror in mirrors()) == SHARDS * NODES)
        time.sleep(3)
        self.measure(keyspace, "aggregate", 1)
        return sum(mirror["bytes"] for mirror in mirrors()), sum(mirror["rows"] for mirror in mirrors())

    def cpu_seconds(self) -> float:
        stats = [Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split() for pid in self.pids]
        return sum(int(stat[11]) + int(stat[12]) for stat in stats) / os.sysconf("SC_CLK_TCK")

    def lag_buckets(self) -> dict[float, float]:
        buckets: dict[float, float] = {}
        for port in self.admin_ports:
            for line in page(port, "/metrics").splitlines():
                if line.startswith("kv_query_mirror_lag_seconds_bucket"):
                    bound = float(line.split('"')[1])
                    buckets[bound] = buckets.get(bound, 0) + float(line.split()[-1])
        return buckets


def page(port: int, path: str) -> str:
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
            f"http://127.0.0.1:{port}{path}"
        ) as reply:
            return str(reply.read().decode())
    except OSError:
        return ""


def wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 600
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError("the cluster did not get ready")
        time.sleep(0.2)


def free_ports(count: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [listener.getsockname()[1] for listener in sockets]


@contextlib.contextmanager
def running(command: Sequence[str | Path], **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(command, **options) as process:
        try:
            yield process
        finally:
            process.kill()


@contextlib.contextmanager
def start_cluster(
    binaries: Path, relay: Callable[[int], int] = lambda port: port, keyspaces: str = "", logs: Path | None = None
) -> Iterator[Cluster]:
    """`relay` gives the port at which the other nodes reach a port, and `keyspaces` is TOML.

    The nodes write their logs into the directory `logs`. Without one, they print only errors.
    """
    ports = free_ports(5 * NODES)
    clients, peers, admins, redis, http = (ports[kind::5] for kind in range(5))
    # A node forwards a request to the client port of another.
    addresses = [
        f'client = "127.0.0.1:{relay(client)}"\npeer = "127.0.0.1:{relay(peer)}"\n'
        for client, peer in zip(clients, peers, strict=True)
    ]
    with tempfile.TemporaryDirectory(prefix="kvquery-") as root, contextlib.ExitStack() as stack:
        subprocess.run([binaries / "kvd", "--new-cluster-key", f"{root}/key"], check=True)
        shared = f'{keyspaces}[cluster]\nid = "{"ab" * 16}"\nkey_file = "{root}/key"\n' + "".join(
            f"[[cluster.nodes]]\nid = {n + 1}\n{addresses[n]}" for n in range(NODES)
        )
        if logs is None:
            shared += '[log]\nfilter = "error"\n'
        pids = []
        for n in range(NODES):
            config = Path(root, f"{n}.toml")
            config.write_text(
                f'[node]\nid = {n + 1}\ndata = "{root}/{n}"\nlisten_client = "127.0.0.1:{clients[n]}"\n'
                f'listen_redis = "127.0.0.1:{redis[n]}"\nlisten_http = "127.0.0.1:{http[n]}"\n'
                f'listen_peer = "127.0.0.1:{peers[n]}"\nlisten_admin = "127.0.0.1:{admins[n]}"\n{shared}'
            )
            log = stack.enter_context((logs / f"node{n + 1}.log").open("w")) if logs else None
            pids.append(stack.enter_context(running([binaries / "kvd", "--config", config], stderr=log)).pid)
        wait_until(lambda: all(page(port, "/readyz") for port in admins))
        yield Cluster(binaries, ",".join(f"127.0.0.1:{port}" for port in clients), admins, redis, http, pids)


def row(what: str, target: str, result: str) -> None:
    print(f"| {what} | {target} | {result} |", flush=True)


def ratio(tops: list[float], bottoms: list[float], unit: str = "ms", scale: float = 1e3) -> str:
    ratios = [top / bottom for top, bottom in zip(tops, bottoms, strict=True)]
    sides = f"{statistics.median(tops) * scale:.2f} / {statistics.median(bottoms) * scale:.2f} {unit}"
    return f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f}): {sides}"


def in_turn(rounds: int, *sides: Callable[[], float]) -> list[list[float]]:
    return [list(side) for side in zip(*([side() for side in sides] for _ in range(rounds)), strict=True)]


def measure_queries(cluster: Cluster, file: Path, copies: int, rounds: int) -> None:
    import duckdb  # Here, so that the scripts that share the cluster do not need it.

    database = duckdb.connect()
    database.execute("create table flights as select * from read_csv(?, nullstr='NA', sample_size=-1)", [str(file)])
    expected = {carrier: (count, mean) for carrier, count, mean in database.execute(SQL).fetchall()}

    def duck() -> float:
        seconds = []
        for _ in range(50):
            started = time.perf_counter()
            database.execute(SQL).fetchall()
            seconds.append(time.perf_counter() - started)
        return statistics.median(seconds)

    def ours(keyspace: str, source: str, repeats: int, times: int = 1) -> Callable[[], float]:
        def run() -> float:
            result = cluster.measure(keyspace, "client-sum" if source == "client" else "aggregate", repeats)
            assert result["source"] == source and result["groups"].keys() == expected.keys(), result
            for carrier, (count, mean) in result["groups"].items():
                assert count == expected[carrier][0] * times and math.isclose(mean or 0, expected[carrier][1] or 0)
            return float(statistics.median(result["seconds"]))

        return run

    cluster.load("plain", file, 1)
    cluster.load("mirrored", file, 1)
    small_bytes, _ = cluster.mirror("mirrored")
    sides = ours("mirrored", "mirror", 50), duck, ours("plain", "scan", 3), ours("plain", "client", 1)
    mirror, duck_db, scan, client = in_turn(rounds, *sides)
    row("mirror / DuckDB, time", "at most 1", ratio(mirror, duck_db))
    row("client-side sum / mirror, time", "at least 100", ratio(client, mirror))
    row("client-side sum / no mirror, time", "at least 5", ratio(client, scan))

    cluster.load("large", file, copies)
    large_scan, scan = in_turn(rounds, ours("large", "scan", 1, copies), ours("plain", "scan", 3))
    large_bytes, large_rows = cluster.mirror("large")
    large, mirror = in_turn(rounds, ours("large", "mirror", 20, copies), ours("mirrored", "mirror", 50))
    bound = f"at most {1.2 * copies:g}"
    row(f"{copies} times the rows, time with the mirror", bound, ratio(large, mirror))
    row(f"{copies} times the rows, time without", bound, ratio(large_scan, scan))
    row(f"{copies} times the rows, mirror memory", bound, f"{large_bytes / small_bytes:.2f}")
    row("mirror bytes a row, with keys and index", "at most 80", f"{large_bytes / large_rows:.1f}")
    cluster.kvctl("keyspace", "alter", "large", "--columnar=false")


def measure_puts(cluster: Cluster, rate: int, seconds: int, rounds: int) -> None:
    cluster.create("puts-plain")
    cluster.create("puts-mirrored", "--columnar")
    rates = []

    def cpu_per_put(keyspace: str) -> float:
        before = cluster.cpu_seconds()
        result = cluster.measure(keyspace, "put", rate, seconds)
        rates.append(result["rate"])
        time.sleep(2)  # Includes the compaction that follows.
        return float((cluster.cpu_seconds() - before) / result["puts"])

    before = cluster.lag_buckets()
    mirrored, plain = in_turn(rounds, lambda: cpu_per_put("puts-mirrored"), lambda: cpu_per_put("puts-plain"))
    batches = {bound: count - before.get(bound, 0) for bound, count in cluster.lag_buckets().items()}
    p50, p99 = (min(b for b, count in batches.items() if count >= q * batches[math.inf]) for q in (0.5, 0.99))
    load = f"{statistics.median(rates):,.0f} puts/s"
    row(f"mirror lag at {load}", "50 ms", f"median under {p50 * 1e3:g} ms, p99 under {p99 * 1e3:g} ms")
    row(f"CPU a put on all nodes at {load}, mirror / none", "at most 1.15", ratio(mirrored, plain, "µs", 1e6))

    def p99_of_puts(keyspace: str, *query: str) -> Callable[[], float]:
        return lambda: float(cluster.measure(keyspace, "put", rate // 5, seconds, *query)["p99"])

    for keyspace, source in ("mirrored", "mirror"), ("plain", "no mirror"):
        busy, quiet = in_turn(rounds, p99_of_puts(keyspace, "--query", keyspace), p99_of_puts(keyspace))
        row(f"put p99 at {rate // 5:,} puts/s, during queries / without ({source})", "at most 3", ratio(busy, quiet))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binaries", type=Path, help="directory with kvd, kvctl and kvquery")
    parser.add_argument("flights", type=Path, help="the nycflights13 flights as CSV")
    parser.add_argument("--copies", type=int, default=10, help="size of the large keyspace, in copies of the file")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--rate", type=int, default=10_000, help="puts a second")
    parser.add_argument("--seconds", type=int, default=10, help="length of each run of puts")
    arguments = parser.parse_args()
    with start_cluster(arguments.binaries.resolve()) as cluster:
        print("| | target | median (range): both sides |\n|---|---|---|")
        measure_queries(cluster, arguments.flights, arguments.copies, arguments.rounds)
        measure_puts(cluster, arguments.rate, arguments.seconds, arguments.rounds)


if __name__ == "__main__":
    main()
