"""Flight SQL, through the unmodified ADBC driver, from pandas, Polars and DuckDB."""

import json
import os
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path

import adbc_driver_manager
import duckdb
import numpy
import pandas
import polars
import pyarrow as pa
import pytest
from adbc_driver_flightsql import dbapi
from pyarrow import flight

# Two million rows take a minute to load, so only `./dev engines` has them.
USERS = 2_000_000 if "KVORUM_TEST_ENGINES" in os.environ else 10_000

ORDERS = [
    {"id": 1, "tags": ["gift", "promo"], "customer": {"id": 7}, "size": 3},
    {"id": 2, "tags": ["gift"], "customer": {"id": 8}, "size": "NA"},
    {"id": 3, "tags": [], "customer": {"id": 7}, "size": 4},
]


def connect(address, **headers):
    options = {f"adbc.flight.sql.rpc.call_header.kvorum-{name}": value for name, value in headers.items()}
    return dbapi.connect(f"grpc://{address}", db_kwargs=options, autocommit=True)


def fetch(connection, sql, parameters=None):
    with connection.cursor() as cursor:
        return cursor.execute(sql, parameters).fetch_arrow_table()


def tables(connection, **filters):
    [catalog] = connection.adbc_get_objects(**filters).read_all().to_pylist()
    found = [table for schema in catalog["catalog_db_schemas"] for table in schema["db_schema_tables"]]
    return {table["table_name"]: [it["column_name"] for it in table["table_columns"] or []] for table in found}


@pytest.fixture(scope="module")
def connection(client, endpoints):
    client.create_keyspace("shoporders", shards=2)
    for order in ORDERS:
        client.keyspace("shoporders").put(str(order["id"]), json.dumps(order))
    with connect(endpoints[0]) as opened:
        yield opened


