"""Arrow Flight, through plain pyarrow and through the package."""

import dataclasses
import json
import os
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, date, datetime, timedelta
from datetime import time as time_of_day
from decimal import Decimal
from pathlib import Path
from typing import Any

import duckdb
import pandas
import polars
import pyarrow as pa
import pytest
from distributed import Client as DaskClient
from distributed import LocalCluster
from pyarrow import flight

import kvorum
from kvorum import Client, Keyspace

Create = Callable[..., Keyspace]
Groups = dict[str, tuple[int, int]]


def command(**fields: object) -> flight.FlightDescriptor:
    return flight.FlightDescriptor.for_command(json.dumps(fields))


def rows_of(table: pa.Table) -> list[dict[str, Any]]:
    return sorted(table.to_pylist(), key=lambda row: row["_key"])


def test_plain_pyarrow_reads_each_shard_at_its_replicas(endpoints: list[str], flights: Keyspace) -> None:
    node = flight.connect(f"grpc://{endpoints[0]}")
    assert [b"flights"] in [info.descriptor.path for info in node.list_flights()]
    info = node.get_flight_info(flight.FlightDescriptor.for_path("flights"))
    assert info.schema == node.get_schema(info.descriptor).schema
    assert info.schema.names[:3] == ["_key", "year", "month"] and len(info.schema) == 20
    assert len(info.endpoints) == 4 and len({part.locations[0].uri for part in info.endpoints}) == 3
    for part in info.endpoints:
        assert sorted(it.uri.decode() for it in part.locations) == sorted(f"grpc+tcp://{it}" for it in endpoints)
    table = pa.concat_tables(flight.connect(it.locations[0]).do_get(it.ticket).read_all() for it in info.endpoints)
    table.validate(full=True)
    stored = [{"_key": entry.key.decode(), **json.loads(entry.value)} for entry in flights.scan()]
    typed = [{**row, "time_hour": datetime.fromisoformat(row["time_hour"])} for row in stored]
    assert rows_of(table) == rows_of(pa.Table.from_pylist(typed, info.schema))


def test_duckdb_and_polars_agree_with_kvctl(flights: Keyspace, by_carrier: Groups) -> None:
    database = duckdb.connect(config={"autoinstall_known_extensions": False, "autoload_known_extensions": False})
    database.register("flights", flights.dataset(["carrier", "dep_delay"]))
    for _ in range(2):
        rows = database.sql("SELECT carrier, count(*), sum(dep_delay) FROM flights GROUP BY 1").fetchall()
        assert {row[0]: row[1:] for row in rows} == by_carrier
    groups = flights.to_polars().group_by("carrier").agg(polars.len(), polars.sum("dep_delay"))
    assert {row[0]: row[1:] for row in groups.rows()} == by_carrier


def test_dask_workers_agree_with_kvctl(flights: Keyspace, by_carrier: Groups, tmp_path: Path) -> None:
    local: Any = LocalCluster
    options = {"host": "127.0.0.1", "dashboard_address": None, "local_directory": str(tmp_path)}
    # The scheduler serves HTTP even without a dashboard.
    cluster = local(n_workers=2, threads_per_worker=1, scheduler_kwargs={"dashboard_address": "127.0.0.1:0"}, **options)
    connect: Any = DaskClient
    with cluster, connect(cluster):
        frame = flights.to_dask()
        groups = frame.groupby("carrier")["dep_delay"].agg(["size", "sum"]).compute()
        assert frame.npartitions == 4 and len(frame) == 5_027
    assert {row[0]: row[1:] for row in groups.itertuples()} == by_carrier


