"""The arguments and defaults of every call, once. `blocking` and `aio` add how a call is waited for."""

from __future__ import annotations

import dataclasses
import json
import logging
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Generic, Literal, Self, TypeAlias, TypedDict, TypeVar, Unpack, cast

from . import _native, _parameters
from ._consumers import Worker
from ._exit import flush_at_end
from ._parameters import Parameters
from ._records import (
    CacheStats,
    Change,
    Commit,
    Committed,
    ConsumerInfo,
    ConsumerStart,
    Entry,
    FailedWrite,
    HistoryInfo,
    IndexInfo,
    KeyVersion,
    Leader,
    LeaseInfo,
    ReadScope,
    Resolved,
    ScanWarnings,
    SnapshotDone,
    SnapshotInfo,
    Stalled,
    import_pyarrow,
    warn,
)
from ._resources import Resource, Resources, closed_error
from ._settings import Data, Seconds, Settings

if TYPE_CHECKING:
    import dask.dataframe
    import pandas
    import polars
    import pyarrow
    import ray.data

    from ._native import Op
    from .flight import Dataset

Ack: TypeAlias = Literal["one", "local_quorum", "quorum", "all"]
LeaseRef: TypeAlias = "str | Lease | LeaseInfo"
"""A lease, or its id."""
SnapshotRef: TypeAlias = "str | Snapshot | SnapshotInfo"
"""A snapshot, or its id."""
Moment: TypeAlias = "SnapshotRef | datetime | timedelta"
"""A snapshot, a time with its zone, an age, or text such as "-5m", "2026-03-01T12:00:00Z" or "now"."""
Keyspaces: TypeAlias = "str | Keyspace | Iterable[str | Keyspace] | None"
"""One or several CP keyspaces; None is all that the caller may read."""
TransactionEvent: TypeAlias = Change | Commit | Resolved
"""An initial row, a whole transaction, or a resolved time."""

E = TypeVar("E", bound=TransactionEvent)


class Condition(TypedDict, total=False):
    """What must hold for a write to be applied; at most one. CP keyspaces only."""

    if_absent: bool
    if_present: bool
    if_version: str
    if_value: Data


class Selection(TypedDict, total=False):
    """The rows of a Flight read, and how they are typed."""

    where: str
    parameters: Parameters
    prefix: Data
    start: Data
    end: Data
    schema: str
    raw: bool
    nested: bool
    per_shard: bool
    at: Moment | None


def _check_names(given: Mapping[str, object], known: Iterable[str]) -> None:
    if unknown := given.keys() - set(known):
        raise TypeError(f"unexpected keyword argument {min(unknown)!r}")


def _json(changes: Mapping[str, Any]) -> str:
    return json.dumps(dict(changes), ensure_ascii=False, allow_nan=False, separators=(",", ":"))


def _test(condition: Condition) -> tuple[str, Data] | None:
    if not condition:
        return None
    _check_names(condition, Condition.__annotations__)
    tests: list[tuple[str, Any]] = [
        (name, b"" if name in ("if_absent", "if_present") else value)
        for name, value in condition.items()
        if value or name in ("if_version", "if_value")
    ]
    if len(tests) > 1:
        raise ValueError("give one condition: for several, use a transaction with checks")
    return tests[0] if tests else None


def _check_bounds(prefix: Data | None, start: Data | None, end: Data | None) -> None:
    if prefix is not None and (start is not None or end is not None):
        raise ValueError("give a prefix, or start and end, not both")


def _range(prefix: Data | None, start: Data | None, end: Data | None) -> tuple[Data | None, Data, Data]:
    _check_bounds(prefix, start, end)
    return prefix, start or b"", end or b""


def _limit(limit: int | None) -> int:
    if limit is not None and limit < 1:
        raise ValueError("limit is at least 1: leave it out for all rows")
    return limit or 0


def _listed(names: str | Iterable[str]) -> list[str]:
    return [names] if isinstance(names, str) else list(names)


def _moment(at: Moment | None) -> str | None:
    """Its text. An age may have either sign."""
    if isinstance(at, timedelta):
        return f"-{abs(at) // timedelta(milliseconds=1)}ms"
    if isinstance(at, datetime):
        if at.utcoffset() is None:
            raise ValueError("at needs a time zone: use datetime.now(UTC), or call astimezone()")
        return at.isoformat()
    if isinstance(at, str | Snapshot | SnapshotInfo):
        return str(at)
    if at is not None:
        raise TypeError(f"at is a snapshot, a datetime, a timedelta or text such as '-5m', not {type(at).__name__}")
    return None


def _names(keyspaces: Keyspaces) -> list[str]:
    if keyspaces is None:
        return []
    listed = [keyspaces] if isinstance(keyspaces, str | Keyspace) else list(keyspaces)
    if not listed:
        raise ValueError("the list of keyspaces is empty: leave it out for all of them")
    return [keyspace.name if isinstance(keyspace, Keyspace) else keyspace for keyspace in listed]


def _watched(key: Data | None, prefix: Data | None) -> Data:
    if key is not None and prefix is not None:
        raise ValueError("give a key or a prefix, not both")
    return key or prefix or b""


