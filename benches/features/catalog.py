"""The features: for each, the operation that an interface needs, the size of its input, and how a job is prepared."""

import json
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache, partial

import pyarrow.csv

from .fixtures import REPEATS, SHARDS, TTL_SECONDS, Fixtures, Job, customers, random_text

GROWTH = 30
"""The size of the large input, as a multiple of the small one's."""
ROWS = 1_500
VALUE = "bytes in the value"
KEY = "bytes in the key"
CALL = "items in the call"
TABLE = "rows in the keyspace"
ELEMENTS = "elements in the collection"
BY_KEY = "SELECT amount FROM {table} WHERE _key = 'customer:{last:06}'"
BY_INDEX = "SELECT amount FROM {table} WHERE email = 'user{last}@example.org'"
ALL_ROWS = "SELECT email, amount FROM {table}"
AGGREGATE = "SELECT region, sum(amount) AS amount FROM {table} GROUP BY region"


@dataclass(frozen=True)
class Feature:
    name: str
    operation: str
    dimension: str
    small: int
    prepare: Callable[[Fixtures, int], Job]
    is_single: bool = False
    """A measurement is one call without a warm-up, because the call is slow, or only one job can exist at a time."""


def write(kind: str, fixtures: Fixtures, count: int) -> Job:
    job = fixtures.new(kind, count)
    return fixtures.expect(job, job.value)


def put(kind: str, fixtures: Fixtures, size: int) -> Job:
    job = fixtures.new(kind, value_bytes=size)
    return fixtures.expect(job, job.value)


def rewrite(kind: str, fixtures: Fixtures, count: int) -> Job:
    job = write(kind, fixtures, count)
    return fixtures.store(job, random_text(len(job.value)))


def expiring(fixtures: Fixtures, size: int) -> Job:
    job = fixtures.new("ranges", value_bytes=size)
    entries = map(fixtures.keyspace("ranges").entry, job.keys)
    return replace(job, finish=lambda: all(entry and entry.expires for entry in entries))


def increment(kind: str, fixtures: Fixtures, size: int) -> Job:
    job = fixtures.new(kind)
    return fixtures.expect(replace(job, prefix=job.prefix.ljust(size - 6, "k")), "7")


