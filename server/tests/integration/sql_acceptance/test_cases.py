"""Small inputs on which a query engine that guesses types goes wrong, each with its right result."""

import csv
import io
import json
from dataclasses import dataclass
from datetime import datetime, time, timedelta
from decimal import Decimal
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from answers import ask_kvctl, ask_python, clear, explain, kvctl, run_kvctl, sources

import kvorum


def documents(**columns: list[object]) -> str:
    """JSON lines with the ids 1, 2, … and these fields."""
    rows = enumerate(zip(*columns.values(), strict=True), start=1)
    return "".join(json.dumps({"id": id} | dict(zip(columns, values, strict=True))) + "\n" for id, values in rows)


def parquet(values: list[object], kind: pa.DataType) -> pa.Table:
    return pa.table({"id": range(1, len(values) + 1), "v": pa.array(values, kind)})


CARD = "894902000012345678"
INPUTS: dict[str, str | pa.Table] = {
    "two-id-columns.jsonl": documents(
        billed=[CARD + "01", CARD + "03", CARD + "05"], used=[CARD + "02", CARD + "03", CARD + "09"]
    ),
    "one-empty-time.jsonl": documents(
        paid_at=["2024-03-01T23:30:00-05:00", "2024-03-02T01:00:00Z", "", "2024-01-15T10:00:00Z"]
    ),
    "one-empty-number.jsonl": documents(n=[9, "", 100, 25]),
    "one-quoted-number.jsonl": documents(n=[9, "25", 100]),
    "versions.jsonl": documents(v=["1.9", "1.10", "1.1"]),
    "large-integers-and-a-float.jsonl": documents(u=[2**53 + 1, 2**53, 1.0]),
    "python-nan.jsonl": documents(x=[float("nan"), 1]),
    "documents.jsonl": (
        '{"id":1,"tags":["vip","beta"],"coupon":{"code":"X"}}\n'
        '{"id":2,"tags":[]}\n'
        '{"id":3,"tags":["a"],"coupon":null}\n'
    ),
    "zip-codes.csv": "id,zip,parcels\n1,01067,1\n2,1067,2\n3,00501,4\n4,10115,8\n",
    "two-dates.csv": "id,ordered,shipped\n1,2024-01-01,2024-01-03\n2,2024-01-01,2024-01-11\n3,2024-01-05,2024-01-08\n",
    "discounts.csv": "id,discount,price\n1,0.05,100\n2,0.06,200\n3,0.07,400\n4,0.08,800\n",
    "no-header.csv": "1,Oslo,10\n2,Leeds,20\n3,Graz,40\n",
    "same-name-twice.csv": "id,name,name\n1,a,b\n",
    "postgres-booleans.csv": "id,ok\n1,t\n2,f\n3,t\n",
    "time-of-day.parquet": parquet([time(9, 30), None, time(23, 59, 59), time(0, 0)], pa.time64("ns")),
    "list-of-times.parquet": parquet(
        [[datetime(2024, 1, 1)], [], None, [datetime(2024, 1, 2)]], pa.list_(pa.timestamp("ns"))
    ),
    "decimal-38-18.parquet": parquet(
        [Decimal("1.000000000000000001"), Decimal("1.000000000000000002"), None, Decimal("12345678901.1234567890123")],
        pa.decimal128(38, 18),
    ),
    "strings-like-dates.parquet": parquet(["2024-01-01", "2024-02-01", None, "2024-01-01T01:00:00+01:00"], pa.string()),
    "timedelta.parquet": parquet([timedelta(minutes=5), None, timedelta(days=1)], pa.duration("us")),
}


@dataclass
class Case:
    input: str
    sql: str
    """`{t}` is the file or the keyspace."""
    rows: list[list[object]]
    """As cells of CSV."""
    refused: str | None = None
    """What a refusal must name. The rows are then the answer with `flags`."""
    flags: tuple[str, ...] = ()
    is_file_only: bool = False
    """The case is about something that a keyspace does not store."""


EMPTY_TIME = "paid_at", ("--schema", "paid_at:timestamp")