class Client(Resource[_native.Client]):
    def __init__(self, native: _native.Client, settings: Settings) -> None:
        super().__init__(native)
        self._settings = settings
        self._resources = Resources()
        self._resources.add(self)

    def __repr__(self) -> str:
        return f"<kvorum client of {','.join(self._settings.endpoints)}>"

    def set_token(self, token: str) -> None:
        """Replaces the token or password, for this client and all its handles."""
        self._native.set_token(token).wait()
        self._settings = dataclasses.replace(self._settings, token=token.strip(), login=None)

    def _create_keyspace(
        self,
        name: str,
        *,
        mode: Literal["cp", "ap"] = "cp",
        shards: int | None = None,
        replicas: int | Mapping[str, int] | None = None,
        read_level: str | None = None,
        write_ack: Ack | None = None,
        merge: Literal["lww", "typed", "siblings", "counter", "set"] | None = None,
        write_order: Literal["quorum", "clock"] | None = None,
        changes: Literal["keys", "new", "new_and_old"] | None = None,
        columnar: bool = False,
        schema: str = "",
        split: Literal["auto", "manual", "off"] | None = None,
        split_size: int | None = None,
        keep_together: Data | None = None,
        regions: Mapping[str, Sequence[str]] | Mapping[bytes, Sequence[str]] | None = None,
        leader_zone: str | None = None,
        leaders: Literal["together", "spread", "auto"] | None = None,
        redis_db: int | None = None,
        conditions: Literal["exact", "relaxed"] | None = None,
    ) -> Op[None]:
        """Creates a keyspace. With `shards` it is sharded by hash; `kvctl keyspace create` has the other settings.

        `schema` declares the types of fields, such as "day:date, tags:json", for queries and data frames. It needs
        `columnar`.

        In AP, `write_order="clock"` saves each write a round trip, and lets the clocks of the nodes order the writes.

        With `split="auto"`, the default for ranges in CP, its shards split by load, and at `split_size` bytes. With
        `"manual"` they split only on request. Keys that are equal up to the delimiter `keep_together` stay in one
        shard. With `shards` they also keep their order, so that a scan of such a prefix reads one shard, and `"{}"`
        stands for Redis's hash tags. `regions` keeps prefixes in zones, as in `{"eu/": ["zone-a", "zone-b"]}`.
        `leaders="together"` keeps the leaders on one node if it holds every shard, or else on a few. That saves CPU,
        but one failure can interrupt every shard. `"spread"` uses all nodes, and `"auto"`, the default, spreads them
        only while the load needs it.

        An AP keyspace takes `replicas` for each zone, such as `{"eu": 3, "us": 3}`.

        `redis_db` is the number by which Redis clients select the keyspace. With `conditions="relaxed"` they may use
        `SET NX` and `MULTI` in AP, where two clients can then both succeed.
        """
        by_zone = None
        if isinstance(replicas, Mapping):
            by_zone = ",".join(f"{zone}={count}" for zone, count in replicas.items())
            replicas = sum(replicas.values())
        if 0 in (shards, replicas):
            raise ValueError("shards and replicas are at least 1: leave them out for the defaults")
        spec = {"mode": mode, "shard_by": "hash" if shards else "", "shards": shards or 0, "replicas": replicas or 0}
        more = {"merge": merge or "", "changes": changes or "", "columnar": columnar, "schema": schema}
        splits = {"split": split, "split_size": split_size, "keep_together": keep_together}
        zones = {"regions": list(regions.items()) if regions else [], "leader_zone": leader_zone, "leaders": leaders}
        levels = {"read_level": read_level or "", "write_ack": write_ack or ""}
        number = None if redis_db is None else str(redis_db)
        named = {"write_order": write_order, "redis_db": number, "conditions": conditions}
        options = {"zone_replicas": by_zone, "options": named}
        arguments: dict[str, object] = {**spec, **more, **splits, **zones, **levels, **options}
        return self._native.create_keyspace(name, arguments)

    def _drop_keyspace(self, name: str) -> Op[None]:
        """Drops a keyspace and all its data."""
        return self._native.drop_keyspace(name)

    def _keyspaces(self) -> Op[list[str]]:
        """The names of the keyspaces that the caller may see."""
        return self._native.keyspaces()

    def _create_consumer(
        self,
        name: str,
        keyspace: str | Keyspace,
        *,
        prefix: Data = b"",
        start: ConsumerStart = "now",
        sink: str | None = None,
        dead_letter: str | None = None,
        on_full: Literal["lose", "refuse"] | None = None,
        paused: bool = False,
    ) -> Op[ConsumerInfo]:
        """Makes the cluster keep the changes of a CP keyspace with `changes="new"` until they are acknowledged.

        With `sink`, a name of the nodes' configuration, the nodes deliver them. Raises `Conflict` if the name is taken.
        """
        source = {"keyspace": _names(keyspace)[0], "prefix": prefix, "start": start}
        delivery = {"sink": sink, "dead_letter": dead_letter, "on_full": on_full, "paused": paused}
        return self._native.consumer(name).create({**source, **delivery})

    def _consumer(self, name: str, *, batch_size: int = 1_000, lease: Seconds = 30.0) -> Worker:
        """A handle to a consumer. A batch that is not acknowledged within `lease` is handed out again."""
        if batch_size < 1:
            raise ValueError("batch_size is at least 1")
        return Worker(self._native.consumer(name), name, batch_size, lease)

    def _consumers(self, keyspace: str | Keyspace | None = None) -> Op[list[ConsumerInfo]]:
        """The consumers of a keyspace, or all that the caller may see."""
        return self._native.consumers(keyspace.name if isinstance(keyspace, Keyspace) else keyspace)

    def _configure_history(self, name: str, keep: Seconds | None = None, *, bytes_max: int | None = None) -> Op[None]:
        """Sets how far back a CP keyspace can be read, from now on; 0 is off. What is left out stays as it is."""
        return self._native.configure_history(name, keep, bytes_max)

    def _describe_history(self, name: str) -> Op[HistoryInfo]:
        """The settings of a keyspace's history, its size and its oldest time."""
        return self._native.describe_history(name)

    def _snapshot(
        self, keyspaces: Keyspaces = None, *, keep: Seconds = 600.0, at: Moment | None = None
    ) -> Op[_native.Snapshot]:
        """Takes a snapshot, and renews it in the background. Pass it to reads as `at`.

        It holds every write acknowledged before the call, or with `at` a moment that is still kept. If this process
        dies, the snapshot ends after `keep`, which is at most an hour.
        """
        return self._native.snapshot(_names(keyspaces), keep, _moment(at))

    def _create_snapshot(
        self, keyspaces: Keyspaces = None, *, keep: Seconds = 600.0, at: Moment | None = None
    ) -> Op[SnapshotInfo]:
        """Takes a snapshot that expires after `keep` unless the caller renews it."""
        return self._native.create_snapshot(_names(keyspaces), keep, _moment(at))

    def _renew_snapshot(self, snapshot: SnapshotRef, keep: Seconds = 600.0) -> Op[SnapshotInfo]:
        """Keeps a snapshot for at least `keep` from now."""
        return self._native.renew_snapshot(str(snapshot), keep)

    def _release_snapshot(self, snapshot: SnapshotRef) -> Op[bool]:
        """Ends a snapshot, and returns whether it existed."""
        return self._native.release_snapshot(str(snapshot))

    def _snapshots(self, keyspaces: Keyspaces = None) -> Op[list[SnapshotInfo]]:
        """The caller's snapshots, oldest first; all of them for an administrator of the keyspace."""
        return self._native.snapshots(_names(keyspaces))


