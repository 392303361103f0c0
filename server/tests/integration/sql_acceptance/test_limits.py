"""Patterns, nesting and parameters past a limit are refused by name, and the nodes go on answering."""

import json
from collections.abc import Iterator

import pytest
from answers import ask_python

import kvorum

DOUBLING_ALIASES = ", ".join(f"a{number} + a{number} AS a{number + 1}" for number in range(60))

REFUSED: dict[str, tuple[str, list[object], str]] = {
    "a long pattern": ("SELECT regexp_matches(word, ?)", ["a" * 5_000], "pattern_bytes_max"),
    "a pattern that compiles to much": ("SELECT regexp_matches(word, '(a{1000}){1000}')", [], "pattern_memory_max"),
    "a nested pattern": ("SELECT regexp_matches(word, ?)", ["(" * 500 + "a" + ")" * 500], "nest"),
    "many patterns": ("SELECT " + ", ".join(f"word ~ 'a{number}'" for number in range(40)), [], "patterns_max"),
    "many parameters": ("SELECT n WHERE n IN ?", [list(range(10_001))], "parameters_max"),
    "a long parameter": ("SELECT n WHERE word = ?", ["a" * (2**20 + 1)], "parameter_bytes_max"),
    "a parameter used often": ("SELECT " + ", ".join(["word = $1"] * 100), ["a" * 2**19], "parameter_bytes_max"),
    "parentheses": ("SELECT " + "(" * 5_000 + "n" + ")" * 5_000, [], "limit"),
    "arrays": ("SELECT " + "[" * 5_000 + "n" + "]" * 5_000, [], "limit"),
    "subscripts": ("SELECT deep" + "[1]" * 5_000, [], "limit"),
    "members": ("SELECT deep" + " -> 'a'" * 5_000, [], "limit"),
    "casts": ("SELECT n" + "::varchar" * 5_000, [], "limit"),
    "aliases that double": (f"SELECT n AS a0, {DOUBLING_ALIASES}", [], "limit"),
    "many searches in a long text": ("SELECT regexp_replace(long, 'A', '', 'g')", [], "searched_bytes_max"),
    "a long pattern from a column": ("SELECT long LIKE '%' || long || 'b'", [], "bytes"),
    "text that grows": ("SELECT regexp_replace(long, '', long, 'g')", [], "bytes"),
}


@pytest.fixture(scope="module")
def keyspace(client: kvorum.Client) -> kvorum.Keyspace:
    client.create_keyspace("limits")
    keyspace = client.keyspace("limits")
    fields = json.dumps({"n": 1, "word": "a" * 64, "long": "A" * 2**19})
    keyspace.put("1", fields[:-1] + ', "deep": ' + "[" * 100_000 + "]" * 100_000 + "}")
    return keyspace


@pytest.fixture(autouse=True)
def nodes_survive(keyspace: kvorum.Keyspace) -> Iterator[None]:
    yield
    assert ask_python(keyspace, "SELECT n").rows == [(1,)]


@pytest.mark.parametrize("name", REFUSED)
def test_refused(name: str, keyspace: kvorum.Keyspace) -> None:
    sql, parameters, cause = REFUSED[name]
    refusal = ask_python(keyspace, sql, parameters=parameters).refusal
    assert refusal is not None and cause in refusal
    assert len(refusal) < 1_000


def test_patterns_do_not_backtrack(keyspace: kvorum.Keyspace) -> None:
    sql = "SELECT regexp_matches(word, '^(a+)+b'), word LIKE ?"
    assert ask_python(keyspace, sql, parameters=["%a" * 30 + "b"]).rows == [(False, False)]


def test_deep_document_is_read_without_recursion(keyspace: kvorum.Keyspace) -> None:
    assert ask_python(keyspace, "SELECT len(deep), len(deep[1][1]) ORDER BY deep").rows == [(1, 1)]


def test_longest_list_is_answered(keyspace: kvorum.Keyspace) -> None:
    assert ask_python(keyspace, "SELECT n WHERE n IN ?", parameters=[list(range(10_000))]).rows == [(1,)]
    keys = [str(number) for number in range(10_000)]
    assert ask_python(keyspace, "SELECT n WHERE _key IN ?", parameters=[keys]).rows == [(1,)]


def test_parameter_is_never_read_as_sql(keyspace: kvorum.Keyspace) -> None:
    text = "x' OR 1 = 1 -- \\"
    assert ask_python(keyspace, "SELECT count(*), $1 WHERE word = $1", parameters=[text]).rows == [(0, text)]
