"""Generated queries over generated documents: each answer equals DuckDB's, or is refused for a cause in the data.

A scan, a mirror and an index, in different shards, must give the same rows, columns and types. So must a file, which
may also refuse a value in a row that the query does not select.
"""

import json
import os
import random
import re
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path

import documents
import duckdb
import grammar
import pyarrow as pa
import pytest
from answers import (
    Answer,
    Row,
    are_same_rows,
    ask_duckdb,
    ask_kvctl,
    ask_python,
    clear,
    connect_duckdb,
    kvctl,
    sources,
    wait_until,
)
from documents import Document, key_of
from grammar import Query

import kvorum

INDEXES = {"email": "text", "account": "i64", "ref": "i64", "qty": "text", "amount": "i64", "label": "bool"}
QUERIES_OF_ALL_ROWS = 48
QUERIES_OF_A_SELECTION = 4
EXPLAINED_ONE_IN = 8
MIXED_EQUAL_SHARE_MIN = 0.3
CLEAN_REFUSED_SHARE_MAX = 0.1
CLOSED_AS_TIME = r"CAST\(((?:o\.)?closed ->> '\$') AS TIMESTAMPTZ\)"


def seeds() -> list[int]:
    """`KVORUM_SEEDS` is a count, or a range such as `17..18`, which excludes its end."""
    first, _, end = os.environ.get("KVORUM_SEEDS", "6").rpartition("..")
    return list(range(int(first or 0), int(end)))


@dataclass
class Selection:
    condition: str
    selects: Callable[[Document], bool]
    is_indexed: bool = False


def selections(rng: random.Random, rows: list[Document]) -> list[Selection]:
    """Two conditions on the key, and one on each index."""
    keys = [key_of(row) for row in rng.sample(rows, rng.choice([1, 5]))]
    listed = ", ".join(f"'{key}'" for key in keys)
    low, high = sorted(key_of(row) for row in rng.sample(rows, 2))
    email = rng.choice(documents.EMAILS)
    accounts = tuple(rng.sample(range(8), 2))
    ranges = [
        Selection("_key LIKE 'doc/00%'", lambda row: row["id"] < 10),
        Selection(f"_key > '{low}' AND _key <= '{high}'", lambda row: low < key_of(row) <= high),
    ]
    return [
        Selection(f"_key IN ({listed})", lambda row: key_of(row) in keys),
        rng.choice(ranges),
        Selection(f"email = '{email}'", lambda row: row.get("email") == email, is_indexed=True),
        Selection(f"account IN {accounts}", lambda row: row.get("account") in accounts, is_indexed=True),
        Selection("ref = 2", lambda row: row.get("ref") in (2, "2"), is_indexed=True),
    ]


class Table:
    """Documents as a file, and as a table of DuckDB."""

    def __init__(self, database: duckdb.DuckDBPyConnection, path: Path, rows: list[Document]) -> None:
        self.database = database
        self.path = path
        self.rows = rows
        path.write_text("".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows), encoding="utf-8")
        source = f"read_json('{path}', format = 'newline_delimited', columns = {documents.DUCKDB_TYPES})"
        database.execute(f"CREATE OR REPLACE TABLE {path.stem} AS FROM {source}")

    def compares_closed_as_text(self) -> bool:
        """Whether fewer than half of its values are timestamps."""
        values = [row["closed"] for row in self.rows if row.get("closed") is not None]
        return 2 * sum(value in documents.MIXED["closed"][1] for value in values) > len(values)

    def native_answer(self, query: Query, typed_by: Path) -> Answer:
        """DuckDB's answer with the types that it detects in a file; a refusal if it finds a column mixed too."""
        try:
            detected = self.database.sql(f"FROM read_json('{typed_by}', format = 'newline_delimited')")
            types = documents.DUCKDB_TYPES | {
                name: str(kind) for name, kind in zip(detected.columns, detected.types) if name in documents.MIXED
            }
            # DuckDB finds no type for the elements of empty arrays.
            if all(row.get("items") in (None, []) for row in self.rows):
                types["items"] = "VARCHAR[]"
            if any("JSON" in types[column.partition(".")[0]] for column in query.mixed_columns):
                return Answer(refusal="a column is mixed")
            source = f"read_json('{self.path}', format = 'newline_delimited', columns = {types})"
            return ask_duckdb(self.database, query.for_kvorum(source))
        except duckdb.Error as error:
            return Answer(refusal=str(error))


class Mismatch(Exception):
    """An answer that breaks the safety bound."""


