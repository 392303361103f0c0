"""Makes Arrow tables of results: logical types, JSON as lists and structs, and conversion to pandas without loss."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from decimal import Decimal
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pyarrow.compute

from ._records import warn

if TYPE_CHECKING:
    import pandas

_TYPES = {
    "i64": pa.int64(),
    "f64": pa.float64(),
    "bool": pa.bool_(),
    "text": pa.string(),
    "json": pa.string(),
    "timestamp": pa.timestamp("us", "UTC"),
    "time": pa.time64("us"),
    "interval": pa.duration("us"),
}

_EXACT_FLOAT_MAX = 2**53

_MEMBERS_MAX = 500
"""Every row of a struct takes memory for every member, so objects that serve as maps stay text."""

_DEPTH_MAX = 32


def column(name: str, word: str, cells: list[Any], example: str) -> pa.Array:
    """A column of a query's result. `word` is its logical type, and `example` is as for `documents`."""
    if word == "json":
        return documents(name, pa.array(cells, pa.string()), example)
    if word == "date":
        return pa.array(cells, _TYPES["timestamp"]).cast(pa.date32())
    if word.startswith("decimal("):
        precision, scale = word.removeprefix("decimal(").removesuffix(")").split(",")
        numbers = [None if cell is None else Decimal(cell) for cell in cells]
        return pa.array(numbers, pa.decimal128(int(precision), int(scale)))
    # As in `kvctl --as arrow`, the lists of `top_k` and the like are JSON text, and sums beyond 64 bits are decimals.
    if any(isinstance(cell, int) and not -(2**63) <= cell < 2**63 for cell in cells):
        if word == "interval":
            raise OverflowError(f"{name!r} exceeds the range of a duration: sum its epoch(…) instead")
        return pa.array(cells, pa.decimal128(38, 0))
    cells = [json.dumps(cell, default=str) if isinstance(cell, list) else cell for cell in cells]
    return pa.array(cells, _TYPES.get(word))


class _Irregular(Exception):
    """No Arrow type holds the values of a JSON column. The text says why."""


def documents(name: str, texts: pa.Array | pa.ChunkedArray, example: str = "null") -> pa.Array | pa.ChunkedArray:
    """JSON texts as lists and structs whose type holds `example` too; unchanged, with a warning, if there is none."""
    if texts.null_count == len(texts) and example == "null":
        return texts
    try:
        values = [None if text is None else _parse(text) for text in texts.to_pylist()]
        return pa.array(values, _type_of([_parse(example), *values], 0))
    except (_Irregular, ValueError, RecursionError) as cause:
        warn(f"{name!r} stays JSON text, because {cause}: apply json.loads, or declare it as text")
        return texts


def _exact_float(digits: str) -> float:
    number = float(digits)
    # Programs write a float with up to 17 digits.
    if len(digits) > 17 or "e" in digits.lower():
        exact = Decimal(digits)
        if exact != Decimal(repr(number)) and exact != Decimal(f"{number:.17g}"):
            raise _Irregular(f"a float would round {digits[:50]}")
    return number


_parse: Callable[[str], Any] = json.JSONDecoder(parse_float=_exact_float).decode


def _type_of(values: Sequence[Any], depth: int) -> pa.DataType:
    """Unlike pyarrow's inference, it never takes `true` for a number or rounds an integer."""
    if depth > _DEPTH_MAX:
        raise _Irregular(f"it nests more than {_DEPTH_MAX} levels")
    values = [value for value in values if value is not None]
    kinds = set(map(type, values))
    if not kinds:
        return pa.null()
    if kinds == {list}:
        return pa.list_(_type_of([item for value in values for item in value], depth + 1))
    if kinds == {dict}:
        members: dict[str, list[Any]] = {}
        for value in values:
            for name, member in value.items():
                members.setdefault(name, []).append(member)
        if len(members) > _MEMBERS_MAX:
            raise _Irregular(f"its objects have more than {_MEMBERS_MAX} different members")
        return pa.struct([(name, _type_of(member, depth + 1)) for name, member in members.items()])
    if kinds == {str}:
        return pa.string()
    if kinds == {bool}:
        return pa.bool_()
    if kinds <= {int, float}:
        limit = 2**63 - 1 if kinds == {int} else _EXACT_FLOAT_MAX
        for value in values:
            if isinstance(value, int) and abs(value) > limit:
                raise _Irregular(f"its numbers have no type that holds {value}")
        return pa.int64() if kinds == {int} else pa.float64()
    raise _Irregular(f"it mixes {' and '.join(sorted(kind.__name__ for kind in kinds))}")


def with_documents(table: pa.Table) -> pa.Table:
    """Turns the columns of a Flight read that are declared as `json` into lists and structs."""
    for index, field in enumerate(table.schema):
        if (field.metadata or {}).get(b"kvorum.type") == b"json":
            table = table.set_column(index, field.name, documents(field.name, table.column(index)))
    return table


def pandas_metadata(table: pa.Table) -> dict[bytes, str]:
    """Schema metadata that keeps `Table.to_pandas` from rounding integers, which it turns into floats beside nulls."""
    columns = []
    for name, values in zip(table.column_names, table.columns, strict=True):
        if values.type == pa.int64() and 0 < values.null_count < len(values):
            extremes = pyarrow.compute.min_max(values).as_py()
            if max(-extremes["min"], extremes["max"]) > _EXACT_FLOAT_MAX:
                types = {"pandas_type": "int64", "numpy_type": "Int64", "metadata": None}
                columns.append({"name": name, "field_name": name, **types})
    if not columns:
        return {}
    return {b"pandas": json.dumps({"index_columns": [], "column_indexes": [], "columns": columns})}


def to_pandas(table: pa.Table) -> pandas.DataFrame:
    """With pandas' usual types, except that integers and booleans beside nulls are nullable, and lists are lists."""
    import pandas

    nullable = {pa.int64(): pandas.Int64Dtype(), pa.bool_(): pandas.BooleanDtype()}
    series = {}
    for name, values in zip(table.column_names, table.columns, strict=True):
        if pa.types.is_nested(values.type):
            series[name] = pandas.Series(values.to_pylist(), dtype=object)
        else:
            series[name] = values.to_pandas(types_mapper=nullable.get if values.null_count else None)
    return pandas.DataFrame(series)