class Keyspace(Resource[_native.Keyspace]):
    def __init__(
        self,
        client: Client,
        name: str,
        handle: _native.Keyspace,
        level: str | None,
        ack: Ack | None,
        timeout: Seconds | None = None,
    ) -> None:
        super().__init__(handle)
        self.name = name
        self._client = client
        self._resources = client._resources
        self._level = level
        self._ack = ack
        self._timeout = timeout
        self._resources.add(self)

    def __repr__(self) -> str:
        return f"<kvorum keyspace {self.name}>"

    def session(self, token: bytes | None = None) -> Self:
        """A handle whose reads reflect its earlier reads and writes, on any replica. `token` resumes a session."""
        return type(self)(self._client, self.name, self._native.session(token), "session", self._ack, self._timeout)

    @property
    def session_token(self) -> bytes | None:
        """What this session has seen, for `session` in another process; None outside of a session."""
        return self._native.token()

    def _reader(self, at: Moment | None) -> _native.Keyspace:
        return self._native if at is None else self._native.at(cast(str, _moment(at)))

    def _get(self, key: Data, *, at: Moment | None = None) -> Op[bytes | None]:
        """The value of a key; None if it is absent. It refuses a Redis collection, whose type only `entry` shows.

        Here and in other reads, `at` reads a snapshot or the past, which lacks a session's later writes too.
        """
        return self._reader(at).get(key)

    def _entry(self, key: Data, *, at: Moment | None = None) -> Op[Entry | None]:
        """The value of a key with its version and expiry; None if it is absent."""
        return self._reader(at).entry(key)

    def _get_many(self, keys: Iterable[Data], *, at: Moment | None = None) -> Op[list[bytes | None]]:
        """The values of many keys, in their order. They are of one instant only with `at`, such as "now"."""
        if isinstance(keys, str | bytes):
            raise TypeError("get_many takes a list of keys: for one key, use get")
        return self._reader(at).get_many(list(keys))

    def _history(self, key: Data, *, limit: int | None = 100) -> Op[list[KeyVersion]]:
        """The versions of a key that are kept, newest first; with `limit=None` all of them."""
        return self._native.history(key, _limit(limit) or None)

    def _put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Seconds | None = None,
        lease: LeaseRef | None = None,
        request_id: str | None = None,
        **condition: Unpack[Condition],
    ) -> Op[str]:
        """Stores a value and returns its version. `request_id` repeats a write whose outcome is unknown.

        With a `lease` of this keyspace, the key is deleted when that ends, unless it was written again.
        """
        if lease is not None:
            return self._native.put_with_lease((key, value), ttl, _test(condition), request_id, lease)
        return self._native.put(key, value, ttl, _test(condition), request_id)

    def _put_many(self, values: Mapping[Any, Data], *, ttl: Seconds | None = None) -> Op[None]:
        """Stores many values, not atomically. Raises `Incomplete` if only some were stored."""
        return self._native.put_many(list(values.items()), ttl)

    def _delete(self, key: Data, *, request_id: str | None = None, **condition: Unpack[Condition]) -> Op[str | None]:
        """Removes a key, which need not exist, and returns the version of the delete."""
        return self._native.delete(key, _test(condition), request_id)

    def _delete_range(self, prefix: Data | None = None, *, start: Data | None = None, end: Data | None = None) -> Op[int]:
        """Removes the keys with a prefix, or from `start` up to `end`, not atomically. Returns their number."""
        return self._native.delete_range(_range(prefix, start, end))

    def _increment(
        self,
        key: Data,
        by: int = 1,
        *,
        min: int | None = None,
        max: int | None = None,
        ttl: Seconds | None = None,
        request_id: str | None = None,
    ) -> Op[int]:
        """Adds to a decimal number or an AP counter, and returns the sum. An absent key counts from 0.

        In a CP keyspace, a sum below `min` or above `max` raises `ConditionFailed`, and `ttl` applies to a new key.
        """
        if min is None and max is None and ttl is None:
            return self._native.increment(key, by, request_id)
        return self._native.increment_within(key, by, (min, max), ttl, request_id)

    def _update(
        self, key: Data, changes: Mapping[str, Any], *, ttl: Seconds | None = None, request_id: str | None = None
    ) -> Op[Entry | None]:
        """Changes fields of a JSON value in a CP keyspace, and returns the new entry. `ttl` applies to a new key.

        `changes` is such as `{"if": {"stock": {">=": 1}}, "add": {"stock": -1}}`. A false condition raises
        `ConditionFailed`.
        """
        return self._native.update(key, _json(changes), ttl, request_id)

    def _touch(self, key: Data, ttl: Seconds | None, *, request_id: str | None = None) -> Op[bool]:
        """Gives a key a new time to live, or with `None` removes its expiry. Returns whether the key exists."""
        return self._native.touch(key, ttl, request_id)

    def _add(self, key: Data, element: Data) -> Op[str]:
        """Adds an element, in a keyspace that merges by set. `entry(key).values` has the elements."""
        return self._native.add(key, element)

    def _remove(self, key: Data, element: Data) -> Op[str]:
        """Removes an element, in a keyspace that merges by set."""
        return self._native.remove(key, element)

    def _scan(
        self,
        prefix: Data | None = None,
        *,
        start: Data | None = None,
        end: Data | None = None,
        after: Data | None = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        where: str = "",
        parameters: Parameters = None,
        select: Sequence[str] = (),
        at: Moment | None = None,
        per_shard: bool = False,
        after_keyspace: int = 0,
    ) -> _native.Stream[Entry | ReadScope | ScanWarnings]:
        """Iterates over entries: in key order, unless the keyspace is sharded by hash, where it reads every shard.

        `end` is exclusive, and `after` resumes behind the last key of an earlier scan. `where` is an SQL condition on
        JSON fields, with `parameters` as in `query`, and `select` replaces each value by an object of those fields.

        A linearizable scan is of one moment, or fails; with `per_shard` it reads each shard at its own. If `after` is
        from another process, pass the id that the keyspace had there as `after_keyspace`, so that a conversion which
        has reordered the keys is noticed.
        """
        _check_bounds(prefix, start, end)
        bounds = (prefix, start, end, after)
        if parameters and not where:
            raise ValueError("parameters belong to where: give a condition such as 'day = ?'")
        condition = (where, _parameters.encode(parameters))
        flags = (reverse, keys_only, per_shard, after_keyspace)
        return self._reader(at).scan(bounds, _limit(limit), flags, condition, _listed(select))

    def _watch(
        self,
        key: Data | None = None,
        *,
        prefix: Data | None = None,
        start: str = "now",
        initial: bool = False,
        previous: bool = False,
        keys_only: bool = False,
        allow_missing_values: bool = False,
    ) -> Op[tuple[_native.Stream[Change | SnapshotDone | Stalled], str]]:
        """Watches a key, a prefix, or with neither every key. Once this returns, no later write is missed.

        `start` is "now", "begin" or a cursor. With `initial` the current rows come first. A replayed change whose
        value was not kept fails the watch; with `allow_missing_values` its `entry` or `previous` is None.
        """
        flags = [key is None, initial, previous, keys_only, allow_missing_values]
        return self._native.watch(_watched(key, prefix), start, flags)

    def _watch_transactions(
        self,
        key: Data | None = None,
        *,
        prefix: Data | None = None,
        start: str = "now",
        initial: bool = False,
        previous: bool = False,
        keys_only: bool = False,
        allow_missing_values: bool = False,
        resolved_every: Seconds | None = None,
    ) -> Op[tuple[_native.Stream[TransactionEvent | SnapshotDone | Stalled], str]]:
        """As `watch` in a CP keyspace, but yields a `Commit` for each whole transaction, in version order.

        A `Change` by itself is an initial row; all are of one moment. A `Resolved` comes about once a second, or at
        `resolved_every`; 0 is never.
        """
        flags = [key is None, initial, previous, keys_only, allow_missing_values]
        return self._native.watch_transactions(_watched(key, prefix), start, flags, resolved_every)

    def _lock(self, name: Data, *, ttl: Seconds = 10.0, wait: Seconds | None = None) -> Op[_native.Lock]:
        """Acquires a lock, waiting in line for at most `wait`. A holder that dies blocks the others for `ttl`."""
        return self._native.elect(name, b"", ttl, wait)

    def _elect(self, name: Data, value: Data, *, ttl: Seconds = 10.0, wait: Seconds | None = None) -> Op[_native.Lock]:
        """Waits to become the leader of an election: a lock whose holder publishes `value`, such as its address."""
        return self._native.elect(name, value, ttl, wait)

    def _leader(self, name: Data) -> Op[Leader | None]:
        """The leader of an election or the holder of a lock; None if there is none."""
        return self._native.leader(name)

    def _watch_leader(self, name: Data) -> Op[_native.Stream[tuple[Leader | None]]]:
        """Iterates over the leaders of an election: the current one, then each change. None means no leader."""
        return self._native.watch_leader(name)

    def _lease(self, ttl: Seconds = 10.0) -> Op[_native.Lease]:
        """Grants a lease of 1 second to 1 day, and keeps it alive in the background. Attach keys with `put(lease=)`."""
        return self._native.lease(ttl)

    def _keep_lease(self, lease: LeaseRef) -> Op[_native.Lease]:
        """Keeps a lease that exists alive in the background."""
        return self._native.keep_lease(lease)

    def _grant_lease(self, ttl: Seconds) -> Op[LeaseInfo]:
        """Grants a lease that expires after `ttl` unless the caller keeps it alive."""
        return self._native.grant_lease(ttl)

    def _keep_lease_alive(self, lease: LeaseRef) -> Op[LeaseInfo]:
        """Restarts a lease's time to live, once. The error's reason is LEASE_NOT_FOUND if it has ended."""
        return self._native.keep_lease_alive(lease)

    def _revoke_lease(self, lease: LeaseRef) -> Op[None]:
        """Ends a lease and deletes its keys. The error's reason is LEASE_NOT_FOUND if it had ended."""
        return self._native.revoke_lease(lease)

    def _leases(self) -> Op[list[LeaseInfo]]:
        """The caller's leases; all of them for an administrator of the keyspace."""
        return self._native.leases()

    def _near_cache(
        self,
        staleness: Seconds,
        *,
        strategy: Literal["cache_aside", "read_through", "write_through", "write_behind"] = "write_through",
        prefix: Data = b"",
        bytes_max: int = 64 << 20,
    ) -> Op[_native.Cache]:
        """A cache in this process whose reads reflect every write acknowledged more than `staleness` ago."""
        return self._native.near_cache(strategy, staleness, prefix, bytes_max)

    def _postgres_cache(
        self,
        url: str,
        table: str,
        staleness: Seconds,
        *,
        strategy: Literal["cache_aside", "read_through", "write_through", "write_behind"] = "write_through",
        key_column: str = "key",
        value_column: str = "value",
        prefix: str | None = None,
        ca: Data | None = None,
        ttl: Seconds = 300,
        timeout: Seconds = 5,
        connections_max: int = 8,
        bytes_max: int = 64 << 20,
    ) -> Op[_native.Cache]:
        """A cache in this process in front of a PostgreSQL table, with this keyspace as the tier that processes share.

        The keyspace keeps a value for `ttl`. `ca` holds the certificates, in PEM, that verify the server.
        """
        options = {
            "url": url,
            "table": table,
            "key_column": key_column,
            "value_column": value_column,
            "prefix": prefix,
            "ca": ca,
            "ttl": ttl,
            "timeout": timeout,
            "connections_max": connections_max,
        }
        return self._native.postgres_cache(strategy, staleness, options, bytes_max)

    def _aggregate(
        self,
        aggregates: str,
        *,
        where: str = "",
        group_by: str | Sequence[str] = "",
        having: str = "",
        order_by: str = "",
        limit: int | None = None,
        parameters: Parameters = None,
        schema: str = "",
        timeout: Seconds | None = None,
        at: Moment | None = None,
        per_shard: bool = False,
    ) -> Op[pyarrow.Table]:
        """Computes aggregates such as `count(), avg(dep_delay) as delay` on the nodes."""
        import_pyarrow()
        clauses = [aggregates, where, ", ".join(_listed(group_by)), having, order_by]
        return self._reader(at).query((clauses, limit), _parameters.encode(parameters), schema, timeout, per_shard)

    def _create_index(self, field: str, type: str | None = None, *, wait: bool = True) -> Op[IndexInfo]:
        """Indexes a JSON field of a CP keyspace for `=` and `IN`. An index never changes an answer.

        `type` is that of the constants that queries compare the field with, by default "text". The index is built
        online. With `wait` this returns once every replica has it; the build outlasts an interrupted wait.
        """
        if type is None and ":" in field:
            raise ValueError("the field and its type are two arguments, as in create_index('age', 'i64')")
        return self._client._native.create_index(self.name, field, "text" if type is None else type, wait)

    def _drop_index(self, field: str) -> Op[None]:
        """Removes the index on a field."""
        return self._client._native.drop_index(self.name, field)

    def _indexes(self) -> Op[list[IndexInfo]]:
        """The indexes, and how far each is built."""
        return self._client._native.indexes(self.name)

    def _flight_settings(self) -> Settings:
        """The client's settings, with this handle's timeout and all the nodes that it knows as endpoints."""
        settings = self._client._settings
        timeout = settings.timeout if self._timeout is None else self._timeout
        return dataclasses.replace(settings, endpoints=self._native.node_addresses().wait(), timeout=timeout)

    def _dataset(self, columns: Sequence[str] | None = None, **rows: Unpack[Selection]) -> Dataset:
        """Plans a read over Arrow Flight: the JSON fields as typed columns, by default `_key` and all fields.

        The nodes apply `where`, and `schema` declares types as in a query. With `raw` the columns are key, value,
        version and expires, whatever the values hold. In a CP keyspace all shards are read at one snapshot, or `at`;
        with `per_shard`, each at its own moment. With `nested`, arrays and objects are Arrow lists and structs
        instead of JSON text.
        """
        import_pyarrow()
        from .flight import plan

        _check_names(rows, Selection.__annotations__)
        command: dict[str, object] = {"filter" if name == "where" else name: value for name, value in rows.items()}
        command.update(keyspace=self.name, level=self._level, session=self.session_token, at=_moment(rows.get("at")))
        command["parameters"] = _parameters.to_json(rows.get("parameters")) or None
        if rows.get("raw") and self._client._settings.collections:
            command["collections"] = True
        if rows.get("raw") and self._client._settings.streams:
            command["streams"] = True
        return plan(self._flight_settings(), command | {"columns": None if columns is None else _listed(columns)})

    def _to_arrow(self, columns: Sequence[str] | None = None, **rows: Unpack[Selection]) -> pyarrow.Table:
        """Reads `dataset(...)` into an Arrow table, the shards in parallel."""
        return self._dataset(columns, **rows).pinned().to_arrow()

    def _to_pandas(self, columns: Sequence[str] | None = None, **rows: Unpack[Selection]) -> pandas.DataFrame:
        """Reads `dataset(...)` into a pandas frame, the shards in parallel. Integers stay integers beside nulls."""
        return self._dataset(columns, **rows).pinned().to_pandas()

    def _to_polars(self, columns: Sequence[str] | None = None, **rows: Unpack[Selection]) -> polars.DataFrame:
        """Reads `dataset(...)` into a Polars frame, the shards in parallel."""
        return self._dataset(columns, **rows).pinned().to_polars()

    def _to_dask(self, columns: Sequence[str] | None = None, **rows: Unpack[Selection]) -> dask.dataframe.DataFrame:
        """`dataset(...)` as a Dask frame with a partition for each shard, which the workers read."""
        return self._dataset(columns, **rows).pinned().to_dask()

    def _to_ray(self, columns: Sequence[str] | None = None, **rows: Unpack[Selection]) -> ray.data.Dataset:
        """`dataset(...)` as a Ray dataset with a task for each shard."""
        return self._dataset(columns, **rows).pinned().to_ray()

    def _load(
        self,
        data: object,
        *,
        key: str | None = None,
        raw: bool = False,
        ttl: Seconds | None = None,
        allow_duplicates: bool = False,
    ) -> int:
        """Stores each row of a table or frame as a JSON object, and returns the number of rows. Not atomic.

        `key` names the column of the keys, by default `_key`. With `raw`, the columns `key` and `value` are stored
        as they are. Two rows with one key fail the load, unless `allow_duplicates` keeps the later.
        """
        import_pyarrow()
        from .flight import load

        command = {"keyspace": self.name, "key": key, "raw": raw, "ack": self._ack or ""}
        return load(self._flight_settings(), command, data, ttl, allow_duplicates)