CASES = {
    "text is compared as text": Case("two-id-columns.jsonl", "SELECT count(*) FROM {t} WHERE billed <> used", [[2]]),
    "an empty time is before no date": Case(
        "one-empty-time.jsonl", "SELECT count(*) FROM {t} WHERE paid_at < '2024-02-01'", [[1]], *EMPTY_TIME
    ),
    "an empty time keeps the offsets of others": Case(
        "one-empty-time.jsonl", "SELECT id FROM {t} WHERE paid_at > '2024-03-02 02:00:00'", [[1]], *EMPTY_TIME
    ),
    "an empty time has no month": Case(
        "one-empty-time.jsonl", "SELECT id FROM {t} WHERE month(paid_at) = 1", [[4]], *EMPTY_TIME
    ),
    "numbers beside an empty string sort as numbers": Case(
        "one-empty-number.jsonl", "SELECT n FROM {t} ORDER BY n DESC LIMIT 1", [[100]], "n", ("--schema", "n:i64")
    ),
    "numbers beside a quoted one sort as numbers": Case(
        "one-quoted-number.jsonl", "SELECT n FROM {t} ORDER BY n DESC LIMIT 1", [[100]]
    ),
    "a numeric filter keeps the zeros of groups": Case(
        "zip-codes.csv",
        "SELECT zip, sum(parcels) FROM {t} WHERE zip > 0 GROUP BY zip ORDER BY 2",
        [["01067", 1], ["1067", 2], ["00501", 4], ["10115", 8]],
    ),
    "versions have no order by themselves": Case(
        "versions.jsonl", "SELECT count(DISTINCT v), max(v) FROM {t}", [[3, "1.9"]], "v", ("--schema", "v:text")
    ),
    "large integers beside a float stay distinct": Case(
        "large-integers-and-a-float.jsonl", "SELECT count(DISTINCT u) FROM {t}", [[3]]
    ),
    "dates differ by days": Case(
        "two-dates.csv", "SELECT avg(shipped - ordered), count_if(shipped - ordered > 7) FROM {t}", [["5.0", 1]]
    ),
    "aggregated dates differ by days": Case("two-dates.csv", "SELECT max(shipped) - min(ordered) FROM {t}", [[10]]),
    "a date and a constant differ by days": Case(
        "two-dates.csv", "SELECT shipped - DATE '2024-01-01' FROM {t} ORDER BY id", [[2], [10], [7]]
    ),
    "a date is cast without a time": Case(
        "two-dates.csv", "SELECT count(*) FROM {t} WHERE CAST(ordered AS VARCHAR) = '2024-01-01'", [[2]]
    ),
    "a date is printed without a time": Case(
        "two-dates.csv", "SELECT ordered, 'on ' || ordered FROM {t} WHERE id = 3", [["2024-01-05", "on 2024-01-05"]]
    ),
    "decimal constants are exact": Case(
        "discounts.csv", "SELECT sum(price) FROM {t} WHERE discount BETWEEN 0.06 - 0.01 AND 0.06 + 0.01", [[700]]
    ),
    "len counts elements": Case("documents.jsonl", "SELECT len(tags) FROM {t} ORDER BY id", [[2], [0], [1]]),
    "arrays and objects are not null": Case(
        "documents.jsonl", "SELECT id, tags FROM {t} WHERE coupon IS NULL ORDER BY id", [[2, "[]"], [3, '["a"]']]
    ),
    "list_contains": Case("documents.jsonl", "SELECT id FROM {t} WHERE list_contains(tags, 'vip')", [[1]]),
    "an element and a member": Case(
        "documents.jsonl",
        "SELECT id, tags[1], coupon ->> 'code' FROM {t} ORDER BY id",
        [[1, "vip", "X"], [2, "", ""], [3, "a", ""]],
    ),
    "an alias in the filter": Case("discounts.csv", "SELECT price * 2 AS gross FROM {t} WHERE gross > 900", [[1600]]),
    "an alias in a later item": Case(
        "discounts.csv", "SELECT price * 2 AS gross, gross + 1 FROM {t} WHERE id = 1", [[200, 201]]
    ),
    "current_date": Case("two-dates.csv", "SELECT count(*) FROM {t} WHERE ordered < current_date", [[3]]),
    "booleans of PostgreSQL": Case("postgres-booleans.csv", "SELECT count(*) FROM {t} WHERE ok", [[2]]),
    "a repeated name in the header": Case(
        "same-name-twice.csv", "SELECT count(*), min(name) FROM {t}", [[1, "a"]]
    ),
    "NaN in JSON is null only on request": Case(
        "python-nan.jsonl", "SELECT count(*), count(x) FROM {t}", [[2, 1]], "NaN", ("--null", "NaN"), True
    ),
    "a time of day": Case("time-of-day.parquet", "SELECT v FROM {t} WHERE id = 1", [["09:30:00"]]),
    "times in a list": Case("list-of-times.parquet", "SELECT v FROM {t} WHERE id = 1", [['["2024-01-01T00:00:00Z"]']]),
    "wide decimals stay distinct": Case(
        "decimal-38-18.parquet", "SELECT count(DISTINCT v) FROM {t}", [[3]], is_file_only=True
    ),
    "declared strings stay strings": Case(
        "strings-like-dates.parquet", "SELECT count(DISTINCT v) FROM {t}", [[3]], is_file_only=True
    ),
}


