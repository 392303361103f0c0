"""Types, parameters, refusals and indexes, in queries and in data frames."""

import asyncio
import json
import uuid
from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from time import sleep
from typing import Any

import numpy
import pandas
import polars
import pyarrow as pa
import pytest
from pyarrow import flight

import kvorum
from kvorum import Keyspace, aio

Create = Callable[..., Keyspace]

SCHEMA = (
    "day:date, at:timestamp, opens:time, took:interval, price:decimal(9,2), big:decimal(38,18), tags:json, who:json"
)
TYPED = pa.table(
    {
        "_key": ["a", "b", "c"],
        "day": [date(2024, 1, 31), date(1969, 12, 31), None],
        "at": [datetime(2024, 1, 31, 9, 30, 0, 5, UTC), datetime(1969, 12, 31, tzinfo=UTC), None],
        "opens": [time(9, 30), time(23, 59, 59, 999_999), None],
        "took": [timedelta(days=2, microseconds=1), timedelta(seconds=-1.5), None],
        "price": pa.array([Decimal("12.50"), Decimal("-0.05"), None], pa.decimal128(9, 2)),
        "big": pa.array([Decimal("12345678901234567890.123456789012345678"), 0, None], pa.decimal128(38, 18)),
        "tags": [["vip", "é"], [], None],
        "who": [{"age": 7, "scores": [1.5]}, {"age": None, "scores": None}, None],
    }
)


@pytest.fixture(scope="module")
def typed(create: Create, kvctl: Callable[..., bytes]) -> Keyspace:
    keyspace = create(shards=2, columnar=True, schema=SCHEMA)
    keyspace.load(TYPED)
    while kvctl("keyspace", "describe", keyspace.name).count(b"ready") < 6:
        sleep(0.05)
    return keyspace


@pytest.fixture(scope="module")
def mixed(create: Create) -> Keyspace:
    """Tests share it, each with a prefix of its own."""
    return create(shards=3)


def store_rows(keyspace: Keyspace, prefix: str, *rows: object) -> None:
    keyspace.put_many({f"{prefix}/{number:02}": json.dumps(row) for number, row in enumerate(rows)})


def test_declared_types_come_back_from_mirror_scan_and_query(typed: Keyspace) -> None:
    assert typed.to_arrow().sort_by("_key") == TYPED
    assert typed.to_arrow(start="a").sort_by("_key") == TYPED
    assert typed.to_polars().sort("_key").equals(polars.DataFrame(TYPED))
    assert typed.query('SELECT _key, day, "at", opens, took, price, big, tags, who ORDER BY _key') == TYPED
    assert typed.query("SELECT _key, * ORDER BY _key").to_pylist() == TYPED.to_pylist()
    frame = typed.to_pandas().set_index("_key")
    assert frame.loc["a"].to_dict() == TYPED.drop_columns("_key").to_pylist()[0]
    assert typed.dataset(["tags"], prefix="a").to_reader().read_all().to_pylist() == [{"tags": '["vip","é"]'}]
    nothing = typed.query("SELECT day, opens, took, price WHERE price > 100")
    assert nothing.num_rows == 0 and nothing.schema == TYPED.select(nothing.column_names).schema


def test_parameters_of_every_type_select_their_row(typed: Keyspace) -> None:
    row = TYPED.to_pylist()[0]
    for name in ("_key", "day", "at", "opens", "took", "price", "big"):
        where = f'"{name}" = ?'
        assert typed.query(f"SELECT _key WHERE {where}", [row[name]]).to_pylist() == [{"_key": "a"}], name
        assert typed.to_arrow(["_key"], where=where, parameters=[row[name]]).to_pylist() == [{"_key": "a"}], name
    assert [entry.key for entry in typed.scan(where="took < $t", parameters={"t": timedelta(0)})] == [b"b"]
    for keys in (["a", "c"], {"a", "c"}, numpy.array(["a", "c"]), pandas.Series(["a", "c"]), polars.Series(["a", "c"])):
        assert typed.aggregate("count() as n", where="_key IN ?", parameters=[keys]).to_pylist() == [{"n": 2}]
    values = [0.1 + 0.2, numpy.int64(7), 2**70, "'; --", uuid.UUID(int=1), numpy.datetime64("2024-01-31", "ns"), None]
    echoed = typed.query("SELECT ? a, ? b, ? c, ? d, ? e, ? f, ? g", values).to_pylist()[0]
    assert list(echoed.values()) == [*values[:4], str(values[4]), datetime(2024, 1, 31, tzinfo=UTC), None]


