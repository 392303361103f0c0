"""TPC-H's queries 1 and 6 over a small generated `lineitem` give DuckDB's answers."""

import csv
import random
from datetime import date, timedelta
from decimal import Decimal
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from answers import Row, are_same_rows, ask_duckdb, ask_kvctl, connect_duckdb, kvctl, sources, wait_for_mirrors

import kvorum

QUERIES = {
    "q1": """
        SELECT l_returnflag, l_linestatus, sum(l_quantity) AS sum_qty, sum(l_extendedprice) AS sum_base_price,
            sum(l_extendedprice * (1 - l_discount)) AS sum_disc_price,
            sum(l_extendedprice * (1 - l_discount) * (1 + l_tax)) AS sum_charge,
            avg(l_quantity) AS avg_qty, avg(l_extendedprice) AS avg_price, avg(l_discount) AS avg_disc,
            count(*) AS count_order
        FROM {t}
        WHERE l_shipdate <= DATE '1998-12-01' - INTERVAL '90' DAY
        GROUP BY l_returnflag, l_linestatus
        ORDER BY l_returnflag, l_linestatus""",
    "q6": """
        SELECT sum(l_extendedprice * l_discount) AS revenue
        FROM {t}
        WHERE l_shipdate >= DATE '1994-01-01' AND l_shipdate < DATE '1994-01-01' + INTERVAL '1' YEAR
            AND l_discount BETWEEN 0.06 - 0.01 AND 0.06 + 0.01 AND l_quantity < 24""",
}
MONEY = pa.decimal128(15, 2)
SCHEMA = pa.schema(
    {
        "l_orderkey": pa.int64(),
        "l_quantity": MONEY,
        "l_extendedprice": MONEY,
        "l_discount": MONEY,
        "l_tax": MONEY,
        "l_returnflag": pa.string(),
        "l_linestatus": pa.string(),
        "l_shipdate": pa.date32(),
    }
)
CENT = Decimal("0.01")


def line_item(number: int, rng: random.Random) -> Row:
    quantity = rng.randint(1, 50)
    shipped = date(1992, 1, 2) + timedelta(days=rng.randrange(2_526))
    # The days at and beside the bounds of both queries.
    if number % 10 == 0:
        shipped = rng.choice([date(1993, 12, 31), date(1994, 12, 31), date(1998, 9, 2)]) + timedelta(rng.randrange(2))
    is_open = shipped > date(1995, 6, 17)
    return (
        number,
        quantity * 100 * CENT,
        quantity * rng.randint(90_000, 200_000) * CENT,
        rng.randint(0, 10) * CENT,
        rng.randint(0, 8) * CENT,
        "N" if is_open or rng.random() < 0.05 else rng.choice("AR"),
        "O" if is_open else "F",
        shipped,
    )


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Holds `lineitem.csv` and `lineitem.parquet`."""
    folder = tmp_path_factory.mktemp("tpch")
    rng = random.Random(1)
    rows = [line_item(number, rng) for number in range(3_000)]
    with (folder / "lineitem.csv").open("w", newline="") as file:
        csv.writer(file).writerows([SCHEMA.names, *rows])
    table = pa.Table.from_pylist([dict(zip(SCHEMA.names, row, strict=True)) for row in rows], SCHEMA)
    pq.write_table(table, folder / "lineitem.parquet", row_group_size=1_000)
    return folder


def expected_rows(query: str, folder: Path) -> list[Row]:
    rows = ask_duckdb(connect_duckdb(), QUERIES[query].format(t=f"'{folder}/lineitem.parquet'")).rows
    assert len(rows) == {"q1": 4, "q6": 1}[query] and None not in rows[0]
    return rows


def check(query: str, table: str, folder: Path) -> list[Row]:
    answer = ask_kvctl(QUERIES[query].format(t=table))
    assert (answer.refusal, answer.warnings) == (None, [])
    expected = expected_rows(query, folder)
    assert are_same_rows(answer.rows, expected), (table, answer.rows, expected)
    return answer.rows


@pytest.mark.parametrize("query", QUERIES)
def test_csv(query: str, folder: Path) -> None:
    check(query, f"'{folder}/lineitem.csv'", folder)


@pytest.mark.parametrize("query", QUERIES)
def test_sums_of_parquet_decimals_are_exact(query: str, folder: Path) -> None:
    rows = check(query, f"'{folder}/lineitem.parquet'", folder)
    sums = {"q1": slice(2, 6), "q6": slice(0, 1)}[query]
    assert [row[sums] for row in rows] == [row[sums] for row in expected_rows(query, folder)]


@pytest.mark.parametrize("extension", ["csv", "parquet"])
def test_keyspace(extension: str, folder: Path, client: kvorum.Client) -> None:
    name = f"lineitem{extension}"
    client.create_keyspace(name, shards=2)
    kvctl("-k", name, "import", f"{folder}/lineitem.{extension}", "--key", "{l_orderkey}")
    for query in QUERIES:
        check(query, name, folder)
    kvctl("keyspace", "alter", name, "--columnar")
    wait_for_mirrors(name)
    for query in QUERIES:
        check(query, name, folder)
        assert sources(QUERIES[query].format(t=name)) == {"mirror"}