class Transaction(Resource[_native.Transaction]):
    def get(self, keyspace: str | Keyspace, key: Data) -> Self:
        """Adds a read; its result has the entry."""
        self._native.get(keyspace, key)
        return self

    def scan(
        self,
        keyspace: str | Keyspace,
        prefix: Data | None = None,
        *,
        start: Data | None = None,
        end: Data | None = None,
        limit: int | None = None,
    ) -> Self:
        """Adds a scan, which only a transaction without writes may have; its result has the entries."""
        self._native.scan(keyspace, _range(prefix, start, end), _limit(limit))
        return self

    def check(self, keyspace: str | Keyspace, key: Data, **condition: Unpack[Condition]) -> Self:
        """Adds a condition on a key, without writing it."""
        if (test := _test(condition)) is None:
            raise ValueError("check needs one of if_absent, if_present, if_version and if_value")
        self._native.check(keyspace, key, test)
        return self

    def put(
        self,
        keyspace: str | Keyspace,
        key: Data,
        value: Data,
        *,
        ttl: Seconds | None = None,
        lease: LeaseRef | None = None,
        **condition: Unpack[Condition],
    ) -> Self:
        """Adds a put."""
        self._native.put(keyspace, (key, value), ttl, _test(condition), lease)
        return self

    def delete(self, keyspace: str | Keyspace, key: Data, **condition: Unpack[Condition]) -> Self:
        """Adds a delete."""
        self._native.delete(keyspace, key, _test(condition))
        return self

    def increment(self, keyspace: str | Keyspace, key: Data, by: int = 1) -> Self:
        """Adds an increment; its result has the new number."""
        self._native.increment(keyspace, key, by)
        return self

    def touch(self, keyspace: str | Keyspace, key: Data, ttl: Seconds | None) -> Self:
        """Adds a change of a key's time to live. If the key is absent, the commit raises `ConditionFailed`."""
        self._native.touch(keyspace, key, ttl)
        return self

    def update(
        self, keyspace: str | Keyspace, key: Data, changes: Mapping[str, Any], *, ttl: Seconds | None = None
    ) -> Self:
        """Adds changes to the fields of a JSON value, as `Keyspace.update`; its result has the new entry."""
        self._native.update(keyspace, key, _json(changes), ttl)
        return self

    def holding(self, lock: Lock) -> Self:
        """Adds a check that the lock is still held, without which the commit raises `LockLost`."""
        self._native.holding(lock._native)
        return self

    def _commit(
        self, *, timeout: Seconds | None = None, request_id: str | None = None, at: Moment | None = None
    ) -> Op[Committed]:
        """Applies all operations at one instant, or raises `ConditionFailed` and applies none.

        With `at` it must only read, and takes no locks.
        """
        return self._native.commit(timeout, request_id, _moment(at))