def write_input(folder: Path, name: str) -> Path:
    content = INPUTS[name]
    path = folder / name
    if isinstance(content, str):
        path.write_text(content)
    else:
        pq.write_table(content, path)
    return path


def load(client: kvorum.Client, keyspace: kvorum.Keyspace, path: Path) -> None:
    clear(client, keyspace)
    kvctl("-k", keyspace.name, "import", str(path), "--key", "{id}")


def check(case: Case, table: str) -> None:
    sql = case.sql.format(t=table)
    if case.refused:
        assert case.refused in (ask_kvctl(sql).refusal or ""), table
    run = run_kvctl("query", sql, "--as", "csv", *case.flags)
    assert run.returncode == 0, run.stderr.decode()
    rows = list(csv.reader(io.StringIO(run.stdout.decode())))[1:]
    assert rows == [[str(cell) for cell in row] for row in case.rows], table


@pytest.mark.parametrize("name", CASES)
def test_file(name: str, tmp_path: Path) -> None:
    check(CASES[name], f"'{write_input(tmp_path, CASES[name].input)}'")


@pytest.mark.parametrize("name", [name for name, case in CASES.items() if not case.is_file_only])
def test_keyspace(
    name: str, tmp_path: Path, client: kvorum.Client, scanned: kvorum.Keyspace, mirrored: kvorum.Keyspace
) -> None:
    path = write_input(tmp_path, CASES[name].input)
    for keyspace in scanned, mirrored:
        load(client, keyspace, path)
        check(CASES[name], keyspace.name)


def test_first_row_without_a_header_is_refused_until_a_flag_says_so(tmp_path: Path) -> None:
    sql = f"SELECT count(*) FROM '{write_input(tmp_path, 'no-header.csv')}'"
    assert "--no-header" in (ask_kvctl(sql).refusal or "")
    assert ask_kvctl(sql, "--no-header").rows == [(3,)]


def test_duration_in_parquet_keeps_its_unit(tmp_path: Path) -> None:
    answer = ask_kvctl(f"SELECT v FROM '{write_input(tmp_path, 'timedelta.parquet')}' WHERE id = 1")
    assert answer.rows == [(timedelta(minutes=5),)]


@pytest.mark.parametrize("pattern", ["parts/*.parquet", "parts"])
def test_folder_of_files_is_one_table(pattern: str, tmp_path: Path) -> None:
    folder = tmp_path / "parts"
    folder.mkdir()
    (folder / "_SUCCESS").touch()
    for part in range(2):
        pq.write_table(parquet([1, None, -3, 2**62], pa.int64()), folder / f"part-{part}.parquet")
    assert ask_kvctl(f"SELECT count(*), sum(v) FROM '{tmp_path}/{pattern}'").rows == [(8, 2**63 - 4)]


def test_select_without_a_table_gives_one_row(client: kvorum.Client) -> None:
    assert ask_kvctl("SELECT 1 + 1").rows == [(2,)]
    client.keyspace("default").put_many({"a": "{}", "b": "{}"})
    assert ask_kvctl("SELECT 1 + 1").rows == [(2,)]
    assert ask_kvctl("SELECT count(*)").rows == [(2,)]


