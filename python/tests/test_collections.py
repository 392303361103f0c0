"""Collections, written through the Redis port, as the package and Arrow Flight see them."""

import json
import os
import pickle

import pytest
import redis

import kvorum
from kvorum import Client, Collection, Keyspace

PREFIX = "collections/"
STREAM = "collections-stream"


@pytest.fixture(scope="module", autouse=True)
def _written() -> None:
    wide = {f"field-{field}": f"{field:020}" for field in range(1_500)}
    with redis.Redis.from_url(f"redis://{os.environ['KVORUM_TEST_REDIS']}", socket_timeout=30) as port:
        for attempts_left in reversed(range(10)):
            try:
                port.hset(PREFIX + "a", "price", "1.50")
                port.hset(PREFIX + "b", "price", "10")
                port.hset(PREFIX + "wide", mapping=wide)
                port.xadd(STREAM, {"a": "b"}, maxlen=1, approximate=False)
                return
            except redis.RedisError:
                # On a busy machine a command may time out. Each can be repeated.
                if not attempts_left:
                    raise


@pytest.fixture
def keyspace(client: Client) -> Keyspace:
    return client.keyspace("default")


def test_transaction_with_a_write_returns_a_collection(client: Client) -> None:
    entry = client.transaction().get("default", PREFIX + "a").delete("default", PREFIX).commit().results[0].entry
    assert entry is not None
    assert entry.collection == Collection("hash", 1, False)


def test_entries_have_their_type_and_a_summary_is_no_value(keyspace: Keyspace) -> None:
    small, _, large = keyspace.scan(PREFIX)
    assert (json.loads(small.value), small.values) == ({"price": "1.50"}, [])
    assert small.collection == Collection("hash", 1, False)
    assert pickle.loads(pickle.dumps(large)).collection == Collection("hash", 1_500, True)
    assert keyspace.get(PREFIX + "a") == small.value
    with pytest.raises(kvorum.InvalidRequest, match="1500 elements"):
        keyspace.get(PREFIX + "wide")


def test_flight_has_fields_as_columns_and_raw_rows_with_their_type(keyspace: Keyspace) -> None:
    with pytest.warns(kvorum.DataWarning, match="1 value left out.*collections/wide"):
        table = keyspace.to_arrow(prefix=PREFIX)
    assert table.column_names == ["_key", "price"]
    assert table.sort_by("_key")["price"].to_pylist() == [1.5, 10.0, None]
    raw = keyspace.to_arrow(prefix=PREFIX, raw=True, collections=True).sort_by("key")
    assert raw["value"].to_pylist()[1:] == [b'{"price":"10"}', None]
    assert (raw["collection"].to_pylist(), raw["count"].to_pylist()) == (["hash"] * 3, [1, 1, 1_500])


def test_raw_rows_without_their_type_refuse_a_summary(keyspace: Keyspace) -> None:
    small = keyspace.to_arrow(prefix=PREFIX + "b", raw=True)
    assert small.column_names == ["key", "value", "version", "expires"]
    assert small["value"].to_pylist() == [b'{"price":"10"}']
    with pytest.raises(kvorum.InvalidRequest, match="collections/wide.*collections=True"):
        keyspace.to_arrow(prefix=PREFIX, raw=True)


def test_stream_has_a_type_of_its_own(keyspace: Keyspace) -> None:
    assert [entry.collection for entry in keyspace.scan(STREAM)] == [Collection("stream", 1, True)]
    raw = keyspace.to_arrow(prefix=STREAM, raw=True, collections=True)
    assert (raw["collection"].to_pylist(), raw["value"].to_pylist()) == (["stream"], [None])
