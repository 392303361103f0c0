"""Starts a cluster, and measures the selected cases on it."""

import argparse
import json
import re
import resource
import statistics
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import asdict
from pathlib import Path

import kvorum
from queries import NODES, start_cluster

import features

from . import arrow_flight, catalog, http_api, kvctl, plain_grpc, python_package, report, resp, rust_client
from .catalog import GROWTH, Feature
from .fixtures import TIMEOUT_SECONDS, Fixtures, Job, Operation
from .report import Case, Cost

INTERFACES = {
    "rust": rust_client.connect,
    "python": python_package.connect,
    "grpc": plain_grpc.connect,
    "http": http_api.connect,
    "redis": resp.connect,
    "flight": arrow_flight.connect,
    "kvctl": kvctl.connect,
}
MEASURED_SECONDS = 0.08
"""A measurement has as many calls as fit into this time."""
SETTLE_SECONDS = 0.045
"""Longer than `raft.lazy_follower_delay_max`, so that the work of every replica counts."""
BUSY_CORES = 0.25
BUSY_SAMPLES_MAX = 100
BUSY_SAMPLES_USUAL = 2


def cpu_seconds(pids: list[int]) -> float:
    """Reads the clocks that clock_getcpuclockid(3) names. They count nanoseconds, and include threads that ended."""
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


class Meter:
    """Measures calls. It subtracts the CPU time that the nodes use while they are idle."""

    def __init__(self, fixtures: Fixtures) -> None:
        self.fixtures = fixtures
        self.pool = ThreadPoolExecutor(1)
        self.idle_samples = [self.sample_cores(0.3)]
        self.busy_samples = 0

    def sample_cores(self, seconds: float) -> float:
        before = cpu_seconds(self.fixtures.cluster.pids)
        started = time.perf_counter()
        time.sleep(seconds)
        return (cpu_seconds(self.fixtures.cluster.pids) - before) / (time.perf_counter() - started)

    def idle_cores(self) -> float:
        """Only recent samples count, because the rate changes as shards are created and hibernate."""
        return statistics.median(self.idle_samples[-5:])

    def settle(self) -> None:
        """Waits until the nodes are idle."""
        self.busy_samples = 0
        while self.sample_cores(SETTLE_SECONDS) > self.idle_cores() + BUSY_CORES:
            self.busy_samples += 1
            if self.busy_samples == BUSY_SAMPLES_MAX:
                return

    def client_seconds(self) -> float:
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        return time.process_time() + children.ru_utime + children.ru_stime + cpu_seconds(self.fixtures.client_pids)

    def call(self, operation: Operation, job: Job) -> None:
        beside = job.beside and self.pool.submit(job.beside)
        result = operation(job)
        if beside:
            beside.result()
        expected = job.count if job.expected is None else job.expected
        if result != expected:
            raise RuntimeError(f"the result is {result} instead of {expected}")

    def measure(self, operation: Operation, jobs: list[Job], settles: bool = True) -> Cost:
        try:
            if settles:
                self.settle()
            nodes_before = cpu_seconds(self.fixtures.cluster.pids)
            client_before = self.client_seconds()
            self.fixtures.pipe_seconds = 0
            started = time.perf_counter()
            for job in jobs:
                self.call(operation, job)
            wall = time.perf_counter() - started - self.fixtures.pipe_seconds
            client = self.client_seconds() - client_before
            if settles:
                self.settle()
            idle = self.idle_cores() * (time.perf_counter() - started)
            nodes = max(cpu_seconds(self.fixtures.cluster.pids) - nodes_before - idle, 0)
        except Exception:
            # Only a single job leaves something behind that later cases would meet.
            with suppress(Exception):
                jobs[0].finish()
            raise
        if not all(job.finish() for job in jobs):
            raise RuntimeError("the call has returned, but the data is not as expected")
        items = sum(job.count for job in jobs)
        return Cost(items, wall / items * 1e6, nodes / items * 1e6, client / items * 1e6)

    def prepare(self, feature: Feature, size: int, calls_max: int) -> list[Job]:
        deadline = time.perf_counter() + 2 * MEASURED_SECONDS
        jobs = [feature.prepare(self.fixtures, size)]
        while len(jobs) < calls_max and time.perf_counter() < deadline:
            jobs.append(feature.prepare(self.fixtures, size))
        return jobs

    def cost(self, feature: Feature, operation: Operation, size: int, rounds: int) -> Cost:
        calls = 1
        if not feature.is_single:
            warm_up = self.measure(operation, [feature.prepare(self.fixtures, size)], settles=False)
            calls = int(MEASURED_SECONDS * 1e6 / (warm_up.wall_us * warm_up.items))
        costs = []
        for _ in range(rounds):
            cost = self.measure(operation, self.prepare(feature, size, calls))
            # A flush of earlier cases' writes can fall into any measurement. Work that the feature defers comes again.
            if self.busy_samples > BUSY_SAMPLES_USUAL:
                again = self.measure(operation, self.prepare(feature, size, calls))
                cost = min(cost, again, key=lambda it: it.nodes_us)
            costs.append(cost)
        return report.median(costs)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=features.__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binaries", type=Path, help="directory with kvd, kvctl and kvload")
    parser.add_argument("--only", type=re.compile, default="", metavar="REGEX", help="the cases whose name has a match")
    parser.add_argument("--scale", type=float, default=1, metavar="F", help="multiplies the size of every input")
    parser.add_argument("--rounds", type=int, default=1, metavar="N", help="report the median of N measurements")
    parser.add_argument("--forwarded", action="store_true", help="connect gRPC, HTTP, Redis and Flight to a follower")
    parser.add_argument("--json", action="store_true", help="print a line of JSON for each case instead of tables")
    arguments = parser.parse_args()
    if arguments.scale <= 0 or arguments.rounds < 1:
        parser.error("--scale must be above 0, and --rounds at least 1")
    return arguments