def test_mirror_and_scan_give_the_same_filtered_columns(
    flights: Keyspace, create: Create, kvctl: Callable[..., bytes]
) -> None:
    whole, mirrored = flights.to_arrow(), create(shards=2, columnar=True)
    assert mirrored.load(whole) == 5_027
    gone = whole["_key"][0].as_py()
    mirrored.delete(gone)
    while kvctl("keyspace", "describe", mirrored.name).count(b"ready") < 6:
        time.sleep(0.05)
    kept = [row for row in rows_of(whole) if row["_key"] != gone]
    assert rows_of(mirrored.to_arrow()) == kept
    late = [row for row in kept if (row["dep_delay"] or 0) > 100 and row["origin"] == "JFK"]
    for keyspace in (flights, mirrored):
        where = f"dep_delay > 100 and origin = 'JFK' and _key <> '{gone}'"
        table = keyspace.to_arrow(["tailnum", "_key", "dep_delay"], where=where)
        assert table.column_names == ["tailnum", "_key", "dep_delay"]
        assert rows_of(table) == [{name: row[name] for name in table.column_names} for row in late]
        assert keyspace.to_arrow(["dest"], where="month = 13").num_rows == 0
        july = keyspace.to_arrow(["_key"], prefix="2013-07")["_key"].to_pylist()
        assert sorted(july) == [entry.key.decode() for entry in sorted(keyspace.scan("2013-07"))]


def test_frames_read_during_transfers_sum_to_the_total(client: Client, create: Create) -> None:
    bank = create(shards=4, leaders="spread")
    bank.put_many({f"account{number}": "100" for number in range(32)})
    stop = threading.Event()

    def transfer() -> int:
        count = 0
        while not stop.is_set():
            giver, taker = f"account{count % 32}", f"account{(count + 5) % 32}"
            client.transaction().increment(bank, giver, -count).increment(bank, taker, count).commit()
            count += 1
        return count

    with ThreadPoolExecutor(1) as threads:
        transfers = threads.submit(transfer)
        try:
            lazy = bank.to_dask(["_value"])
            seen = set()
            while len(seen) < 5 and not transfers.done():
                balances = bank.to_polars().sort("_key")["_value"]
                assert balances.sum() == 3_200
                seen.add(tuple(balances))
            assert lazy["_value"].sum().compute(scheduler="sync") == 3_200
        finally:
            stop.set()
    assert transfers.result() >= 3


def test_reads_stay_at_their_moment_and_fail_if_they_lose_it(create: Create, kvctl: Callable[..., bytes]) -> None:
    keyspace = create(shards=2)
    keyspace.put("a", "1")
    snapshot = kvctl("snapshot", "create", "-k", keyspace.name, "-q").decode().split()[0]
    planned = keyspace.dataset(["_value"])
    keyspace.put("a", "2")
    assert planned.pinned().to_arrow()["_value"].to_pylist() == [1]
    assert planned.to_arrow()["_value"].to_pylist() == [2]
    assert keyspace.to_arrow(["_value"], at=snapshot)["_value"].to_pylist() == [1]
    assert keyspace.to_arrow(["_value"], at=timedelta(0))["_value"].to_pylist() == [2]
    for moment in (timedelta(days=1), datetime(2020, 1, 1, tzinfo=UTC), "yesterday"):
        with pytest.raises(kvorum.KvorumError):
            keyspace.to_arrow(at=moment)
    kvctl("snapshot", "release", snapshot)
    shard = planned.shards[0]
    lost = dataclasses.replace(shard, ticket=json.dumps(json.loads(shard.ticket) | {"snapshot": snapshot}).encode())
    with pytest.raises(kvorum.KvorumError, match="per_shard"):
        lost.read()
    weaker = keyspace.dataset(["_value"], per_shard=True).pinned()
    keyspace.put("a", "3")
    assert weaker.to_arrow()["_value"].to_pylist() == [3]
    assert keyspace.query("SELECT _value", per_shard=True).to_pylist() == [{"_value": 3}]


