"""Prints DuckDB's rows for each line of statements.sql, as JSON: ask_statements.py FILE > statements.json."""

import datetime
import decimal
import json
import pathlib
import sys

import duckdb


def plain(value: object) -> object:
    if isinstance(value, decimal.Decimal):
        return float(value)
    if isinstance(value, datetime.datetime):
        return value.strftime("%Y-%m-%dT%H:%M:%SZ")
    if isinstance(value, datetime.date):
        return value.isoformat()
    raise TypeError(value)


connection = duckdb.connect()
connection.execute("set timezone = 'UTC'")
connection.execute(
    "create table flights as from read_csv(?, nullstr='NA', types={'time_hour': 'timestamp'})", [sys.argv[1]]
)
statements = (pathlib.Path(__file__).parent / "statements.sql").read_text().splitlines()
answers = [json.dumps(connection.execute(statement).fetchall(), default=plain) for statement in statements]
print("[\n" + ",\n".join(answers) + "\n]")
