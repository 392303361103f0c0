"""How a cluster is reached: what the native client and the Flight readers share."""

from __future__ import annotations

import os
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Literal, TypeAlias

Data: TypeAlias = bytes | bytearray | str
Seconds: TypeAlias = float | timedelta
File: TypeAlias = str | os.PathLike[str]


def seconds(time: Seconds) -> float:
    return time.total_seconds() if isinstance(time, timedelta) else time


@dataclass(frozen=True)
class Settings:
    """Holds the contents of the files, so that it works on the workers of other machines too."""

    endpoints: list[str]
    timeout: Seconds
    routing: str
    collections: bool
    ca: bytes | None = field(repr=False)
    identity: tuple[bytes, bytes] | None = field(repr=False)
    token: str | None = field(repr=False)
    login: tuple[str, str] | None = field(repr=False)
    streams: bool = False
    zone: str | None = None


def settings(
    endpoints: str | Iterable[str],
    *,
    timeout: Seconds = 5.0,
    routing: Literal["auto", "direct", "endpoints"] = "auto",
    zone: str | None = None,
    collections: bool = False,
    streams: bool = False,
    ca: File | None = None,
    certificate: File | None = None,
    key: File | None = None,
    token: str | None = None,
    user: str | None = None,
    password: str | None = None,
) -> Settings:
    """Connects to a cluster through any of `endpoints`: `host:port` in a list, or separated by commas.

    `timeout` bounds each call with all its retries; for scans, bulk reads and loads it bounds the wait for an answer.
    With `routing="endpoints"` no other address is used, as behind a load balancer. `ca` switches TLS on; it,
    `certificate` and `key` are paths of PEM files. Replicas in `zone` are tried first, and only they serve
    "local_quorum".

    An `Entry` of a small Redis collection has JSON as its value, and its type in `Entry.collection`. With
    `collections`, the entry of a large one has a summary as its value, `get` returns the JSON of a small one, and a
    raw table has the columns `collection` and `count`. Without it, these reads fail. `streams` does the same, and also
    asks for the summaries of streams.
    """
    if (certificate is None) != (key is None) or (user is None) != (password is None):
        raise ValueError("certificate goes with key, and user with password: give both or neither")
    if token is not None and user is not None:
        raise ValueError("give a token or a password, not both")
    return Settings(
        [address.strip() for address in (endpoints.split(",") if isinstance(endpoints, str) else endpoints)],
        timeout,
        routing,
        collections,
        None if ca is None else Path(ca).read_bytes(),
        None if certificate is None or key is None else (Path(certificate).read_bytes(), Path(key).read_bytes()),
        None if token is None else token.strip(),
        None if user is None or password is None else (user, password),
        streams,
        zone,
    )
