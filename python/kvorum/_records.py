"""The values that calls return. The native module makes them, and its exceptions, by calling the names here."""

from __future__ import annotations

import json
import sys
import warnings
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, TypeAlias, TypeVar

from . import errors

if TYPE_CHECKING:
    from types import FrameType

    import pyarrow

T = TypeVar("T")

ConsumerStart: TypeAlias = Literal["now", "begin", "initial"]

_SCOPE_KEY = b"kvorum.scope"
_WARNINGS_KEY = b"kvorum.warnings"


class Collection(NamedTuple):
    """A hash, set, sorted set, list or stream of the Redis protocol. The value of its entry is JSON."""

    type: Literal["hash", "set", "zset", "list", "stream"]
    length: int
    """The number of its elements."""
    is_summary: bool
    """It is large, so the value has none of the elements."""


class Entry(NamedTuple):
    """What is stored under a key."""

    key: bytes
    value: bytes
    version: str
    expires: float | None
    """Unix time in seconds, by the cluster's clock."""
    values: list[bytes]
    """The elements of a set, or the siblings; otherwise empty."""

    # Not fields of the tuple, which programs unpack.
    @property
    def collection(self) -> Collection | None:
        """What it is, if it is a collection. Only a client with `collections=True` gets a large one's summary."""
        return self._collection if isinstance(self, _CollectionEntry) else None

    @property
    def has_value(self) -> bool:
        """False if a transaction left the value out, as it does a summary without `collections=True`."""
        return not isinstance(self, _EntryWithoutValue)


class _CollectionEntry(Entry):
    _collection: Collection


class _EntryWithoutValue(Entry):
    pass


class Change(NamedTuple):
    """One change to one key."""

    kind: Literal["insert", "modify", "remove", "expire"]
    key: bytes
    version: str
    entry: Entry | None
    """None if the key is gone, or the value was not requested or is no longer kept."""
    previous: Entry | None
    is_initial: bool
    transaction: str
    """The id of the transaction that wrote it, or empty."""
    cursor: str
    """Resumes a watch right after this change; within a `Commit`, right before that."""


class Commit(NamedTuple):
    """Changes that happened at once: those of a transaction or a batch, or a plain write or an expiry by itself."""

    version: str
    transaction: str
    """The id of the transaction, or empty."""
    changes: list[Change]
    cursor: str
    """Resumes a watch right after it."""


class Event(NamedTuple):
    """One change to one key, or one initial row, as a consumer gets it."""

    id: str
    """The same at every delivery, to deduplicate by."""
    keyspace: str
    kind: Literal["insert", "modify", "remove", "expire"]
    key: bytes
    version: str
    time: datetime
    entry: Entry | None
    """None if the key is gone."""
    previous: Entry | None
    """None if the key was absent, or the keyspace does not keep old values."""
    is_initial: bool
    principal: str
    """The user that wrote it, or empty."""
    transaction: str
    """The id of the transaction that wrote it, or empty."""


class Batch(NamedTuple):
    """Consecutive events of one shard, which hands out no others until these are acknowledged."""

    events: list[Event]
    shard: int
    token: str
    """Acknowledges the batch, also in another process."""


class ConsumerShard(NamedTuple):
    """A consumer in one shard."""

    shard: int
    leader: int | None
    state: str
    message: str
    lag_changes: int
    lag_seconds: float
    dead_letters: int


class ConsumerInfo(NamedTuple):
    """A consumer's settings, and how far it has come."""

    name: str
    keyspace: str
    prefix: bytes
    start: ConsumerStart
    sink: str | None
    dead_letter: str | None
    on_full: Literal["lose", "refuse"]
    run: int
    """Each reset starts a higher one."""
    is_paused: bool
    state: str
    """That of the shard that needs the most attention, such as "active", "retrying" or "lost"."""
    message: str
    lag_changes: int
    """The changes that are not acknowledged."""
    lag_seconds: float
    """The age of the oldest of them."""
    shards: list[ConsumerShard]


class Resolved(NamedTuple):
    """A watch has delivered every write up to a time."""

    time: datetime
    cursor: str


class ReadScope(NamedTuple):
    """What the level of a read holds for."""

    across_shards: bool
    """Whether all rows are of one moment. Otherwise each shard's are, and a transaction may show in part."""
    snapshot: str | None
    """The snapshot that was read. Pass it as `at` to continue or repeat the read."""
    time: datetime | None


class SnapshotInfo(NamedTuple):
    """A snapshot. Its `str` is its id."""

    id: str
    keyspaces: list[str]
    time: datetime
    expires: datetime
    owner: str
    """Empty without access control."""

    def __str__(self) -> str:
        return self.id


class KeyVersion(NamedTuple):
    """What a key held for a time."""

    entry: Entry | None
    """None if it did not exist."""
    since: datetime | None
    """None if that is before the history."""
    until: datetime | None
    """None for the current version."""


class HistoryInfo(NamedTuple):
    """The settings and the state of a keyspace's history."""

    keep: float
    """Seconds; 0 if the keyspace records only while a snapshot is open."""
    bytes_max: int
    size_bytes: int
    oldest: datetime | None
    """The oldest time that can be read; None if nothing is recorded."""
    is_cut_by_bytes: bool


class Result(NamedTuple):
    """What one operation of a transaction returned: a get its entry, an increment its number, a scan its entries."""

    entry: Entry | None
    number: int | None
    entries: list[Entry]