class Txn:
    def __init__(self, native: _native.Attempt) -> None:
        self._native = native

    def put(
        self,
        keyspace: str | Keyspace,
        key: Data,
        value: Data,
        *,
        ttl: Seconds | None = None,
        lease: LeaseRef | None = None,
    ) -> None:
        """Stores a value when the transaction commits. Its own reads see it at once."""
        self._native.put(keyspace, key, value, ttl, lease)

    def delete(self, keyspace: str | Keyspace, key: Data) -> None:
        """Removes a key when the transaction commits."""
        self._native.delete(keyspace, key)

    def _get(self, keyspace: str | Keyspace, key: Data) -> Op[bytes | None]:
        """The value of a key. The transaction commits only if it is unchanged then."""
        return self._native.get(keyspace, key)

    def _scan(
        self,
        keyspace: str | Keyspace,
        prefix: Data | None = None,
        *,
        start: Data | None = None,
        end: Data | None = None,
        limit: int | None = None,
    ) -> Op[list[tuple[bytes, bytes]]]:
        """The keys and values of a range. The transaction commits only if the range is unchanged then."""
        return self._native.scan(keyspace, _range(prefix, start, end), _limit(limit))

    def _holding(self, lock: Lock) -> Op[None]:
        """Makes the transaction commit only while the lock is held."""
        return self._native.holding(lock._native)


