"""The keyspaces and data that cases work on, and the jobs that describe their calls. All are made on first use."""

import itertools
import json
import os
import subprocess
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import cache, cached_property, partial
from pathlib import Path
from typing import Any

import kvorum
import pyarrow
from queries import Cluster, wait_until

TIMEOUT_SECONDS = 120
TTL_SECONDS = 3_600
REPEATS = 6
"""The items of a job whose requests have one key each."""
VALUE_BYTES = 180
SHARDS = 5
RANGES = "--split-at h --split-at r"
KEYSPACES = {
    "ranges": RANGES,
    "hashed": f"--shard-by hash:{SHARDS}",
    "mirrored": f"--shard-by hash:{SHARDS} --columnar",
    "changes": "--shard-by hash:3 --changes new",
    "history": f"{RANGES} --history 1h",
    "ap": f"--mode ap {RANGES}",
    "ap-counters": "--mode ap --merge counter --shard-by hash:2",
    "ap-typed": "--mode ap --merge typed --shard-by hash:2",
    "ap-sets": "--mode ap --merge set --shard-by hash:2",
}
DATABASES = {"ranges": 3, "hashed": 4, "ap": 5, "ap-counters": 6, "ap-typed": 7}


def random_text(size: int) -> str:
    return os.urandom(size).hex()[:size]


@dataclass(eq=False)
class Job:
    """One timed call of an operation, which must return `expected`, or without that `count`."""

    keyspace: str
    prefix: str = ""
    count: int = 1
    """The number of items."""
    value: str = ""
    argument: str = ""
    """What else the operation needs, such as a statement, a cursor, a path or the id of a snapshot."""
    expected: int | None = None
    payload: Any = None
    """An input that is not text: an Arrow table, or Redis commands."""
    beside: Callable[[], object] | None = None
    """Runs on another thread during the call."""
    finish: Callable[[], bool] = lambda: True
    """Runs after the measurement. It checks the call's effect, and removes what would disturb later cases."""

    @cached_property
    def keys(self) -> list[str]:
        """kvload derives the same keys."""
        return [f"{self.prefix}{number:06}" for number in range(self.count)]

    @property
    def end(self) -> str:
        return self.prefix + "~"

    def pages(self) -> list[list[str]]:
        """The keys, in parts that every interface takes in one request."""
        return [self.keys[start : start + 1_000] for start in range(0, self.count, 1_000)]


Operation = Callable[[Job], int]
Operations = dict[str, Operation]


def each(request: Callable[[Job, str], object]) -> Operation:
    """Makes one request after the other for the job's keys, and counts the true results."""
    return lambda job: sum(bool(request(job, key)) for key in job.keys)


@dataclass(eq=False)
class Fixtures:
    cluster: Cluster
    client: kvorum.Client
    directory: Path
    resources: ExitStack
    """What must be closed before the cluster stops."""
    node: int
    """The index of the node to which clients without routing connect."""
    numbers: "itertools.count[int]" = field(default_factory=itertools.count)
    client_pids: list[int] = field(default_factory=list)
    """Running programs whose CPU time counts as the client's."""
    pipe_seconds: float = 0
    """The time that jobs have spent on their way to and from such a program, which does not count."""

    @property
    def endpoint(self) -> str:
        return self.cluster.endpoints.split(",")[self.node]

    def name(self) -> str:
        return f"n{next(self.numbers)}"

    def kvctl(self, *arguments: str, keyspace: str = "default", stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Unlike `Cluster.kvctl`, this has a timeout and keeps the messages."""
        command = [str(self.cluster.binaries / "kvctl"), "-q", "-e", self.cluster.endpoints, *arguments]
        # Commands that need no keyspace refuse the flag, but ignore the variable.
        env = os.environ | {"KVCTL_KEYSPACE": keyspace}
        result = subprocess.run(command, input=stdin, env=env, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
        if result.returncode != 0:
            raise RuntimeError(f"kvctl {arguments[0]} exited with {result.returncode}: {result.stderr}")
        return result

    def describe(self, keyspace: str) -> Any:
        return json.loads(self.cluster.kvctl("-o", "json", "keyspace", "describe", keyspace))

    def keyspace(self, kind: str, suffix: str = "") -> kvorum.Keyspace:
        return self.create(kind, kind + suffix)

    @cache
    def create(self, kind: str, name: str) -> kvorum.Keyspace:
        database = ["--redis-db", str(DATABASES[name])] if name in DATABASES else []
        self.cluster.kvctl("keyspace", "create", name, *KEYSPACES[kind].split(), *database)
        if not kind.startswith("ap"):
            # With pinned leaders no shard moves or splits, so all cases take the same path in every run.
            for shard in self.describe(name)["shards"]:
                wait_until(partial(self.pin_leader, shard["id"]))
        return self.client.keyspace(name)

    def pin_leader(self, shard: int) -> bool:
        """Returns false while the balancer is moving that leader."""
        try:
            self.kvctl("shard", "transfer-leader", str(shard), "--to", "1", "--wait")
        except RuntimeError as error:
            if "is under way" in str(error):
                return False
            raise
        return True

    def new(self, kind: str, count: int = REPEATS, value_bytes: int = VALUE_BYTES) -> Job:
        """A job for keys that do not exist. With range sharding they are in one shard, and jobs take turns."""
        number = next(self.numbers)
        prefix = f"{'bmv'[number % 3]}:account.{number:x}:"
        return Job(self.keyspace(kind).name, prefix, count, random_text(value_bytes))

    def store(self, job: Job, value: str | None = None) -> Job:
        self.client.keyspace(job.keyspace).put_many(dict.fromkeys(job.keys, value or job.value))
        return job

    def expect(self, job: Job, value: str | None) -> Job:
        """Makes the job fail unless all its keys have this value afterwards. None means that they are absent."""
        values = [value and value.encode()] * job.count
        job.finish = lambda: self.client.keyspace(job.keyspace).get_many(job.keys) == values
        return job

    @cache
    def shared(self, kind: str, count: int = REPEATS, value_bytes: int = VALUE_BYTES) -> Job:
        """A job for keys that exist, and that no case may change."""
        return self.store(self.new(kind, count, value_bytes))

    @cache
    def table(self, kind: str, rows: int, suffix: str = "") -> str:
        """The name of a keyspace that holds only `customers`, with an index or a mirror."""
        keyspace = self.keyspace(kind, f"-{rows}{suffix}")
        keyspace.load(customers(rows), key="id")
        if kind == "mirrored":
            wait_until(lambda: {mirror["state"] for mirror in self.describe(keyspace.name)["mirrors"]} == {"ready"})
        elif not suffix:
            keyspace.create_index("email")
        return keyspace.name


def customers(rows: int, prefix: str = "customer:") -> pyarrow.Table:
    """The amounts are the numbers from 1, so that a sum shows whether a query has read every row."""
    numbers = range(rows)
    return pyarrow.table({
        "id": [f"{prefix}{number:06}" for number in numbers],
        "email": [f"user{number}@example.org" for number in numbers],
        "region": [f"region-{number % 23}" for number in numbers],
        "note": [f"note {random_text(70)}" for _ in numbers],
        "amount": [number + 1 for number in numbers],
    })