def test_bad_parameters_are_refused(typed: Keyspace) -> None:
    refusals: list[tuple[type[Exception], str, Any]] = [
        (TypeError, "a list or a dict", "a"),
        (TypeError, "pass a list", {1: "a"}),
        (TypeError, "not bytes", [b"a"]),
        (TypeError, "not list", [[["a"]]]),
        (ValueError, "nanoseconds", [pandas.Timestamp(1)]),
        (ValueError, "nanoseconds", [numpy.timedelta64(1, "ns")]),
        (ValueError, "38 digits", [Decimal("1E+999999")]),
        (kvorum.InvalidRequest, "parameter", []),
        (kvorum.InvalidRequest, "parameter", ["a", "b"]),
        (kvorum.InvalidRequest, "parameter", [range(10_001)]),
    ]
    for error, text, parameters in refusals:
        with pytest.raises(error, match=text):
            typed.query("SELECT day WHERE _key IN (?)", parameters)
        with pytest.raises(error, match=text):
            typed.to_arrow(where="_key IN (?)", parameters=parameters)


def test_star_and_frames_have_the_same_columns_whichever_rows_match(create: Create) -> None:
    mixed = create(shards=2)
    store_rows(mixed, "order", *[{"total": 1, "tags": ["vip"] * number} for number in range(3)])
    store_rows(mixed, "user", {"name": "Ann", "born": "1990-05-01"})
    ann = {"total": None, "tags": None, "name": "Ann", "born": date(1990, 5, 1)}
    assert mixed.query("SELECT * WHERE _key = 'user/00'").to_pylist() == [ann]
    assert mixed.to_arrow(where="_key = 'user/00'").to_pylist() == [{"_key": "user/00", **ann}]
    for where in "_key = 'nobody'", "total = 2", "total > 1":
        assert mixed.to_arrow(where=where).schema == mixed.to_arrow().schema
        assert mixed.to_arrow(where=where, nested=True).schema == mixed.to_arrow(nested=True).schema
        assert mixed.query(f"SELECT * WHERE {where}").schema == mixed.query("SELECT *").schema
    tagged = mixed.to_arrow(["_key"], prefix="order/", where="list_contains(tags, 'vip') AND len(tags) < 2")
    assert tagged.to_pylist() == [{"_key": "order/01"}]
    assert mixed.to_arrow(["total"], where="_key = 'user/00'").to_pylist() == [{"total": None}]
    with pytest.raises(kvorum.InvalidRequest, match="did you mean `total`"):
        mixed.to_arrow(["totl"], where="_key = 'user/00'")
    with mixed.lock("order/lock"):
        orders = mixed.to_arrow(prefix="order/")
    assert (orders.num_rows, orders.column_names) == (3, ["_key", "total", "tags"])