def with_decimals(rows: list[Row], expected: list[Row]) -> list[Row]:
    """Turns doubles into decimals where those are expected, so that they are compared without a tolerance."""
    exact = {index for row in expected for index, value in enumerate(row) if isinstance(value, Decimal)}
    return [
        tuple(Decimal(repr(it)) if index in exact and isinstance(it, float) else it for index, it in enumerate(row))
        for row in rows
    ]


def is_justified(refusal: str, query: Query, selection: Selection | None) -> bool:
    """Whether the refusal names a mixed or absent column, or a value that the query would change."""
    text = query.for_kvorum("t", selection.condition if selection else "")
    columns = query.mixed_columns | (query.columns & {documents.ABSENT}) | ({"ref"} if "ref = 2" in text else set())
    causes = [f"{column}{end}" for column in columns for end in ("`", ")` is text")]
    if "items" in query.mixed_columns:
        causes += ["is not an array", "is not JSON"]
    # DuckDB knows the type of an array's elements, so it writes 8 where a double is 8.0.
    if "scores[" in text and ("VARCHAR" in text or "concat(" in text):
        causes.append("its text would have a fraction")
    if "9007199254740992.5" in text or "balance" in query.columns:
        causes.append("would lose digits as a double")
    return any(cause in refusal for cause in causes)


def judge(query: Query, selection: Selection | None, table: Table, whole: Table, answer: Answer) -> str:
    """Whether the answer is "equal" or "refused". `table` has the rows of the selection, and `whole` all."""
    if answer.refusal is not None:
        if not is_justified(answer.refusal, query, selection):
            raise Mismatch(f"refused without a cause in the data: {answer.refusal}")
        return "refused"
    if answer.warnings:
        raise Mismatch(f"warned instead of answering or refusing: {answer.warnings}")
    sql = query.for_duckdb(table.path.stem)
    if whole.compares_closed_as_text():
        sql = re.sub(rf"{CLOSED_AS_TIME}(?= [<=>!]+ '2024)", r"(\1)", sql)
        sql = re.sub(rf"(?:(?<=ORDER BY )|(?<=min\()){CLOSED_AS_TIME}", r"(\1)", sql)
    # An equality selects its rows, and a value that is no timestamp is not among them.
    sql = re.sub(rf"{CLOSED_AS_TIME}(?= = '2024)", r"TRY_CAST(\1 AS TIMESTAMPTZ)", sql)
    expected = ask_duckdb(table.database, sql)

    def equals(other: Answer) -> bool:
        rows = with_decimals(answer.rows, other.rows)
        return other.refusal is None and are_same_rows(rows, other.rows, is_ordered=query.is_ordered)

    # A column has its type from all rows, but only the selected ones must convert.
    native = (table.native_answer(query, source.path) for source in (whole, table) if query.mixed_columns)
    if equals(expected) or any(map(equals, native)):
        return "equal"
    raise Mismatch(f"silently different\n  Kvorum: {answer}\n  DuckDB: {expected}")


def as_in_kvctl(schema: pa.Schema | None) -> pa.Schema | None:
    """kvctl writes arrays and objects as JSON text, where Python gives each column the type that holds its values."""
    if schema is None:
        return None
    is_json = [pa.types.is_nested(column.type) or pa.types.is_null(column.type) for column in schema]
    return pa.schema([it.with_type(pa.string()) if flag else it for it, flag in zip(schema, is_json, strict=True)])


def compare_sources(query: Query, answers: dict[str, Answer]) -> None:
    (first_source, first), *others = answers.items()
    for source, answer in others:
        schemas = [as_in_kvctl(it.schema) if source == "file" else it.schema for it in (first, answer)]
        is_same = (
            (first.refusal is None) == (answer.refusal is None)
            and first.warnings == answer.warnings
            and schemas[0] == schemas[1]
            and are_same_rows(first.rows, answer.rows, is_ordered=query.is_ordered)
        )
        if not is_same:
            raise Mismatch(f"sources differ\n  {first_source}: {first}\n  {source}: {answer}")


