"""Encodes the parameters of a query as the JSON that nodes take."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, TypeAlias
from uuid import UUID

Parameters: TypeAlias = Sequence[Any] | Mapping[str, Any] | None
"""A list for `?` and `$1`, or a dict for `$name`."""


def to_json(parameters: Parameters) -> list[object] | dict[str, object]:
    if parameters is None:
        return []
    if isinstance(parameters, Mapping):
        if not all(isinstance(name, str) and name for name in parameters):
            raise TypeError("the keys of parameters are names such as 'day' for $day: for ? and $1, pass a list")
        return {name: _value(value) for name, value in parameters.items()}
    if isinstance(parameters, str | bytes | bytearray) or not isinstance(parameters, Sequence):
        raise TypeError(f"parameters are a list or a dict, not {type(parameters).__name__}: write [value] for one")
    return [_value(value) for value in parameters]


def encode(parameters: Parameters) -> list[tuple[str, str]]:
    """The name and the JSON text of each. Positional parameters have an empty name."""
    values = to_json(parameters)
    if isinstance(values, dict):
        return [(name, json.dumps(value)) for name, value in values.items()]
    return [("", json.dumps(value)) for value in values]


def _value(value: Any) -> object:
    if isinstance(value, list | tuple | set | frozenset | range):
        return [_scalar(item) for item in value]
    # Arrays and series of NumPy, pandas and Polars.
    if getattr(value, "ndim", 0) == 1 or hasattr(value, "to_list"):
        return [_scalar(item) for item in value]
    return _scalar(value)


def _scalar(value: Any) -> object:
    if type(value).__module__ == "numpy":
        value = _from_numpy(value)
    if value is None or type(value).__name__ in ("NAType", "NaTType"):
        return None
    if isinstance(value, bool | str):
        return value
    if isinstance(value, int):
        return value if -(2**63) <= value < 2**63 else {"decimal": str(value)}
    if isinstance(value, float):
        # As text, because JSON has no NaN, and a JSON parser may miss the last bit.
        return {"double": float.__repr__(value)}
    if isinstance(value, Decimal):
        return {"decimal": _digits(value)}
    if isinstance(value, UUID):
        return str(value)
    if getattr(value, "nanosecond", 0) or getattr(value, "nanoseconds", 0):
        raise _too_fine(value)
    if isinstance(value, datetime):
        return {"timestamp": value.isoformat()}
    if isinstance(value, date):
        return {"date": value.isoformat()}
    if isinstance(value, time):
        if value.tzinfo is not None:
            raise ValueError(f"the parameter {value} has a time zone, which a time of day lacks: remove its tzinfo")
        return {"time": value.isoformat()}
    if isinstance(value, timedelta):
        return {"interval": f"{value // timedelta(microseconds=1)} microseconds"}
    raise TypeError(
        "a parameter is None, a bool, number, str, Decimal, UUID, datetime, date, time, timedelta or a flat list of "
        f"them, not {type(value).__name__}"
    )


def _digits(value: Decimal) -> str:
    # Checked first, because the digits of 1E+999999999 would fill the memory.
    if not value.is_finite() or abs(value.adjusted()) > 38:
        raise ValueError(f"the parameter {value} is not a decimal of at most 38 digits: pass a float")
    return f"{value:f}"


def _from_numpy(value: Any) -> object:
    if value.ndim:
        return value
    if value.dtype.kind not in "mM":
        return value.item()
    # For nanoseconds, `item` would return an integer.
    if isinstance(value.item(), int):
        micros = value.astype(f"{value.dtype.kind}8[us]")
        if micros != value:
            raise _too_fine(value)
        return micros.item()
    return value.item()


def _too_fine(value: object) -> ValueError:
    return ValueError(f"the parameter {value} has nanoseconds, and queries have microseconds: round it")