class Lease(Resource[_native.Lease]):
    def __init__(self, native: _native.Lease) -> None:
        super().__init__(native)
        self._id = native.id

    @property
    def id(self) -> str:
        """Its id, as `kvctl` takes it."""
        return self._id

    @property
    def is_lost(self) -> bool:
        """Whether it has ended or may end at any moment."""
        return self._held is None or self._native.is_lost()

    def _lost(self) -> Op[None]:
        """Returns once the lease is lost."""
        return self._native.lost()

    def _revoke(self) -> Op[None]:
        """Ends it and deletes its keys; a second time does nothing. Raises `InvalidRequest` if it had ended."""
        return self._native.revoke()

    def _end(self) -> None:
        # Not revoked: another process may keep the same lease alive.
        self._native.stop()


class Snapshot(Resource[_native.Snapshot]):
    def __init__(self, native: _native.Snapshot) -> None:
        super().__init__(native)
        self._info = native.info()
        self._is_released = False

    def __str__(self) -> str:
        return self.id

    def __repr__(self) -> str:
        return f"<kvorum snapshot {self.id}>"

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy is a `SnapshotInfo`: it names the snapshot, and only the original renews it."""
        return SnapshotInfo, tuple(self._info)

    @property
    def id(self) -> str:
        """Its id, as `at` and `kvctl` take it."""
        return self._info.id

    @property
    def keyspaces(self) -> list[str]:
        """The names of its keyspaces."""
        return self._info.keyspaces

    @property
    def time(self) -> datetime:
        """Its moment, by the cluster's clock."""
        return self._info.time

    @property
    def is_lost(self) -> bool:
        """Whether it was released, or the cluster has refused to renew it."""
        return self._is_released or self._native.is_lost()

    def _release(self) -> Op[None]:
        """Ends it. Safe to repeat."""
        self._is_released = True
        return self._native.release()

    def _end(self) -> Op[None] | None:
        return None if self._is_released else self._release()

    def _log_unreleased(self, error: Exception) -> None:
        """The work of a `with` block is done, and the snapshot ends by itself."""
        logging.getLogger("kvorum").warning("snapshot %s was not released, and will expire: %s", self.id, error)