@dataclass
class Keyspaces:
    scanned: kvorum.Keyspace
    mirrored: kvorum.Keyspace
    indexed: kvorum.Keyspace

    def replace_rows(self, client: kvorum.Client, earlier: list[Document], rows: list[Document]) -> None:
        """Writes other documents first: what a mirror or an index keeps of replaced rows must not show."""
        for keyspace in self.scanned, self.mirrored, self.indexed:
            for version in earlier, rows:
                keyspace.put_many({key_of(row): json.dumps(row, ensure_ascii=False) for row in version})
            clear(client, keyspace, keep=[key_of(row) for row in rows])

    def answers(self, query: Query, file: Path, condition: str) -> dict[str, Answer]:
        def ask(keyspace: kvorum.Keyspace, at: str | None = None) -> Answer:
            return ask_python(keyspace, query.for_kvorum(keyspace.name, condition), at=at)

        answers = {"scan": ask(self.scanned), "mirror": ask(self.mirrored), "index": ask(self.indexed)}
        if condition:
            answers["snapshot"] = ask(self.indexed, "now")
        of_file = ask_kvctl(query.for_kvorum(f"'{file}'", condition))
        may_select = bool(condition) or " = " in query.condition or " IN " in query.condition
        if of_file.refusal is None or not may_select:
            answers["file"] = of_file
        return answers


@pytest.fixture(scope="module")
def keyspaces(client: kvorum.Client, scanned: kvorum.Keyspace, mirrored: kvorum.Keyspace) -> Keyspaces:
    kvctl("keyspace", "create", "indexed", "--split-at", "doc/008")
    client.keyspace("indexed").put("first", '{"email": "a", "account": 1, "ref": 1}')
    for field, kind in INDEXES.items():
        kvctl("index", "create", "indexed", f"{field}:{kind}")
    wait_until("the indexes are built", lambda: sources("SELECT ref FROM indexed WHERE ref = 1") == {"index"})
    return Keyspaces(scanned, mirrored, client.keyspace("indexed"))


@pytest.fixture(scope="module")
def verdicts(request: pytest.FixtureRequest) -> Iterator[Counter[str]]:
    """Counts the verdicts of all seeds. Refusing everything must not pass."""
    counts = Counter[str]()
    yield counts
    with request.config.pluginmanager.getplugin("capturemanager").global_and_fixture_disabled():
        print("\nqueries: " + ", ".join(f"{count} {verdict}" for verdict, count in sorted(counts.items())))
    mixed = sum(count for verdict, count in counts.items() if verdict.startswith("mixed"))
    # The share of a single seed depends too much on its documents.
    if len(seeds()) >= 5:
        assert counts["mixed equal"] >= MIXED_EQUAL_SHARE_MIN * mixed
        assert counts["clean refused"] <= CLEAN_REFUSED_SHARE_MAX * counts["clean equal"]


def generate_query(rng: random.Random, number: int) -> Query:
    """Every second query is mixed."""
    while True:
        query = grammar.generate(rng, is_mixed=number % 2 == 1)
        if query.columns:
            return query


@pytest.mark.parametrize("seed", seeds())
def test_seed(seed: int, tmp_path: Path, client: kvorum.Client, keyspaces: Keyspaces, verdicts: Counter[str]) -> None:
    rng = random.Random(seed)
    rows = documents.generate(rng)
    keyspaces.replace_rows(client, documents.generate(rng), rows)
    database = connect_duckdb()
    whole = Table(database, tmp_path / "whole.jsonl", rows)
    failures = []
    for position, selection in enumerate([None, *selections(rng, rows)]):
        selected = [row for row in rows if selection is None or selection.selects(row)]
        table = Table(database, tmp_path / f"rows{position}.jsonl", selected)
        for number in range(QUERIES_OF_A_SELECTION if selection else QUERIES_OF_ALL_ROWS):
            query = generate_query(rng, number)
            condition = selection.condition if selection else ""
            try:
                answers = keyspaces.answers(query, whole.path, condition)
                compare_sources(query, answers)
                verdict = judge(query, selection, table, whole, answers["scan"])
            except Mismatch as mismatch:
                failures.append(f"{query.for_kvorum('t', condition)}\n  over {table.path}\n  {mismatch}")
                continue
            kind = "absent" if documents.ABSENT in query.columns else "mixed" if query.mixed_columns else "clean"
            verdicts[f"{kind} {verdict}"] += 1
            if number % EXPLAINED_ONE_IN > 1 or verdict == "refused":
                continue
            if selection is None:
                assert sources(query.for_kvorum("mirrored")) == {"mirror"}, query
            elif selection.is_indexed:
                assert sources(query.for_kvorum("indexed", condition)) == {"index"}, query
    if failures:
        pytest.fail(f"replay with ./dev queries {seed}..{seed + 1}\n\n" + "\n\n".join(failures), pytrace=False)
