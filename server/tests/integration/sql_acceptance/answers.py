"""Runs a query with kvctl, the Python package or DuckDB, and compares the answers."""

import json
import math
import os
import subprocess
import time
import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any

import duckdb
import pyarrow as pa

import kvorum

Row = tuple[Any, ...]


@dataclass
class Answer:
    """Rows with their warnings, or the message of a refusal."""

    rows: list[Row] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    refusal: str | None = None
    schema: pa.Schema | None = None


def run_kvctl(*arguments: str) -> subprocess.CompletedProcess[bytes]:
    environment = {"KVCTL_ENDPOINTS": os.environ["KVORUM_TEST_ENDPOINTS"]}
    command = [os.environ["KVORUM_TEST_KVCTL"], *arguments]
    return subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, timeout=120)


def kvctl(*arguments: str) -> str:
    """The output of a command that must succeed."""
    run = run_kvctl(*arguments)
    assert run.returncode == 0, f"kvctl {arguments}: {run.stderr.decode()}"
    return run.stdout.decode()


def warnings_in(stderr: bytes) -> list[str]:
    lines = stderr.decode().splitlines()
    return sorted(line.removeprefix("warning: ") for line in lines if line.startswith("warning: "))


def rows_of(table: pa.Table) -> list[Row]:
    return list(zip(*(column.to_pylist() for column in table.columns), strict=True))


def ask_kvctl(sql: str, *flags: str) -> Answer:
    """Only exit code 2 is a refusal: a crash or an unavailable shard fails the test."""
    run = run_kvctl("query", sql, "--as", "arrow", *flags)
    if run.returncode == 2:
        return Answer(refusal=run.stderr.decode())
    assert run.returncode == 0, f"{sql}: exit code {run.returncode}: {run.stderr.decode()}"
    table = pa.ipc.open_stream(run.stdout).read_all()
    return Answer(rows_of(table), warnings_in(run.stderr), schema=table.schema)


def ask_python(keyspace: kvorum.Keyspace, sql: str, **options: Any) -> Answer:
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            table = keyspace.query(sql, **options)
        except kvorum.InvalidRequest as error:
            return Answer(refusal=str(error))
    messages = [str(warning.message) for warning in caught if warning.category is kvorum.DataWarning]
    return Answer(rows_of(table), sorted("\n".join(messages).splitlines()), schema=table.schema)


def connect_duckdb() -> duckdb.DuckDBPyConnection:
    """A database in memory that downloads nothing."""
    config: dict[str, Any] = {"autoinstall_known_extensions": False, "autoload_known_extensions": False, "threads": 1}
    database = duckdb.connect(config=config)
    database.execute("SET TimeZone = 'UTC'")
    return database


def ask_duckdb(database: duckdb.DuckDBPyConnection, sql: str) -> Answer:
    """Only a value that does not convert is a refusal: any other error is a mistake in the test's query."""
    try:
        return Answer(rows_of(database.sql(sql).to_arrow_table()))
    except duckdb.ConversionException as error:
        return Answer(refusal=str(error))


@dataclass
class ShardPlan:
    """One line of `--explain`."""

    source: str
    rows: int


def explain(sql: str, *flags: str) -> list[ShardPlan]:
    run = run_kvctl("query", sql, "--explain", *flags)
    assert run.returncode == 0, f"{sql}: {run.stderr.decode()}"
    lines = [line.split() for line in run.stderr.decode().splitlines()]
    shards = [ShardPlan(cells[2], int(cells[4])) for cells in lines if len(cells) > 4 and cells[0].isdigit()]
    assert shards, run.stderr.decode()
    return shards


def sources(sql: str, *flags: str) -> set[str]:
    return {shard.source for shard in explain(sql, *flags)}


def wait_until(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, f"waited a minute until {what}"
        time.sleep(0.1)


def wait_for_mirrors(name: str) -> None:
    def are_ready() -> bool:
        mirrors = json.loads(kvctl("keyspace", "describe", name, "-o", "json"))["mirrors"]
        return bool(mirrors) and all(mirror["state"] == "ready" for mirror in mirrors)

    wait_until(f"the mirrors of {name} are ready", are_ready)


def clear(client: kvorum.Client, keyspace: kvorum.Keyspace, keep: Sequence[str] = ()) -> None:
    """Deletes all keys but those in `keep`."""
    keys = {entry.key.decode() for entry in keyspace.scan(keys_only=True)} - set(keep)
    if keys:
        transaction = client.transaction()
        for key in keys:
            transaction.delete(keyspace, key)
        transaction.commit()


def _plain(value: Any) -> Any:
    """A date is its midnight, a time without a zone is UTC, and a null field is an absent one."""
    if isinstance(value, datetime):
        return value.replace(tzinfo=UTC) if value.tzinfo is None else value.astimezone(UTC)
    if isinstance(value, date):
        return datetime(value.year, value.month, value.day, tzinfo=UTC)
    if isinstance(value, dict):
        return {name: _plain(inner) for name, inner in value.items() if inner is not None}
    if isinstance(value, list):
        return [_plain(inner) for inner in value]
    return value


def is_same_value(ours: Any, theirs: Any) -> bool:
    """Integers and decimals must be equal. Doubles may differ in their last digits, as sums in another order do."""
    if isinstance(ours, str) and isinstance(theirs, list | dict):
        ours = json.loads(ours)
    if isinstance(theirs, str) and isinstance(ours, list | dict):
        theirs = json.loads(theirs)
    if isinstance(ours, bool) != isinstance(theirs, bool):
        return False
    are_numbers = all(isinstance(value, int | float | Decimal) for value in (ours, theirs))
    if are_numbers and (isinstance(ours, float) or isinstance(theirs, float)):
        if math.isnan(ours) and math.isnan(theirs):
            return True
        return math.isclose(ours, theirs, rel_tol=1e-9, abs_tol=1e-9)
    return bool(_plain(ours) == _plain(theirs))


def is_same_row(ours: Row, theirs: Row) -> bool:
    return len(ours) == len(theirs) and all(map(is_same_value, ours, theirs))


def are_same_rows(ours: list[Row], theirs: list[Row], *, is_ordered: bool = True) -> bool:
    if len(ours) != len(theirs):
        return False
    if is_ordered:
        return all(map(is_same_row, ours, theirs))
    unmatched = list(theirs)
    for row in ours:
        position = next((index for index, other in enumerate(unmatched) if is_same_row(row, other)), None)
        if position is None:
            return False
        del unmatched[position]
    return True
