"""Generates queries over `documents.py`, each for Kvorum and for DuckDB.

In a rule, `$name` is another rule, and `<column>` is a column. `<column:use>` is a mixed column: Kvorum gets its bare
name, and DuckDB a strict conversion, which fails if the use would lose a value.
"""

import random
import re
from dataclasses import dataclass

from documents import CITIES, CLEAN, MIXED, TAGS


def quoted(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


USES = {
    "any": "nullif({}, 'null'::JSON)",
    "text": "({} ->> '$')",
    "number": "CAST({} ->> '$' AS DOUBLE)",
    "exact": "CAST({} ->> '$' AS DECIMAL(38, 2))",
    "time": "CAST({} ->> '$' AS TIMESTAMPTZ)",
    "bool": "CAST({} ->> '$' AS BOOLEAN)",
    "list": "CAST({} AS VARCHAR[])",
}

LEAVES = {
    "int": ["<qty>", "<qty>", "<id>", "<buyer.age>", "<account>", "len(<tags>)", "<scores>[1]", "<scores>[-1]"],
    "float": ["<price>"],
    "decimal": [
        "CAST(<cost> AS $digits)",
        "CAST(<cost> AS $digits)",
        "CAST($whole AS $digits)",
        "CAST(<balance> AS DECIMAL(27, 6))",
        "CAST(<balance> AS DECIMAL(24, 2))",
        "(CAST(<balance> AS DECIMAL(24, 2)) * CAST(<rate> AS DECIMAL(3, 2)))",
        "($whole * $fraction)",
        "($whole + 9007199254740992.5)",
    ],
    "text": ["<city>", "<city>", "<zip>", "<buyer.name>", "<buyer.home.town>", "<tags>[1]", "<tags>[2]", "<email>"],
    "date": ["<ordered>", "<shipped>"],
    "time": ["<seen>"],
    "bool": ["<paid>", "$int $compare $small", "$text $compare $word", "$date $compare $day"],
}

RULES = {
    "small": ["0", "1", "2", "3", "7", "10", "19"],
    "whole": ["<qty>", "<id>", "<buyer.age>", "<http.status>"],
    "fraction": ["0.5", "1.15", "0.075", "2.50"],
    "digits": ["DECIMAL(9, 1)", "DECIMAL(10, 2)", "DECIMAL(18, 2)", "NUMERIC", "DECIMAL(24, 4)"],
    "decimal": [
        "($decimal + $decimal)",
        "($decimal - $decimal)",
        "($decimal * $fraction)",
        "($decimal % $fraction)",
        "(-$decimal)",
        "abs($decimal)",
        "round($decimal * 0.5, 2)",
        "round($decimal, -1)",
        "trunc($decimal, 1)",
        "floor($decimal)",
        "coalesce($decimal, $fraction)",
        "greatest($decimal, $whole)",
        "CASE WHEN $bool THEN $decimal ELSE $decimal END",
    ],
    "divisor": ["2", "3", "7"],
    "word": [quoted(word) for word in [*CITIES, "vip", "Bo", "010", "m"]],
    "tag": [quoted(tag) for tag in TAGS],
    "day": ["DATE '2024-01-01'", "DATE '2024-02-29'", "'2024-01-31'"],
    "compare": ["=", "<>", "<", "<=", ">", ">="],
    "unit": ["'day'", "'week'", "'month'", "'year'"],
    "int": [
        "<http.status>",
        "($int + $int)",
        "($int - $small)",
        "($int * $small)",
        "($int % $divisor)",
        "($int // $divisor)",
        "abs($int)",
        "coalesce($int, $small)",
        "nullif($int, $small)",
        "greatest($int, $int)",
        "CASE WHEN $bool THEN $int ELSE $small END",
        "length($text)",
        "($date - $date)",
        "($date - DATE '2024-01-01')",
        "month($date)",
        "dayofweek($date)",
        "hour($time)",
        "day($time)",
        "date_diff('day', $date, $date)",
        "CAST(floor($float) AS BIGINT)",
    ],
    "float": ["($float + $int)", "($float * 1.5)", "($int / 4)", "coalesce($float, 0)", "round($float)", "abs($float)"],
    "text": [
        "lower($text)",
        "trim($text)",
        "($text || '-' || $text)",
        "concat($text, $int)",
        "substr($text, 2, 3)",
        "coalesce($text, 'none')",
        "replace($text, 'o', '0')",
        "CAST($int AS VARCHAR)",
        "CAST($date AS VARCHAR)",
        "strftime($time, '%Y-%m %H')",
        "(<buyer> ->> 'name')",
        "regexp_replace($text, '[aeiou]', '_')",
        "regexp_extract($text, '[a-z]+')",
        "CASE WHEN $bool THEN $text END",
    ],
    "date": [
        "($date + $small)",
        "($date - $small)",
        "CAST($time AS DATE)",
        "coalesce($date, $date)",
        "last_day($date)",
    ],
    "time": ["($time + INTERVAL 90 MINUTE)", "($time - INTERVAL 1 MONTH)", "date_trunc($unit, $time)"],
    "bool": [
        "($bool AND $bool)",
        "($bool OR $bool)",
        "(NOT ($bool))",
        "$int $compare $int",
        "$decimal $compare $decimal",
        "$decimal $compare $fraction",
        "$float $compare $int",
        "$float $compare 12.25",
        "$text $compare $text",
        "$date $compare $date",
        "$time $compare $day",
        "$time $compare $date",
        "$time $compare '2024-02-01 12:30:00'",
        "$date $compare DATE '2024-03-01' - INTERVAL 1 MONTH",
        "$int BETWEEN $small AND 12",
        "<rate> BETWEEN 0.06 - 0.01 AND 0.06 + 0.01",
        "<rate> $compare 0.1 * 0.3",
        "$int IN (1, 2, $small)",
        "$int NOT IN (1, $small)",
        "$text IN ($word, $word)",
        "$text LIKE '%o%'",
        "$text ILIKE 'o_l%'",
        "regexp_matches($text, '^[A-Z].*o')",
        "$value IS NULL",
        "$value IS NOT NULL",
        "$int IS DISTINCT FROM $int",
        "<tags> IS NULL",
        "<buyer> IS NOT NULL",
        "<buyer.home> IS NULL",
        "list_contains(<tags>, $tag)",
        "list_contains(<scores>, $small)",
    ],
    "value": ["$int", "$int", "$float", "$decimal", "$decimal", "$text", "$text", "$date", "$time", "($bool)"],
    "item": ["$value"] * 8 + ["<tags>", "<scores>", "<buyer>"],
    "number": ["$int", "$float"],
    "aggregate": [
        "count(*)",
        "count($value)",
        "count(<tags>)",
        "count(DISTINCT $value)",
        "count(*) FILTER (WHERE $bool)",
        "sum($number)",
        "sum($decimal)",
        "sum(DISTINCT $decimal)",
        "round(sum($decimal) FILTER (WHERE $bool), 1)",
        "sum($int) FILTER (WHERE $bool)",
        "avg($number)",
        "min($value)",
        "max($value)",
        "median($number)",
        "var_pop($number)",
        "bool_or($bool)",
        "max($date) - min($date)",
        "string_agg($text, ',' ORDER BY <id>)",
    ],
    "direction": ["", " DESC", " NULLS FIRST", " DESC NULLS FIRST"],
    "limit": ["", " LIMIT 5", " LIMIT 3 OFFSET 2"],
}

MIXED_RULES = {
    "numeric": ["<quoted:number>", "<amount:number>", "<extra.n:number>", "<release:number>", "<zip:number>"],
    "textual": ["<label:text>", "<release:text>"],
    "present": [f"<{name}:any>" for name in MIXED],
    "mixed_bool": [
        "$numeric $compare $small",
        "$numeric + 1 $compare $int",
        "<serial:exact> $compare 9007199254740993",
        "$textual $compare 'green'",
        "<release:text> = '1.10'",
        "$textual LIKE '%1%'",
        "<closed:time> $compare '2024-02-01'",
        "month(<closed:time>) = 1",
        "<active:bool>",
        "list_contains(<items:list>, 'vip')",
        "len(<items:list>) > 1",
        "$present IS NULL",
    ],
    "mixed_value": ["$textual", "upper($textual)", "$numeric * 2", "hour(<closed:time>)", "<items:list>[1]"],
    "mixed_aggregate": [
        "sum($numeric)",
        "avg($numeric)",
        "sum(coalesce($numeric, 0))",
        "max(<quoted:number>)",
        "min(<amount:number>)",
        "max($textual)",
        "min(<closed:time>)",
        "count($present)",
        "count(DISTINCT $textual)",
        "count(DISTINCT <serial:exact>)",
        "count(*) FILTER (WHERE $mixed_bool)",
    ],
}

STATEMENTS = [
    "SELECT <id>, $item, $item FROM {table}{where}",
    "SELECT <id>, $value AS v FROM {table}{where} ORDER BY v$direction, 1$limit",
    "SELECT <id> FROM {table}{where} ORDER BY $value$direction, <id> DESC$limit",
    "SELECT DISTINCT $value FROM {table}{where}",
    "SELECT $aggregate, $aggregate, $aggregate FROM {table}{where}",
    "SELECT $value AS g, $aggregate, $aggregate FROM {table}{where} GROUP BY 1",
    "SELECT $value AS g, $value AS h, $aggregate FROM {table}{where} GROUP BY g, h HAVING count(*) > 1",
    "SELECT $value AS g, count(*) AS n FROM {table}{where} GROUP BY ALL ORDER BY n DESC, g$direction$limit",
]
# Aliases that hide columns, and a field that no row has. Selected rows may lack a hidden column that DuckDB's table
# has, so each statement also uses it where it cannot be the alias.
NAME_STATEMENTS = [
    "SELECT <id>, $value AS qty FROM {table} o{where} ORDER BY o.<qty>$direction, o.<id>$limit",
    "SELECT <id>, $value AS qty, o.<qty> AS q FROM {table} o{where} ORDER BY qty$direction, 1$limit",
    "SELECT <id>, -<qty> AS qty, o.<qty> + 1 FROM {table} o{where} ORDER BY o.<qty> + 1$direction, 1$limit",
    "SELECT <qty> AS id, <id> AS qty FROM {table} o{where} ORDER BY id$direction, o.<id>$limit",
    "SELECT <id>, $value AS age FROM {table} o{where} ORDER BY <buyer.age>$direction, 1$limit",
    "SELECT -<qty> AS qty, count(*) FROM {table} o{where} GROUP BY o.<qty> ORDER BY o.<qty>$direction$limit",
    "SELECT <qty> // 3 AS qty, count(*) FROM {table} o{where} GROUP BY <qty>",
    "SELECT <city>, sum(<qty>) AS qty FROM {table} o{where} GROUP BY o.<city> HAVING max(o.<qty>) > $small",
    "SELECT count(*) AS qty, <qty> % 3, max(o.<qty>) FROM {table} o{where} GROUP BY ALL",
    "SELECT <id>, coalesce(<ghost>, $whole) FROM {table}{where}",
    "SELECT count(o.<ghost>), $aggregate FROM {table} o{where}",
]
MIXED_STATEMENTS = [
    "SELECT <id>, $mixed_value FROM {table}{where}",
    "SELECT <id> FROM {table}{where} ORDER BY <quoted:number>$direction, <id>$limit",
    "SELECT <id> FROM {table}{where} ORDER BY <amount:number>$direction, <id>$limit",
    "SELECT <id> FROM {table}{where} ORDER BY <closed:time>$direction, <id>$limit",
    "SELECT <id> FROM {table}{where} ORDER BY $textual$direction, <id>$limit",
    "SELECT $mixed_aggregate, $mixed_aggregate FROM {table}{where}",
    "SELECT $mixed_aggregate, $aggregate FROM {table}{where}",
    "SELECT $mixed_value AS g, count(*) FROM {table}{where} GROUP BY 1",
    "SELECT $value AS g, $mixed_aggregate FROM {table}{where} GROUP BY 1",
    "SELECT <zip>, count(*), $mixed_aggregate FROM {table}{where} GROUP BY 1",
]

_COLUMN = re.compile(r"<([a-z.]+)(?::([a-z]+))?>")


def _identifier(name: str) -> str:
    """Quotes a field with a dot in its own name."""
    return f'"{name}"' if "." in name and name in CLEAN else name


@dataclass
class Query:
    """A statement and its filter, with the columns still marked."""

    statement: str
    condition: str

    def _text(self, table: str, selection: str) -> str:
        conditions = [f"({condition})" for condition in (selection, self.condition) if condition]
        where = " WHERE " + " AND ".join(conditions) if conditions else ""
        return self.statement.format(table=table, where=where)

    def for_kvorum(self, table: str, selection: str = "") -> str:
        return _COLUMN.sub(lambda column: _identifier(column[1]), self._text(table, selection))

    def for_duckdb(self, table: str) -> str:
        def read(column: re.Match[str]) -> str:
            name, use = column.groups()
            if use is None:
                return _identifier(name)
            if name == "zip":
                return "CAST(zip AS DOUBLE)"
            return USES[use].format("(extra -> 'n')" if name == "extra.n" else name)

        return _COLUMN.sub(read, self._text(table, ""))

    @property
    def columns(self) -> set[str]:
        return {name for name, _ in _COLUMN.findall(self._text("", ""))}

    @property
    def mixed_columns(self) -> set[str]:
        return {name for name, use in _COLUMN.findall(self._text("", "")) if use}

    @property
    def is_ordered(self) -> bool:
        return "ORDER BY" in self.statement.partition("{where}")[2]


def _expand(rng: random.Random, text: str, depth: int) -> str:
    def expand_rule(match: re.Match[str]) -> str:
        name = match[1]
        if name not in LEAVES:
            return _expand(rng, rng.choice((RULES | MIXED_RULES)[name]), depth)
        is_leaf = depth <= 0 or rng.random() < (0.2 if name == "bool" else 0.5)
        return _expand(rng, rng.choice(LEAVES[name] if is_leaf else RULES[name]), depth - 1)

    return re.sub(r"\$([a-z_]+)", expand_rule, text)


def _qualify(rng: random.Random, text: str) -> str:
    """Names the table `o`, and puts that before half of the clean columns."""
    text = text.replace("{table}{where}", "{table} o{where}")
    return re.sub(r"(?<!\.)<[a-z.]+>", lambda column: rng.choice(["", "o."]) + column[0], text)


def generate(rng: random.Random, *, is_mixed: bool) -> Query:
    """A query over clean columns only, or one that uses a mixed column too."""
    if not is_mixed:
        statement = rng.choice(NAME_STATEMENTS if rng.random() < 0.25 else STATEMENTS)
        condition = rng.choice(["", "$bool"])
    elif rng.random() < 0.3:
        statement, condition = rng.choice(STATEMENTS), "$mixed_bool"
    else:
        statement, condition = rng.choice(MIXED_STATEMENTS), rng.choice(["", "", "$bool", "$mixed_bool"])
    query = Query(_expand(rng, statement, 2), _expand(rng, condition, 2))
    if rng.random() < 0.25:
        return Query(_qualify(rng, query.statement), _qualify(rng, query.condition))
    return query