class Lock(Resource[_native.Lock]):
    def __init__(self, native: _native.Lock) -> None:
        super().__init__(native)
        self._token = native.token
        self._lease = native.lease

    @property
    def token(self) -> int:
        """The fencing token: greater than that of every earlier holder."""
        return self._token

    @property
    def lease(self) -> str:
        """The id of its lease. Keys that are attached to it go when the lock does."""
        return self._lease

    @property
    def is_lost(self) -> bool:
        """Whether it was released, its key was deleted, or its lease has ended or may end at any moment."""
        return self._held is None or self._native.is_lost()

    def _lost(self) -> Op[None]:
        """Returns once the lock is lost."""
        return self._native.lost()

    def _release(self) -> Op[None]:
        """Releases it; a second time does nothing. Raises `LockLost` if it had been lost."""
        return self._native.release()

    def _end(self) -> Op[None]:
        return self._release()


class Cache(Resource[_native.Cache]):
    # A lock may protect the writes that it buffers.
    _ends_first = True

    def __init__(self, native: _native.Cache) -> None:
        super().__init__(native)
        self._cancel_flush_at_end = flush_at_end(self, native)

    def stats(self) -> CacheStats:
        """Its counters and its size."""
        return self._native.stats()

    def failed_writes(self) -> list[FailedWrite]:
        """Takes the buffered writes that could not be stored."""
        return self._native.failed_writes()

    def _get(self, key: Data) -> Op[bytes | None]:
        """The value of a key, loaded on a miss."""
        return self._native.get(key)

    def _lookup(self, key: Data) -> Op[_native.Lookup]:
        """The read of cache-aside. After a miss, read the value yourself and pass it to the answer's `fill`."""
        return self._native.lookup(key)

    def _invalidate(self, key: Data) -> Op[None]:
        """Drops a key after a write that bypassed the cache; in front of PostgreSQL, for all processes."""
        return self._native.invalidate(key)

    def _put(self, key: Data, value: Data, *, ttl: Seconds | None = None) -> Op[None]:
        """Stores a value; with write-behind, buffers it."""
        return self._native.put(key, value, ttl)

    def _delete(self, key: Data) -> Op[None]:
        """Removes a key; with write-behind, buffers that."""
        return self._native.delete(key)

    def _flush(self) -> Op[None]:
        """Waits until the buffered writes are stored."""
        return self._native.flush()

    def _end(self) -> Op[None]:
        self._cancel_flush_at_end()
        return self._flush()