def test_one_schema_holds_the_values_of_all_shards(create: Create) -> None:
    keyspace = create(shards=3)
    assert keyspace.to_arrow().column_names == ["_key"]
    keyspace.load({"_key": [f"row{number}" for number in range(2_000)], "n": range(2_000), "x": [1] * 2_000})
    odd = {"n": "many", "x": 0.5, 'a "b", c': True, "user": {"age": 7}, "tags": [1], "": 1}
    keyspace.put_many({"odd": json.dumps(odd), b"\xff": b"\x00"})
    table = keyspace.to_arrow(["_key", *odd])
    rows = {row.pop("_key"): row for row in table.to_pylist()}
    assert rows["odd"] == {**odd, "user": '{"age": 7}', "tags": "[1]"}
    assert (rows["row7"]["n"], rows["row7"]["x"], len(rows)) == ("7", 1.0, 2_002) and "\\xff" in rows
    raw = keyspace.to_arrow(raw=True, start=b"\xf0").to_pylist()
    assert [(row["key"], row["value"], row["expires"]) for row in raw] == [(b"\xff", b"\x00", None)]
    keyspace.delete(b"\xff")
    assert keyspace.to_arrow(["user.age"], where="x < 1").to_pylist() == [{"user.age": 7}]
    with pytest.warns(kvorum.DataWarning, match="`n`: 1 value"):
        assert keyspace.to_arrow(["n"], schema="n:i64")["n"].null_count == 1
    planned = keyspace.dataset(["x"])
    keyspace.put("late", '{"x": "text"}')
    with pytest.raises(kvorum.InvalidRequest, match="cannot be read as f64, such as `text` in the key `late`"):
        planned.to_arrow()


def test_large_values_come_in_batches_that_default_clients_accept(create: Create) -> None:
    keyspace = create(columnar=True)
    keyspace.load({"_key": range(24), "text": ["x" * 500_000] * 24})
    batches = list(keyspace.dataset().to_reader())
    assert sum(map(len, batches)) == 24 and max(batch.nbytes for batch in batches) < 4 << 20


def test_load_stores_json_or_bytes_and_the_last_duplicate_wins(client: Client, store: Keyspace, create: Create) -> None:
    columns = {
        "id": ["load/a", "load/b", "load/a"],
        "small": pa.array([0, None, 255], pa.uint8()),
        "x": [0.0, float("nan"), 1e300],
        "price": [None, None, Decimal("-0.05")],
        "day": [None, None, date(2013, 7, 4)],
        "at": [None, None, datetime(2013, 7, 4, 10, 0, 0, 5, UTC)],
        "kind": pa.array(["a", None, 'é"\n']).dictionary_encode(),
        "nested": [None, {"list": []}, {"list": [True, None]}],
    }
    expected = {"id": "load/a", "small": 255, "x": 1e300, "price": -0.05, "day": "2013-07-04T00:00:00Z"}
    expected |= {"at": "2013-07-04T10:00:00.000005Z", "kind": 'é"\n', "nested": {"list": [True, None]}}
    for data in (pa.table(columns), polars.DataFrame(pa.table(columns))):
        assert store.load(data, key="id", ttl=3_600, allow_duplicates=True) == 3
        entry = store.entry("load/a")
        assert entry is not None and entry.expires is not None and json.loads(entry.value) == expected
        store.delete("load/a")
    leaderless = client.keyspace(create(mode="ap", shards=2).name, ack="all")
    frame = pandas.DataFrame({"key": [b"\xff%d" % number for number in range(300)], "value": b"\x00"})
    assert leaderless.load(frame[frame.index % 3 > 0], raw=True) == 200
    assert leaderless.to_arrow(raw=True)["value"].to_pylist() == [b"\x00"] * 200


def test_load_refuses_keys_that_repeat_across_batches(store: Keyspace) -> None:
    part = pa.table({"key": [f"repeated/{number}" for number in range(10)], "value": ["v"] * 10})
    table = pa.concat_tables([part, part.slice(7)])
    with pytest.raises(kvorum.InvalidRequest, match=r"'repeated/7'.*allow_duplicates.*no row was stored"):
        store.load(table, raw=True)
    assert store.get("repeated/0") is None
    with pytest.raises(kvorum.OutcomeUnknown, match=r"'repeated/7'.*earlier rows may be stored"):
        store.load(table.to_reader(), raw=True)
    assert store.load(table, raw=True, allow_duplicates=True) == 13


