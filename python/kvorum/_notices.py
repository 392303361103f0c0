"""Adds up what the streams of a Flight read report about values that a schema has changed or made null."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any

from ._records import warn

_COUNTED = re.compile(r"(?P<column>.*?: )\d+ values? (?P<rest>(?P<what>.*?), such as .*)", re.DOTALL)


def report(notices: Iterable[Mapping[str, Any]]) -> None:
    """Issues one warning for the metadata of any number of shards, if there is anything to say."""
    not_json = 0
    alike: dict[tuple[str, str], list[Mapping[str, Any]]] = {}
    for notice in notices:
        not_json += notice["not_json"]
        for warning in notice.get("warnings", ()):
            parts = _COUNTED.fullmatch(warning["message"])
            alike.setdefault((warning["column"], parts["what"] if parts else warning["message"]), []).append(warning)
    lines = [_total(warnings) for warnings in alike.values()]
    if not_json:
        lines.append(f"malformed objects, whose fields are null as the query asks: {not_json}")
    if lines:
        warn("\n".join(lines))


def _total(warnings: list[Mapping[str, Any]]) -> str:
    """The message that a query over all these shards gives: the sum of the counts, and the smallest example."""
    message: str = min(warnings, key=lambda warning: warning["example"])["message"]
    parts = _COUNTED.fullmatch(message)
    if parts is None or len(warnings) == 1:
        return message
    return f"{parts['column']}{sum(warning['values'] for warning in warnings)} values {parts['rest']}"