def test_pandas_gets_the_top_ten_users(connection, create):
    ids = numpy.arange(USERS) * 1_000_003
    top = ids[:: USERS // 10]
    visitors = numpy.concatenate([ids, numpy.repeat(top, range(10, 0, -1))])
    visits = create(replicas=1)
    visits.load(pa.table({"_key": numpy.arange(len(visitors)), "user_id": visitors}))
    sql = f'SELECT user_id, count(*) AS n FROM "{visits.name}" GROUP BY 1 ORDER BY 2 DESC LIMIT 10'
    assert pandas.read_sql(sql, connection).to_dict("list") == {"user_id": list(top), "n": list(range(11, 1, -1))}


def test_duckdb_unnests_arrays_and_joins_them_with_a_file(connection, tmp_path):
    (tmp_path / "tags.csv").write_text("tag,label\ngift,Present\npromo,Offer\n")
    orders = fetch(connection, "SELECT tags, customer FROM shoporders")
    joined = f"""SELECT label, sum(customer.id) FROM orders, unnest(tags) AS t(tag)
                 JOIN '{tmp_path}/tags.csv' USING (tag) GROUP BY 1 ORDER BY 1"""
    assert duckdb.from_arrow(orders).query("orders", joined).fetchall() == [("Offer", 7), ("Present", 15)]


def test_frames_agree_with_kvctl(connection, by_carrier):
    sql = "SELECT carrier, count(*), sum(dep_delay) FROM flights GROUP BY 1"
    assert {row[0]: row[1:] for row in polars.read_database(sql, connection).rows()} == by_carrier
    sql = "SELECT dest FROM flights WHERE carrier = ?"
    for carrier, rows in (("UA", by_carrier["UA"][0]), ("none", 0)):
        assert polars.read_database(sql, connection, execute_options={"parameters": [carrier]}).shape == (rows, 1)
    assert sorted(pandas.read_sql("shoporders", connection)["id"]) == [1, 2, 3]


def test_large_result_comes_in_small_batches(connection, flights):
    table = fetch(connection, "SELECT _key, lpad(dest, 1000, '.') AS padded FROM flights ORDER BY _key")
    keys = table["_key"].to_pylist()
    assert len(keys) == 5_027 and keys == sorted(set(keys))
    assert max(batch.nbytes for batch in table.to_batches()) < 2 << 20


def test_parameters_keep_their_types(connection):
    moment = datetime(2024, 1, 31, 9, 30, 0, 1, UTC)
    values = [None, True, -(2**62), 0.1 + 0.2, float("-inf"), 'O\'Hara "é"', Decimal("-12.50")]
    values += [moment, date(1969, 1, 31), time(9, 30, 0, 250), timedelta(seconds=-1.5)]
    with connection.cursor() as cursor:
        for value in values:
            assert cursor.execute("SELECT ? AS x", [value]).fetchall() == [(value,)]
        sql = "SELECT id FROM shoporders WHERE id IN $2 AND id > $1 ORDER BY id"
        assert cursor.execute(sql, [0, [1, 3]]).fetchall() == [(1,), (3,)]
        assert cursor.execute(sql, [1, [1, 2]]).fetchall() == [(2,)]


def test_statement_runs_without_being_prepared(connection):
    with adbc_driver_manager.AdbcStatement(connection.adbc_connection) as statement:
        statement.set_sql_query("SELECT count(*) AS n FROM shoporders")
        assert pa.schema(statement.execute_schema()).types == [pa.int64()]
        assert pa.table(statement.execute_query()[0]).to_pylist() == [{"n": 3}]


def test_ticket_works_on_every_node_and_reads_the_present(connection, create, endpoints):
    keyspace = create(mode="ap", write_ack="quorum")
    keyspace.put("a", '{"n": 1}')
    with connection.cursor() as cursor:
        [ticket], _ = cursor.adbc_execute_partitions(f'SELECT n + ? FROM "{keyspace.name}"', [1])
    keyspace.put("a", '{"n": 1.5}')
    for address in endpoints:
        with connect(address) as other, other.cursor() as cursor:
            cursor.adbc_read_partition(ticket)
            assert cursor.fetchall() == [(2.5,)]


def test_tables_are_listed_with_their_columns(client, connection):
    client.create_keyspace("shopsets", mode="ap", merge="set")
    # The node answers this only once it knows the keyspace.
    with pytest.raises(dbapi.Error, match=r"\bsets?\b"):
        fetch(connection, "SELECT * FROM shopsets")
    columns = ["id", "tags", "customer.id", "size"]
    assert tables(connection, table_name_filter="shop_%s") == {"shoporders": columns, "shopsets": []}
    assert fetch(connection, "DESCRIBE shoporders")["column_name"].to_pylist() == columns
    assert connection.adbc_get_table_schema("shoporders").field("tags").type == pa.list_(pa.string())
    assert tables(connection, db_schema_filter="other") == tables(connection, table_types_filter=["VIEW"]) == {}
    with pytest.raises(dbapi.Error, match="NOT_FOUND"):
        connection.adbc_get_table_schema("nowhere")
    assert connection.adbc_get_table_types() == ["TABLE"]
    assert connection.adbc_get_info()["vendor_name"] == "Kvorum"


def test_headers_choose_the_read_and_only_a_schema_makes_values_null(client, connection, create, endpoints):
    sql = "SELECT sum(size) AS n FROM shoporders"
    with pytest.raises(dbapi.Error, match="`NA` in the key"):
        fetch(connection, sql)
    count = "SELECT count(*) FROM shoporders"
    assert json.loads(fetch(connection, count).schema.metadata[b"kvorum.scope"])["across_shards"]
    with connect(endpoints[0], **{"per-shard": "true"}) as other:
        assert not json.loads(fetch(other, count).schema.metadata[b"kvorum.scope"])["across_shards"]
    with connect(endpoints[0], level="local", schema="size:f64") as other:
        schema = fetch(other, sql).schema
        assert schema.types == [pa.float64()] and not json.loads(schema.metadata[b"kvorum.scope"])["across_shards"]
        assert "`NA`" in json.loads(schema.metadata[b"kvorum.warnings"])[0]
    assert fetch(connection, "SELECT * FROM shoporders WHERE id > 9").schema == fetch(connection, "SELECT * FROM shoporders").schema
    keyspace = create()
    keyspace.put("a", '{"n": 1}')
    with client.snapshot(keyspace) as snapshot, connect(endpoints[0], at=snapshot.id) as past:
        keyspace.put("a", '{"n": 2}')
        assert fetch(past, f'SELECT n FROM "{keyspace.name}"').to_pylist() == [{"n": 1}]
    with connect(endpoints[0], at="soon") as other, pytest.raises(dbapi.Error, match="kvorum-at"):
        fetch(other, sql)


def test_refusals_name_their_cause(connection):
    for text, sql, parameters in [
        ("nowhere", "SELECT a FROM nowhere", None),
        ("FROM must name a keyspace", "SELECT a", None),
        ("FROM must name a keyspace", "SELECT * FROM 'orders.csv'", None),
        ("DuckDB", "SELECT * FROM shoporders JOIN flights USING (id)", None),
        ("SELECT", "DELETE FROM shoporders", None),
        ("no value was given", "SELECT ?, ?", [1]),
        ("more than one row", "SELECT ?", pa.record_batch({"0": [1, 2]})),
        ("statement_bytes_max", "SELECT ?", ["x" * (1 << 20)]),
    ]:
        with pytest.raises(dbapi.ProgrammingError, match=text):
            fetch(connection, sql, parameters)
    with connection.cursor() as cursor, pytest.raises(dbapi.NotSupportedError, match="read-only"):
        cursor.executescript("DELETE FROM shoporders")
    assert fetch(connection, "SELECT id FROM shoporders").num_rows == 3


def test_passwords_tokens_and_grants_apply(kvctl, tmp_path):
    address = os.environ["KVORUM_TEST_SECURED"]
    files = Path(os.environ["KVORUM_TEST_CERTIFICATES"])

    def as_root(arguments):
        identity = f"-e {address} --cacert {files}/ca.pem --cert {files}/root.pem --key-file {files}/root.key"
        return kvctl(*identity.split(), *arguments.split()).decode().strip()

    def sign_in(options):
        trust = {"adbc.flight.sql.client_option.tls_root_certs": (files / "ca.pem").read_text()}
        return dbapi.connect(f"grpc+tls://{address}", db_kwargs=trust | options, autocommit=True)

    # With the name, its base64 needs padding, which the driver leaves out.
    password = "long enough"
    (tmp_path / "password").write_text(password)
    as_root("auth enable")
    as_root("keyspace create reports")
    as_root("auth role add analyst")
    as_root("auth grant analyst read -k reports")
    as_root("auth grant analyst read -k default --prefix app/")
    as_root(f"auth user add anna --roles analyst --new-password-file {tmp_path}/password")
    token = {"adbc.flight.sql.authorization_header": "Bearer " + as_root("auth token create --for anna --ttl 1h")}
    count = "SELECT count(*) AS n FROM reports"
    for options in ({"username": "anna", "password": password}, token):
        with sign_in(options) as anna:
            assert fetch(anna, count).to_pylist() == fetch(anna, "SELECT ? AS n", [0]).to_pylist() == [{"n": 0}]
            assert list(tables(anna)) == ["reports"]
            for keyspace in ("default", "nowhere"):
                with pytest.raises(dbapi.Error, match="UNAUTHORIZED"):
                    fetch(anna, f'SELECT * FROM "{keyspace}"')
    with flight.connect(f"grpc+tls://{address}", tls_root_certs=(files / "ca.pem").read_bytes()) as client:
        session = flight.FlightCallOptions(headers=[client.authenticate_basic_token("anna", password)])
        assert [b"reports"] in [info.descriptor.path for info in client.list_flights(options=session)]
    for options in ({"username": "anna", "password": "wrong"}, {}):
        with pytest.raises(dbapi.Error, match="UNAUTHENTICATED"), sign_in(options) as stranger:
            fetch(stranger, count)
    with sign_in(token) as anna, anna.cursor() as cursor:
        assert cursor.execute(count).fetchall() == [(0,)]
        as_root("auth revoke analyst read -k reports")
        with pytest.raises(dbapi.Error, match="UNAUTHORIZED"):
            cursor.execute(count)