def test_types_that_json_lacks_are_stored_as_text(store: Keyspace) -> None:
    months = pandas.PeriodIndex(["2024-01", None], freq="M")
    identifier = "00112233-4455-6677-8899-aabbccddeeff"
    columns = {
        "period": (months, "2024-01"),
        "category": (pandas.Categorical(months), "2024-01"),
        "bin": (pandas.cut([1, 99], [0, 5]), {"left": 0, "right": 5}),
        "time": ([time_of_day(9, 30), None], "09:30:00"),
        "duration": ([timedelta(minutes=5), None], "PT300S"),
        "uuid": ([uuid.UUID(identifier), None], identifier),
        "nanos": ([pandas.Timestamp(1, tz="UTC"), None], "1970-01-01T00:00:00.000000001Z"),
    }
    frame = pandas.DataFrame({"_key": ["types/a", "types/b"]} | {name: it[0] for name, it in columns.items()})
    assert store.load(frame) == 2
    stored = [json.loads(entry.value) for entry in store.scan("types/")]
    assert stored == [{name: it[1] for name, it in columns.items()}, dict.fromkeys(columns)]
    keys = pa.array([uuid.UUID(identifier).bytes], pa.uuid())
    store.load(pa.table({"_key": keys, "flag": pa.array([2], pa.int8()).cast(pa.bool8())}))
    assert store.get(identifier) == b'{"flag":true}'


def test_failed_load_says_what_was_stored(client: Client, store: Keyspace) -> None:
    month = pa.array(pandas.period_range("2024-01", periods=1, freq="M").array)
    nested_month = pa.StructArray.from_arrays([month], ["month"])
    refusals: list[tuple[str, dict[str, Any]]] = [
        ("no column `_key`", {"a": [1]}),
        ("key is null", {"_key": ["refused/a", None]}),
        ("`span`, whose type", {"_key": ["refused/a"], "span": [pa.MonthDayNano([1, 0, 0])]}),
        ("`month` of the extension type `pandas.period`", {"_key": ["refused/a"], "nested": nested_month}),
        ("not UTF-8", {"_key": ["refused/a"], "bytes": [b"\xff"]}),
        ("infinite", {"_key": ["refused/a"], "x": [float("inf")]}),
        ("value_bytes_max", {"_key": ["refused/a"], "text": ["x" * (2 << 20)]}),
        ("key", {"_key": ["refused/a", ""]}),
    ]
    for text, columns in refusals:
        with pytest.raises(kvorum.InvalidRequest, match=f"{text}.*no row was stored"):
            store.load(columns)
    with pytest.raises(kvorum.InvalidRequest, match="nowhere") as refusal:
        client.keyspace("nowhere").load({"_key": ["a"]})
    assert refusal.value.reason == "UNKNOWN_KEYSPACE"
    with pytest.raises(kvorum.OutcomeUnknown, match="the first 1 rows are stored"):
        store.load(pa.concat_tables([pa.table({"_key": ["refused/b"]}), pa.table({"_key": [""]})]))
    assert [entry.key for entry in store.scan("refused/")] == [b"refused/b"]

    def broken_source() -> Iterator[pa.RecordBatch]:
        yield pa.record_batch({"_key": ["broken/a"]})
        raise OSError("the file is gone")

    with pytest.raises(kvorum.OutcomeUnknown, match="the file is gone"):
        store.load(pa.RecordBatchReader.from_batches(pa.schema({"_key": pa.string()}), broken_source()))
    assert store.get("broken/a") == b"{}"