def test_frames_refuse_and_warn_as_queries_do(mixed: Keyspace, endpoints: list[str]) -> None:
    rows = [{"at": f"2024-01-31T09:30:00.{number:09}Z", "u": 2**53 + number, "n": number} for number in range(1, 13)]
    store_rows(mixed, "lossy", *rows, {"u": 0.5, "n": "n/a"})
    for condition, schema in (('year("at") > 0', "at:timestamp"), ("u > 0", "u:i64"), ("n > 3", "n:i64")):
        where = f"_key LIKE 'lossy/%' AND {condition}"
        with pytest.raises(kvorum.InvalidRequest, match="in the key `lossy/"):
            mixed.query(f"SELECT _key WHERE {where}")
        with pytest.raises(kvorum.InvalidRequest, match="in the key `lossy/"):
            mixed.to_arrow(["_key"], where=where)
        with pytest.raises(kvorum.InvalidRequest, match="in the key `lossy/"):
            list(mixed.scan("lossy/", where=condition))
        with pytest.warns(kvorum.DataWarning) as of_query:
            answer = mixed.query(f"SELECT _key WHERE {where}", schema=schema)
        with pytest.warns(kvorum.DataWarning) as of_frame:
            frame = mixed.to_arrow(["_key"], where=where, schema=schema)
        assert [str(it.message).splitlines()[-1] for it in of_frame] == [str(it.message) for it in of_query]
        assert kvorum.warnings_of(answer) == [str(of_query[0].message)]
        assert of_frame[0].filename == of_query[0].filename == __file__
        assert frame.sort_by("_key") == answer.sort_by("_key")
    assert mixed.to_arrow(["u", "at"], prefix="lossy/00").to_pylist() == [{"u": 2**53 + 1, "at": rows[0]["at"]}]

    command = {"keyspace": mixed.name, "prefix": "lossy/", "columns": ["at"], "schema": "at:timestamp"}
    with flight.connect(f"grpc://{endpoints[0]}") as node:
        chunks = list(node.do_get(flight.Ticket(json.dumps(command))))
    [warning] = json.loads(chunks[-1].app_metadata.to_pybytes())["warnings"]
    assert (warning["column"], warning["values"], warning["example"]) == ("at", 12, rows[0]["at"])


def test_documents_that_arrow_cannot_hold_stay_text(mixed: Keyspace) -> None:
    irregular = {"mix": "[1.5,true]", "wide": f"[{2**53 + 1},0.5]", "long": "[0.12345678901234567890]"}
    mixed.put("irregular", "{" + ",".join(f'"{name}":{text}' for name, text in irregular.items()) + "}")
    for name, text in irregular.items():
        with pytest.warns(kvorum.DataWarning, match="stays JSON text"):
            assert mixed.query(f"SELECT \"{name}\" WHERE _key = 'irregular'").to_pylist() == [{name: text}]


def test_pandas_keeps_large_integers_beside_nulls(mixed: Keyspace) -> None:
    store_rows(mixed, "ids", {"id": 2**62 + 1, "ok": True, "n": 1}, {"id": None, "ok": None, "n": 2})
    frame = mixed.to_pandas(["id", "ok", "n"], prefix="ids/").sort_values("n")
    assert [str(kind) for kind in frame.dtypes] == ["Int64", "boolean", "int64"]
    answer = mixed.query("SELECT id, n WHERE _key LIKE 'ids/%' ORDER BY n").to_pandas()
    assert frame["id"].tolist() == answer["id"].tolist() == [2**62 + 1, pandas.NA]


def test_index_is_created_used_listed_and_dropped(create: Create, endpoints: list[str]) -> None:
    users = create(shards=2)
    store_rows(users, "user", *[{"age": number % 10, "name": f"n{number}"} for number in range(50)], {"age": "old"})
    index = users.create_index("age", "i64")
    assert index == kvorum.IndexInfo(users.name, "age", "i64", True, 6, 6, 50, 1) and users.indexes() == [index]
    with pytest.raises(kvorum.InvalidRequest, match="`old` in the key `user/50`"):
        users.to_arrow(where="age = 7")
    users.delete("user/50")
    sevens = users.dataset(where="age = ?", parameters=[7])
    assert len(sevens.shards) == 1 and sevens.schema.names == ["_key", "age", "name"]
    assert sorted(sevens.to_arrow()["name"].to_pylist()) == ["n17", "n27", "n37", "n47", "n7"]
    with pytest.raises(ValueError, match="two arguments"):
        users.create_index("name:text")
    with pytest.raises(kvorum.Conflict):
        users.create_index("age", "i64")
    with pytest.raises(kvorum.InvalidRequest, match="integer"):
        users.create_index("name", "integer!")

    async def drop() -> None:
        async with await aio.connect(endpoints, timeout=30) as client:
            keyspace = client.keyspace(users.name)
            assert (await keyspace.query("SELECT * WHERE age IN ?", [[1, 2]])).num_rows == 10
            assert len(await keyspace.to_pandas(where="age = 1")) == 5
            await keyspace.drop_index("age")
            assert await keyspace.indexes() == []

    asyncio.run(drop())
    assert sevens.to_arrow().num_rows == 5
    with pytest.raises(kvorum.InvalidRequest, match="age"):
        users.drop_index("age")
