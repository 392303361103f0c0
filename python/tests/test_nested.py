"""Arrays and objects as Arrow lists and structs, and the way from a refused statement to DuckDB."""

import dataclasses
import json
import subprocess
import textwrap
import time
from collections.abc import Callable
from typing import Any

import duckdb
import pyarrow as pa
import pytest
from pyarrow import flight

import kvorum
from kvorum import Keyspace

Create = Callable[..., Keyspace]

ORDERS = {
    "a": {"tags": ["gift", "promo"], "customer": {"id": 7, "note": 1}, "items": [{"price": 2}, None]},
    "b": {"tags": [], "customer": {"id": 2**53 + 1, "note": "x", "vip": True}, "items": [{"price": 0.5}]},
    "c": {"tags": None},
}
ROWS = [
    {"_key": "a", **ORDERS["a"], "customer": {"id": 7, "note": "1", "vip": None}},
    {"_key": "b", **ORDERS["b"], "customer": {"id": 2**53 + 1, "note": '"x"', "vip": True}},
    {"_key": "c", "tags": None, "customer": None, "items": None},
]


def filled(keyspace: Keyspace) -> Keyspace:
    keyspace.put_many({key: json.dumps(order) for key, order in ORDERS.items()})
    return keyspace


def rows_of(table: pa.Table) -> list[dict[str, Any]]:
    table.validate(full=True)
    return sorted(table.to_pylist(), key=lambda row: row["_key"])


@pytest.fixture(scope="module")
def orders(create: Create) -> Keyspace:
    return filled(create(shards=4))


def test_only_a_nested_ticket_gives_lists_and_structs(orders: Keyspace, endpoints: list[str]) -> None:
    node = flight.connect(f"grpc://{endpoints[0]}")
    command = json.dumps({"keyspace": orders.name, "nested": True})
    table = node.do_get(flight.Ticket(command)).read_all()
    assert rows_of(table) == ROWS
    assert node.get_schema(flight.FlightDescriptor.for_command(command)).schema == table.schema
    flat = node.do_get(flight.Ticket(json.dumps({"keyspace": orders.name}))).read_all()
    assert rows_of(flat)[0]["tags"] == '["gift", "promo"]'
    assert b"nested" not in orders.dataset(nested=False).shards[0].ticket


def test_all_shards_and_frames_share_one_type(orders: Keyspace) -> None:
    assert rows_of(orders.dataset(nested=True).to_reader().read_all()) == ROWS
    assert rows_of(orders.to_arrow(nested=True, schema="tags:json")) == ROWS
    assert orders.to_polars(nested=True).sort("_key").to_dicts() == ROWS
    assert orders.to_pandas(nested=True).sort_values("_key").to_dict("records") == ROWS
    assert orders.to_dask(nested=True)["tags"].count().compute(scheduler="sync") == 2
    chosen = orders.to_arrow(["tags", "customer"], nested=True, where="len(tags) = ?", parameters=[2])
    assert chosen.to_pylist() == [{"tags": ["gift", "promo"], "customer": ROWS[0]["customer"]}]
    assert orders.dataset(["tags"], nested=True, schema="tags:text").schema.types == [pa.string()]


def test_plan_outlasts_a_split_and_drops_no_later_member(create: Create, kvctl: Callable[..., bytes]) -> None:
    keyspace = filled(create(shards=1, columnar=True))
    while kvctl("keyspace", "describe", keyspace.name).count(b"ready") < 3:
        time.sleep(0.05)
    planned = keyspace.dataset(nested=True)
    keyspace.put("c", '{"customer": {"city": "Oslo"}}')
    assert rows_of(planned.pinned().to_arrow()) == ROWS
    deadline = time.monotonic() + 60
    while True:
        try:
            kvctl("shard", "split", str(json.loads(planned.shards[0].ticket)["shard"]), "--at", "b")
            break
        except subprocess.CalledProcessError:
            # A new shard serves before it may be split.
            assert time.monotonic() < deadline
            time.sleep(0.1)
    assert rows_of(planned.pinned().to_arrow()) == ROWS
    with pytest.raises(kvorum.InvalidRequest, match="`customer` has got new members"):
        planned.to_arrow()
    assert rows_of(keyspace.to_arrow(nested=True))[2]["customer"]["city"] == "Oslo"


def test_invalid_and_oversized_reads_are_refused(orders: Keyspace, store: Keyspace) -> None:
    with pytest.raises(kvorum.InvalidRequest, match="does not apply to a raw read"):
        orders.dataset(raw=True, nested=True)
    shard = orders.dataset(nested=True).shards[0]
    for nested in ({"_key": {"list": "text"}}, {"tags": {"struct": {}}}, {"tags": "unknown"}):
        ticket = json.dumps(json.loads(shard.ticket) | {"nested": nested}).encode()
        with pytest.raises(kvorum.InvalidRequest, match="take the tickets from GetFlightInfo"):
            dataclasses.replace(shard, ticket=ticket).read()
    store.put("nested/sparse", json.dumps({"items": [dict.fromkeys(range(500), 1)] + [{}] * 34_000}))
    with pytest.raises(kvorum.KvorumError, match="nested_row_bytes_max"):
        store.to_arrow(["items"], prefix="nested/", nested=True)


def test_lines_of_a_refusal_run_the_statement(orders: Keyspace, create: Create, endpoints: list[str]) -> None:
    users = create(shards=1)
    users.put("7", '{"id": 7, "name": "Ann"}')
    for statement, expected in {
        f'SELECT name, unnest(tags) FROM "{orders.name}" JOIN "{users.name}" u ON customer.id = u.id ORDER BY 2': [
            ("Ann", "gift"),
            ("Ann", "promo"),
        ],
        f'SELECT sum(len(tags)) OVER () FROM "{orders.name}"': [(2,)] * 3,
    }.items():
        with pytest.raises(kvorum.InvalidRequest, match="are not supported") as refusal:
            orders.query(statement)
        lines = str(refusal.value).splitlines()[1:-1]
        exec(textwrap.dedent("\n".join(lines)).replace("HOST:PORT", endpoints[0]), {})
        assert duckdb.sql(statement).fetchall() == expected
        for keyspace in (orders, users):
            duckdb.unregister(keyspace.name)