def update(fixtures: Fixtures, size: int) -> Job:
    fields = {f"field{number}": random_text(12) for number in range(size // 25)}
    before, after = (json.dumps(fields | {"stock": {"left": left}}, separators=(",", ":")) for left in (9, 8))
    job = replace(fixtures.new("ranges"), argument='{"if":{"stock.left":{">=":1}},"add":{"stock.left":-1}}')
    return fixtures.expect(fixtures.store(job, before), after)


@cache
def among_leases(fixtures: Fixtures, leases: int) -> str:
    keyspace = fixtures.keyspace("ranges", f"-leases-{leases}")
    for _ in range(leases):
        keyspace.grant_lease(TTL_SECONDS)
    return keyspace.name


def lease(fixtures: Fixtures, leases: int) -> Job:
    return replace(fixtures.new("ranges", REPEATS // 2), keyspace=among_leases(fixtures, leases))


def leased_keys(fixtures: Fixtures, count: int) -> Job:
    job = fixtures.new("hashed", count)
    job.argument = fixtures.keyspace("hashed").grant_lease(TTL_SECONDS).id
    transaction = fixtures.client.transaction()
    for key in job.keys:
        transaction.put(job.keyspace, key, job.value, lease=job.argument)
    transaction.commit()
    return fixtures.expect(job, None)


def watch(fixtures: Fixtures, count: int) -> Job:
    job = fixtures.new("changes", count)
    with fixtures.keyspace("changes").watch(prefix=job.prefix) as stream:
        return replace(job, argument=stream.cursor, beside=lambda: fixtures.store(job))


@cache
def replay(fixtures: Fixtures, count: int) -> Job:
    return fixtures.store(replace(watch(fixtures, count), beside=None))


def consume(fixtures: Fixtures, count: int) -> Job:
    job = replace(fixtures.new("changes", count), argument=fixtures.name())
    fixtures.client.create_consumer(job.argument, job.keyspace, prefix=job.prefix)
    job.finish = lambda: bool(fixtures.cluster.kvctl("consumer", "drop", job.argument, "--yes"))
    return fixtures.store(job)


@cache
def overwritten(fixtures: Fixtures, count: int, times: int) -> Job:
    """The job's value is that of its snapshot, after which its keys were overwritten."""
    job = fixtures.store(fixtures.new("history", count))
    job.argument = fixtures.client.create_snapshot(job.keyspace, keep=TTL_SECONDS).id
    for _ in range(times):
        fixtures.store(job, random_text(len(job.value)))
    return job


@cache
def full_set(fixtures: Fixtures, elements: int) -> Job:
    """The key of the set is the prefix, and the job's keys are its elements."""
    job = fixtures.new("ap-sets", elements)
    keyspace = fixtures.keyspace("ap-sets")
    for element in job.keys:
        keyspace.add(job.prefix, element)
    return job


@cache
def query(source: str, statement: str, fixtures: Fixtures, rows: int) -> Job:
    """The operation returns the sum of the amounts. `source` is what `--explain` must show."""
    name = fixtures.table("mirrored" if source == "mirror" else "hashed", rows)
    job = Job(name, argument=statement.format(table=f'"{name}"', last=rows - 1))
    plan = fixtures.kvctl("query", job.argument, "--explain").stderr
    if f" {source} " not in plan:
        raise RuntimeError(f"the source of the query should be `{source}`: {plan}")
    if source in ("key", "index"):
        return replace(job, expected=rows)
    return replace(job, count=rows, expected=sum(range(rows + 1)))


def table(fixtures: Fixtures, rows: int) -> Job:
    return Job(fixtures.table("hashed", rows), count=rows)


def index(fixtures: Fixtures, rows: int) -> Job:
    job = replace(table(fixtures, rows), argument="note")
    return replace(job, finish=lambda: bool(fixtures.cluster.kvctl("index", "drop", job.keyspace, job.argument)))


def load(fixtures: Fixtures, rows: int) -> Job:
    job = replace(fixtures.new("hashed", rows), argument=str(fixtures.directory / f"{fixtures.name()}.csv"))
    job.payload = customers(rows, job.prefix)
    pyarrow.csv.write_csv(job.payload, job.argument)
    job.finish = lambda: json.loads(fixtures.keyspace("hashed").get(job.keys[-1]) or "")["amount"] == rows
    return job


def into_file(fixtures: Fixtures, rows: int) -> Job:
    return replace(table(fixtures, rows), argument=str(fixtures.directory / fixtures.name()))


def dropped_afterwards(fixtures: Fixtures, job: Job) -> Job:
    def finish() -> bool:
        rows = sum(1 for _ in fixtures.client.keyspace(job.keyspace).scan(keys_only=True))
        fixtures.client.drop_keyspace(job.keyspace)
        return rows == job.count

    return replace(job, finish=finish)


def from_file(command: str, fixtures: Fixtures, rows: int) -> Job:
    """The file is what the command has written. An import gets an empty keyspace, and a restore only a name."""
    job = into_file(fixtures, rows)
    fixtures.cluster.kvctl("-k", job.keyspace, *command.split(), job.argument)
    target = fixtures.keyspace("hashed", fixtures.name()).name if command == "export" else fixtures.name()
    return dropped_afterwards(fixtures, replace(job, keyspace=target))


def convert(fixtures: Fixtures, rows: int) -> Job:
    name = fixtures.table("hashed", rows, fixtures.name())
    return dropped_afterwards(fixtures, Job(name, count=rows, argument=f"hash:{SHARDS + 1}"))


FEATURES = [
    Feature("put", "put", VALUE, 600, partial(put, "ranges")),
    Feature("get", "get", VALUE, 600, lambda f, n: f.shared("ranges", value_bytes=n)),
    Feature("delete", "delete", VALUE, 600, lambda f, n: f.expect(f.store(f.new("ranges", value_bytes=n)), None)),
    Feature("conditional put", "put_if_absent", VALUE, 600, partial(put, "ranges")),
    Feature("put with TTL", "put_ttl", VALUE, 600, expiring),
    Feature("touch", "touch", VALUE, 600, lambda f, n: f.store(expiring(f, n))),
    Feature("increment", "increment", KEY, 40, partial(increment, "ranges")),
    Feature("update in place", "update", VALUE, 600, update),
    Feature("multi-get", "get_many", CALL, 200, lambda f, n: f.shared("hashed", n)),
    Feature("bulk put", "put_many", CALL, 200, partial(write, "ranges")),
    Feature("scan", "scan", CALL, 400, lambda f, n: f.shared("ranges", n)),
    Feature("scan of keys", "scan_keys", CALL, 400, lambda f, n: f.shared("ranges", n)),
    Feature("delete by prefix", "delete_prefix", CALL, 100, lambda f, n: f.expect(f.store(f.new("ranges", n)), None)),
    Feature("atomic batch", "batch", CALL, 30, partial(write, "ranges")),
    Feature("one-shot transaction, one shard", "transact", CALL, 60, partial(write, "ranges")),
    Feature("one-shot transaction, five shards", "transact", CALL, 60, partial(write, "hashed")),
    Feature("interactive transaction, one shard", "interact", CALL, 8, partial(rewrite, "ranges")),
    Feature("interactive transaction, five shards", "interact", CALL, 8, partial(rewrite, "hashed")),
    Feature("lease: grant, renew, revoke", "lease", "other leases", 20, lease),
    Feature("lease: revoke with keys", "revoke", CALL, 60, leased_keys),
    Feature("lock and unlock", "lock", "other leases", 20, lease),
    Feature("watch, with its writes", "watch", CALL, 150, watch),
    Feature("watch, replayed", "watch", CALL, 150, replay),
    Feature("consumer", "consume", CALL, 200, consume, is_single=True),
    Feature("snapshot: create, release", "snapshot", TABLE, ROWS, lambda f, n: replace(table(f, n), count=1)),
    Feature("get at a snapshot", "get_at", "later versions", 10, lambda f, n: overwritten(f, REPEATS, n)),
    Feature("scan at a snapshot", "scan_at", CALL, 400, lambda f, n: overwritten(f, n, 1)),
    Feature("history of a key", "history", CALL, 10, lambda f, n: replace(overwritten(f, REPEATS, n), count=n)),
    Feature("query by key", "query", TABLE, ROWS, partial(query, "key", BY_KEY)),
    Feature("query by index", "query", TABLE, ROWS, partial(query, "index", BY_INDEX)),
    Feature("aggregate", "query", TABLE, ROWS, partial(query, "scan", AGGREGATE)),
    Feature("aggregate, mirrored", "query", TABLE, ROWS, partial(query, "mirror", AGGREGATE)),
    Feature("query of rows", "query", TABLE, ROWS, partial(query, "scan", ALL_ROWS)),
    Feature("filtered scan", "filter", TABLE, ROWS,
            lambda f, n: replace(table(f, n), argument="amount % 10 = 0", expected=n // 10)),
    Feature("index build", "index", TABLE, ROWS, index, is_single=True),
    Feature("read a table", "read_table", TABLE, ROWS, table),
    Feature("load a table or CSV", "load", CALL, ROWS, load, is_single=True),
    Feature("export", "export", TABLE, ROWS, into_file),
    Feature("import of an export", "import", TABLE, ROWS, partial(from_file, "export"), is_single=True),
    Feature("backup create", "backup", TABLE, ROWS, into_file, is_single=True),
    Feature("backup restore", "restore", TABLE, ROWS, partial(from_file, "backup create"), is_single=True),
    Feature("keyspace convert", "convert", TABLE, ROWS, convert, is_single=True),
    Feature("AP put", "put", VALUE, 600, partial(put, "ap")),
    Feature("AP get", "get", VALUE, 600, lambda f, n: f.shared("ap", value_bytes=n)),
    Feature("AP scan", "scan", CALL, 200, lambda f, n: f.shared("ap", n)),
    Feature("AP counter", "increment", KEY, 40, partial(increment, "ap-counters")),
    Feature("AP set: add", "set_add", ELEMENTS, 20, lambda f, n: replace(full_set(f, n), count=min(n, REPEATS))),
    Feature("AP set: read", "set_read", ELEMENTS, 20, full_set),
]
