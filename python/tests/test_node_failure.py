"""Reads and loads when a node stops. It stays down, so this file runs last."""

import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import suppress

import pyarrow as pa
import pytest
from adbc_driver_flightsql import dbapi
from pyarrow import flight

import kvorum


def begin_to_stop(pid: int, address: str) -> None:
    """Returns once the node refuses new calls."""
    os.kill(pid, signal.SIGTERM)
    with flight.connect(f"grpc://{address}") as node, suppress(flight.FlightError):
        while True:
            node.get_flight_info(flight.FlightDescriptor.for_path("flights"))
            time.sleep(0.02)


def test_shards_are_read_from_other_replicas_or_the_read_fails(
    endpoints: list[str], flights: kvorum.Keyspace, create: Callable[..., kvorum.Keyspace]
) -> None:
    name = create(shards=3, replicas=1).name
    # The first node has one of the shards, and fetches the others.
    fragile = kvorum.connect(endpoints[0], routing="endpoints", timeout=30).keyspace(name)
    fragile.load({"_key": range(100), "n": range(100)})
    assert sorted(fragile.to_arrow(where="n >= 10")["n"].to_pylist()) == list(range(10, 100))
    replicated = flights.dataset(["dest"])
    unreplicated = kvorum.connect(endpoints[0], timeout=1).keyspace(name).dataset()
    assert endpoints[2] in [shard.addresses[0] for shard in unreplicated.shards]
    pid = int(os.environ["KVORUM_TEST_LAST_NODE_PID"])
    seeded = kvorum.connect(endpoints[2], timeout=30).keyspace(create().name)
    seeded.put("0", "{}")

    def rows_that_stop_the_node() -> Iterator[pa.RecordBatch]:
        yield pa.record_batch({"_key": range(50)})
        while seeded.get("49") is None:
            time.sleep(0.02)
        begin_to_stop(pid, endpoints[2])
        yield pa.record_batch({"_key": range(50, 100)})

    rows = pa.RecordBatchReader.from_batches(pa.schema({"_key": pa.int64()}), rows_that_stop_the_node())
    assert seeded.load(rows) == 100

    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
    assert replicated.to_arrow().num_rows == 5_027
    # A write that reaches a dead leader has an unknown outcome, so this waits for any election.
    assert seeded.get("100") is None
    assert seeded.load({"_key": [100]}) == 1
    assert seeded.to_arrow().num_rows == 101
    with pytest.raises(kvorum.Unavailable):
        unreplicated.to_arrow()
    with dbapi.connect(f"grpc://{endpoints[0]}", autocommit=True) as connection, connection.cursor() as cursor:
        with pytest.raises(dbapi.OperationalError, match="shard"):
            cursor.execute(f'SELECT sum(n) FROM "{name}"')
        assert cursor.execute("SELECT count(*) FROM flights").fetchall() == [(5_027,)]