class Buffered(Resource["_native.Stream[Any]"]):
    """The items that a native stream has handed over, and that the program has not taken yet."""

    def __init__(self, stream: _native.Stream[Any]) -> None:
        super().__init__(stream)
        self._stream = stream
        self._has_ended = False
        self._items: deque[Any] = deque()

    def close(self) -> None:
        """Ends it, also for a thread or task that is waiting for it."""
        self._stream.close()
        self._items.clear()

    def _end(self) -> None:
        self.close()

    def _receive(self, items: list[Any] | None) -> None:
        if items is None:
            self._has_ended = True
        elif not items:
            raise TimeoutError("nothing arrived in time")
        else:
            self._items.extend(items)

    def _is_waiting(self) -> bool:
        return not self._items and not self._has_ended

    def _take(self) -> Any:
        """None at the end."""
        if self._items and isinstance(self._items[0], BaseException):
            raise self._items.popleft()
        return self._items.popleft() if self._items else None


class Scan(Buffered):
    scope: ReadScope | None = None
    """Whether the entries are of one moment, and of which. Known once the first was requested."""

    def _end(self) -> None:
        if not self._has_ended:
            self.close()
            # Otherwise the entries so far would pass for all.
            self._items.append(closed_error())

    def _is_waiting(self) -> bool:
        if self._items and isinstance(self._items[0], ReadScope):
            self.scope = self._items.popleft()
        if self._items and isinstance(self._items[0], ScanWarnings):
            messages = self._items.popleft().messages
            if messages:
                warn("\n".join(messages))
        return super()._is_waiting()


class Watch(Buffered, Generic[E]):
    cursor: str
    """Resumes a watch after the last event that was taken."""
    has_initial_rows: bool
    """Whether a watch that was opened with `initial` has delivered all of those rows."""

    def __init__(self, opened: tuple[_native.Stream[E | SnapshotDone | Stalled], str]) -> None:
        super().__init__(opened[0])
        self.cursor, self.has_initial_rows = opened[1], False

    def _is_waiting(self) -> bool:
        while self._items and isinstance(notice := self._items[0], SnapshotDone | Stalled):
            self._items.popleft()
            if isinstance(notice, Stalled):
                logging.getLogger("kvorum").warning("a watch keeps trying to reach %s", notice.why)
            else:
                self.has_initial_rows = True
        return super()._is_waiting()

    def _take_event(self) -> E | None:
        event: E | None = self._take()
        if event is not None:
            self.cursor = event.cursor
            self._is_waiting()
        return event


class Attempts:
    """The attempts of an interactive transaction."""

    def __init__(self, stream: _native.Stream[_native.Attempt]) -> None:
        self._stream = stream
        self.error: Exception | None = None
        """What the function raised in the last attempt."""

    def next(self) -> Op[list[_native.Attempt | BaseException] | None]:
        return self._stream.next(None)

    def take(self, items: list[_native.Attempt | BaseException] | None) -> _native.Attempt | None:
        """None after the commit. The function's exception is raised only once its reads have proved consistent."""
        if items and isinstance(items[0], _native.Attempt):
            self.error = None
            return items[0]
        if items:
            # Not bound to a name: a cycle through this frame would keep an unknown commit open.
            raise cast(BaseException, items.pop())
        if self.error is not None:
            raise self.error
        return None

    def close(self) -> None:
        self.error = None
        self._stream.close()