def test_column_is_qualified_by_its_keyspace(tmp_path: Path, client: kvorum.Client, scanned: kvorum.Keyspace) -> None:
    load(client, scanned, write_input(tmp_path, "two-dates.csv"))
    assert ask_kvctl("SELECT scanned.id FROM scanned ORDER BY 1").rows == [(1,), (2,), (3,)]


def test_rows_of_a_lock_are_not_data(tmp_path: Path, client: kvorum.Client, scanned: kvorum.Keyspace) -> None:
    load(client, scanned, write_input(tmp_path, "two-dates.csv"))
    kvctl("-k", "scanned", "lock", "job", "--", "/bin/sh", "-c", ":")
    with scanned.lock("report"):
        assert ask_kvctl("SELECT count(*) FROM scanned").rows == [(3,)]
        frame = scanned.to_arrow()
    assert (frame.num_rows, sorted(frame.column_names)) == (3, ["_key", "id", "ordered", "shipped"])
    scanned.put("queue/next", '{"id": 4}')
    assert ask_kvctl("SELECT count(*) FROM scanned").rows == [(4,)]


def test_filtered_scans_and_frames_keep_arrays(tmp_path: Path, client: kvorum.Client, scanned: kvorum.Keyspace) -> None:
    load(client, scanned, write_input(tmp_path, "documents.jsonl"))
    assert sorted(entry.key for entry in scanned.scan(where="coupon IS NULL")) == [b"2", b"3"]
    frame = scanned.to_arrow(["id", "tags"], where="coupon IS NULL").sort_by("id")
    assert frame.to_pydict() == {"id": [2, 3], "tags": ["[]", '["a"]']}


def test_index_does_not_change_the_rows_of_a_lookup(client: kvorum.Client) -> None:
    client.create_keyspace("spellings")
    keyspace = client.keyspace("spellings")
    values = ["7", "7.0", "7e0", '"7"', "7.5", '"x"']
    keyspace.put_many({str(id): f'{{"id": {id}, "n": {value}}}' for id, value in enumerate(values)})
    sql = "SELECT id FROM spellings WHERE n = 7 ORDER BY id"

    def check_answers() -> None:
        assert "`x` in the key `5`" in (ask_python(keyspace, sql).refusal or "")
        assert ask_python(keyspace, sql, schema="n:i64").rows == [(0,), (1,), (2,), (3,)]
        assert ask_python(keyspace, "SELECT id WHERE n = 7 AND _key < '5' ORDER BY id").rows == [(0,), (1,), (2,), (3,)]

    check_answers()
    kvctl("index", "create", "spellings", "n:i64")
    assert sources(sql, "--schema", "n:i64") == {"index"}
    check_answers()


@pytest.fixture(scope="module")
def shop(client: kvorum.Client) -> kvorum.Keyspace:
    """3,000 orders, then one user, in one shard."""
    client.create_keyspace("shop")
    keyspace = client.keyspace("shop")
    orders = {f"order/{number:04}": json.dumps({"id": number, "total": number}) for number in range(3_000)}
    keyspace.put_many(orders | {"user/1": '{"name": "first", "plan": "pro"}'})
    return keyspace


def test_star_adds_the_fields_of_the_selected_row(shop: kvorum.Keyspace) -> None:
    sql = "SELECT * FROM shop WHERE _key = 'user/1'"
    expected = [{"id": None, "total": None, "name": "first", "plan": "pro"}]
    assert json.loads(kvctl("query", sql, "-o", "json")) == expected
    assert shop.query(sql).to_pylist() == expected


@pytest.mark.parametrize(
    ("clauses", "ids", "rows_read_max"),
    [
        ("WHERE _key = 'order/0007'", [7], 1),
        ("WHERE _key IN ('order/0007', 'order/2999', 'none')", [7, 2999], 2),
        ("WHERE _key LIKE 'order/001%'", range(10, 20), 10),
        ("WHERE _key >= 'order/0100' AND _key < 'order/0105' AND total > 101", range(102, 105), 5),
        ("LIMIT 1", [0], 1_000),
    ],
)
def test_only_needed_rows_are_read(shop: kvorum.Keyspace, clauses: str, ids: list[int], rows_read_max: int) -> None:
    sql = f"SELECT id FROM shop {clauses}"
    assert ask_python(shop, sql).rows == [(id,) for id in ids]
    assert 0 < sum(shard.rows for shard in explain(sql)) <= rows_read_max