def run_cases(fixtures: Fixtures, arguments: argparse.Namespace) -> list[Case]:
    interfaces = {name: connect(fixtures) for name, connect in INTERFACES.items()}
    meter = Meter(fixtures)
    cases = []
    for feature in catalog.FEATURES + resp.FEATURES:
        offered = [name for name in interfaces if feature.operation in interfaces[name]]
        selected = [name for name in offered if arguments.only.search(f"{feature.name}/{name}")]
        small = max(round(feature.small * arguments.scale), 1)
        for name in selected:
            case = Case(feature.name, name, feature.dimension, [small, small * GROWTH])
            try:
                for size in case.sizes:
                    case.costs.append(meter.cost(feature, interfaces[name][feature.operation], size, arguments.rounds))
            except Exception as error:
                case.error = " ".join(f"{type(error).__name__}: {error}".split())
                # The failed call may have left replies unread.
                interfaces[name] = INTERFACES[name](fixtures)
            print(json.dumps(asdict(case)) if arguments.json else report.row(case), flush=True)
            cases.append(case)
        if selected:
            meter.idle_samples.append(meter.sample_cores(0.15))
    return cases


def main() -> int:
    arguments = parse_arguments()
    with ExitStack() as resources:
        directory = Path(resources.enter_context(tempfile.TemporaryDirectory(prefix="kvfeatures-")))
        cluster = resources.enter_context(start_cluster(arguments.binaries.resolve()))
        client = resources.enter_context(kvorum.connect(cluster.endpoints.split(","), timeout=TIMEOUT_SECONDS))
        if not arguments.json:
            print(report.HEADER)
        node = NODES - 1 if arguments.forwarded else 0
        cases = run_cases(Fixtures(cluster, client, directory, resources, node), arguments)
    if not cases:
        raise SystemExit("error: no case matches --only")
    if not arguments.json:
        report.print_worst(cases)
    return int(any(case.error for case in cases))