class _CommittedFields(NamedTuple):
    id: str
    version: str | None
    results: list[Result]


class Committed(_CommittedFields):
    """A transaction that committed."""

    # Not a field of the tuple, which programs unpack.
    scope: ReadScope | None = None
    """The moment that it read, if it had `at`."""


class LeaseInfo(NamedTuple):
    """A lease."""

    id: str
    ttl: float
    """Seconds that it lasts after each keep-alive."""
    owner: str
    """The user that it was granted to; empty without access control."""


class Leader(NamedTuple):
    """The leader of an election, or the holder of a lock."""

    token: int
    """Its fencing token."""
    value: bytes


class CacheStats(NamedTuple):
    """The counters and the size of a near cache."""

    hits: int
    misses: int
    invalidations: int
    entries: int
    size_bytes: int
    pending_writes: int


class FailedWrite(NamedTuple):
    """A write that a write-behind cache accepted and could not store."""

    key: bytes
    value: bytes | None
    """None for a delete."""
    error: errors.KvorumError
    is_superseded: bool
    """The cache has accepted a later write of the key, which repeating this one would overwrite."""


class SnapshotDone:
    """A watch has delivered its initial rows."""


class Stalled(NamedTuple):
    """A watch cannot reach a shard, and keeps trying."""

    why: str


class ScanWarnings(NamedTuple):
    """The last item of a filtered scan."""

    messages: list[str]


class IndexInfo(NamedTuple):
    """An index, and how far it is built."""

    keyspace: str
    field: str
    type: str
    is_ready: bool
    """Whether every replica has built it. Until then the others scan, with the same answers."""
    replicas: int
    replicas_ready: int
    rows_indexed: int
    rows_other_type: int
    """Rows whose value of the field has another type. Every lookup reads them too."""


def error(kind: str, message: str, reason: str, details: Iterable[tuple[str, object]]) -> errors.KvorumError:
    made: errors.KvorumError = getattr(errors, kind)(message)
    vars(made).update(details, reason=reason)
    return made


def consumer_info(
    settings: tuple[Any, ...], run: tuple[int, bool], progress: tuple[Any, ...], shards: list[ConsumerShard]
) -> ConsumerInfo:
    return ConsumerInfo._make((*settings, *run, *progress, shards))


def incomplete(count: int, failures: list[tuple[bytes, errors.KvorumError]]) -> errors.KvorumError:
    first = failures[0][1]
    message = f"{len(failures)} of {count} writes failed, such as: {first}"
    return error("Incomplete", message, first.reason, [("failures", dict(failures))])


def collection_entry(key: bytes, value: bytes, version: str, expires: float | None, collection: Collection) -> Entry:
    made = _CollectionEntry(key, value, version, expires, [])
    made._collection = collection
    return made


def entry_without_value(key: bytes, version: str) -> Entry:
    return _EntryWithoutValue(key, b"", version, None, [])


def committed(id: str, version: str | None, results: list[Result], scope: ReadScope | None) -> Committed:
    made = Committed(id, version, results)
    made.scope = scope
    return made


def whole(result: T, unreachable_shards: int) -> T:
    if unreachable_shards:
        raise errors.Unavailable(f"the result would leave out {unreachable_shards} shards that did not answer")
    return result


def scope_of(result: pyarrow.Table) -> ReadScope | None:
    """The scope of a table that `query` or `aggregate` returned; None for any other."""
    text = (result.schema.metadata or {}).get(_SCOPE_KEY)
    if text is None:
        return None
    fields = json.loads(text)
    return ReadScope(**fields | {"time": fields["time"] and datetime.fromisoformat(fields["time"])})


def warnings_of(result: pyarrow.Table) -> list[str]:
    """The warnings of the nodes about a table that `query` or `aggregate` returned; empty for any other."""
    messages: list[str] = json.loads((result.schema.metadata or {}).get(_WARNINGS_KEY, "[]"))
    return messages


def timestamp(micros: int) -> datetime:
    return datetime(1970, 1, 1, tzinfo=UTC) + timedelta(microseconds=micros)


def warn(message: str) -> None:
    """Issues a `DataWarning` at the line that called this package."""
    level = 1
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_globals.get("__package__") == __package__:
        frame = frame.f_back
        level += 1
    warnings.warn(message, errors.DataWarning, level)


def import_pyarrow() -> Any:
    try:
        import pyarrow
    except ImportError as missing:
        raise ImportError("queries and data frames need pyarrow: pip install pyarrow") from missing
    return pyarrow


def table(
    names: list[str],
    types: list[str],
    examples: list[str],
    rows: list[list[Any]],
    messages: list[str],
    scope: ReadScope,
) -> pyarrow.Table:
    """The result of a query."""
    arrow = import_pyarrow()
    from . import _tables

    if messages:
        warn("\n".join(messages))
    columns = []
    for index, name in enumerate(names):
        example = examples[index] if examples else "null"
        columns.append(_tables.column(name, types[index], [row[index] for row in rows], example))
    result = arrow.table(columns, names=names)
    metadata = {_SCOPE_KEY: json.dumps(scope._asdict(), default=datetime.isoformat)}
    metadata[_WARNINGS_KEY] = json.dumps(messages)
    return result.replace_schema_metadata(metadata | _tables.pandas_metadata(result))
