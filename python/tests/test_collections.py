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


@pytest.fixture(scope="module")
def accepting(endpoints: list[str]) -> Keyspace:
    return kvorum.connect(endpoints, timeout=30, collections=True).keyspace("default")


def test_small_collection_comes_with_its_type_or_not_at_all(client: Client, keyspace: Keyspace) -> None:
    entry = keyspace.entry(PREFIX + "a")
    assert entry is not None
    assert (json.loads(entry.value), entry.values) == ({"price": "1.50"}, [])
    assert entry.collection == Collection("hash", 1, False)
    with pytest.raises(kvorum.InvalidRequest, match=r"collections/a.*entry\(\)"):
        keyspace.get(PREFIX + "a")
    with pytest.raises(kvorum.InvalidRequest, match=r"collections/a.*entry\(\)"):
        keyspace.get_many([PREFIX + "a"])
    with pytest.raises(kvorum.InvalidRequest, match="collections/a.*collections=True"):
        keyspace.to_arrow(prefix=PREFIX + "a", raw=True)
    assert client.transaction().get("default", PREFIX + "a").commit().results[0].entry == entry


def test_summary_needs_the_option(client: Client, keyspace: Keyspace) -> None:
    with pytest.raises(kvorum.InvalidRequest, match="collections/wide.*collections=True"):
        keyspace.entry(PREFIX + "wide")
    with pytest.raises(kvorum.InvalidRequest, match="collections/wide.*collections=True"):
        list(keyspace.scan(PREFIX))
    assert len(list(keyspace.scan(PREFIX, keys_only=True))) == 3
    entry = client.transaction().get("default", PREFIX + "wide").delete("default", PREFIX).commit().results[0].entry
    assert entry is not None
    assert not entry.has_value


def test_entries_have_their_type_and_a_summary_is_no_value(accepting: Keyspace) -> None:
    small, _, large = accepting.scan(PREFIX)
    assert small.collection == Collection("hash", 1, False)
    assert pickle.loads(pickle.dumps(large)).collection == Collection("hash", 1_500, True)
    assert accepting.get(PREFIX + "a") == small.value
    with pytest.raises(kvorum.InvalidRequest, match="1500 elements"):
        accepting.get(PREFIX + "wide")


def test_flight_has_fields_as_columns_and_raw_rows_with_their_type(keyspace: Keyspace, accepting: Keyspace) -> None:
    with pytest.raises(kvorum.InvalidRequest, match="too large a collection.*collections/wide"):
        keyspace.to_arrow(prefix=PREFIX)
    table = keyspace.to_arrow(prefix=PREFIX, where="_key <> 'collections/wide'")
    assert table.column_names == ["_key", "price"]
    assert table.sort_by("_key")["price"].to_pylist() == [1.5, 10.0]
    raw = accepting.to_arrow(prefix=PREFIX, raw=True).sort_by("key")
    assert raw["value"].to_pylist()[1:] == [b'{"price":"10"}', None]
    assert (raw["collection"].to_pylist(), raw["count"].to_pylist()) == (["hash"] * 3, [1, 1, 1_500])


def test_streams_need_their_own_option(endpoints: list[str], accepting: Keyspace) -> None:
    with pytest.raises(kvorum.InvalidRequest, match="streams=True"):
        list(accepting.scan(STREAM))
    with pytest.raises(kvorum.InvalidRequest, match="streams=True"):
        accepting.to_arrow(prefix=STREAM, raw=True)
    with kvorum.connect(endpoints, timeout=30, streams=True) as client:
        keyspace = client.keyspace("default")
        assert [entry.collection for entry in keyspace.scan(STREAM)] == [Collection("stream", 1, True)]
        raw = keyspace.to_arrow(prefix=STREAM, raw=True)
        assert (raw["collection"].to_pylist(), raw["value"].to_pylist()) == (["stream"], [None])