def test_bad_requests_are_refused_with_their_cause(endpoints: list[str], flights: Keyspace) -> None:
    node = flight.connect(f"grpc://{endpoints[0]}")
    descriptors = [
        ("names no keyspace", flight.FlightDescriptor.for_path("a", "b")),
        ("names no keyspace", flight.FlightDescriptor.for_command("SELECT 1")),
        ("not a valid command", flight.FlightDescriptor.for_command('{"prefix":' + "[" * 100_000)),
        ("unknown field `colums`", command(keyspace="flights", colums=[])),
        ("nowhere", command(keyspace="nowhere")),
        ("carrier", command(keyspace="flights", columns=["carier"])),
        ("twice", command(keyspace="flights", columns=["day", "day"])),
        ("columns_max", command(keyspace="flights", columns=[str(number) for number in range(501)])),
        ("raw", command(keyspace="flights", columns=["day"], raw=True)),
        ("where", command(keyspace="flights", filter="day >")),
        ("level", command(keyspace="flights", level="fresh")),
        ("quorum", command(keyspace="flights", level="quorum")),
    ]
    for text, descriptor in descriptors:
        with pytest.raises(pa.ArrowException, match=text):
            node.get_flight_info(descriptor)
    good = json.loads(node.get_flight_info(command(keyspace="flights", filter="day = 1")).endpoints[0].ticket.ticket)
    changes = [{"shard": 0}, {"shard": 1 << 60}, {"columns": []}, {"columns": [["day", "i7"]]}, {"filter_types": ["?"]}]
    for ticket in [b"", b"\xff", *(json.dumps(good | change).encode() for change in changes)]:
        with pytest.raises(pa.ArrowInvalid, match=r"ticket|types"):
            node.do_get(flight.Ticket(ticket)).read_all()
    table, options = (
        pa.table({"_key": ["a"]}),
        flight.FlightCallOptions(write_options=pa.ipc.IpcWriteOptions(compression="zstd")),
    )
    with (
        pytest.raises(pa.ArrowInvalid, match="compressed"),
        node.do_put(command(keyspace="flights"), table.schema, options)[0] as writer,
    ):
        writer.write_table(table)
    with pytest.raises(pa.ArrowNotImplementedError, match="DoGet"):
        node.list_actions()


def test_tls_and_grants_apply_to_every_call(kvctl: Callable[..., bytes]) -> None:
    address, files = os.environ["KVORUM_TEST_SECURED"], Path(os.environ["KVORUM_TEST_CERTIFICATES"])
    ca, certificate, key = files / "ca.pem", files / "root.pem", files / "root.key"
    as_root = ("-e", address, "--cacert", str(ca), "--cert", str(certificate), "--key-file", str(key))
    for arguments in (
        "auth enable",
        "auth role add app",
        "auth grant app read,write -k default --prefix app/",
        "auth user add app --roles app",
    ):
        kvctl(*as_root, *arguments.split())
    token = kvctl(*as_root, "auth", "token", "create", "--for", "app", "--ttl", "1h").decode()
    root = kvorum.connect(address, ca=ca, certificate=certificate, key=key, timeout=30).keyspace("default")
    client = kvorum.connect(address, ca=ca, token=token, timeout=30)
    app = client.keyspace("default")
    root.put("secret", '{"n": 0}')
    assert app.load({"_key": ["app/a"], "n": [1]}) == 1
    assert app.to_arrow(prefix="app/").to_pylist() == [{"_key": "app/a", "n": 1}]
    whole, own = root.dataset(), app.dataset(prefix="app/")
    assert whole.to_arrow().num_rows == 2 and token.strip() not in repr(own)
    borrowed = type(own.shards[0])(own.shards[0].settings, whole.shards[0].ticket, [address], "")
    denied: list[Callable[[], object]] = [
        borrowed.read,
        app.to_arrow,
        lambda: app.get("secret"),
        lambda: app.load({"_key": ["secret"]}),
        lambda: kvorum.connect(address, ca=ca, user="app", password="wrong"),
        lambda: kvorum.connect(address),
    ]
    for call in denied:
        with pytest.raises(kvorum.Denied):
            call()
    client.set_token("wrong")
    with pytest.raises(kvorum.Denied):
        app.to_arrow(prefix="app/")
    node = flight.connect(f"grpc+tls://{address}", tls_root_certs=ca.read_bytes())
    signed = flight.FlightCallOptions(headers=[(b"authorization", f"Bearer {token.strip()}".encode())])
    info = node.get_flight_info(command(keyspace="default", prefix="app/"), signed)
    assert info.endpoints[0].locations[0].uri == f"grpc+tls://{address}".encode()
    with pytest.raises(flight.FlightUnauthenticatedError):
        node.do_get(info.endpoints[0].ticket)
