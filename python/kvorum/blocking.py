"""The blocking client. Calls release the GIL, stop at Ctrl-C, and may be made from any number of threads."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Self, TypeVar

from . import _calls, _consumers, _native, _parameters, errors
from ._records import Batch, Change, Entry, Leader, import_pyarrow
from ._resources import owned
from ._settings import Seconds, Settings, settings
from ._wait import blocking, wrapped

if TYPE_CHECKING:
    import pyarrow

T = TypeVar("T")
E = TypeVar("E", bound=_calls.TransactionEvent)


class Scan(_calls.Scan):
    """An iterator over entries. It starts when the first is requested."""

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Entry:
        while self._is_waiting():
            self._receive(self._stream.next(None).wait())
        entry: Entry | None = self._take()
        if entry is None:
            raise StopIteration
        return entry


class _Watch(_calls.Watch[E]):
    def next(self, timeout: Seconds | None = None) -> E | None:
        """The next event; None once the watch is closed. Raises `TimeoutError` after `timeout` of silence."""
        while self._is_waiting():
            self._receive(self._stream.next(timeout).wait())
        return self._take_event()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> E:
        if (event := self.next()) is None:
            raise StopIteration
        return event

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Watch(_Watch[Change]):
    """An iterator over changes, which resumes by itself across failures."""


class TransactionWatch(_Watch[_calls.TransactionEvent]):
    """As `Watch`, over initial rows, whole transactions and resolved times."""


class LeaderWatch(_calls.Buffered):
    """An iterator over the leaders of an election. One that comes and goes unseen is skipped."""

    def next(self, timeout: Seconds | None = None) -> Leader | None:
        """As `next(watch)`, but raises `TimeoutError` after `timeout` without a change."""
        if self._is_waiting():
            self._receive(self._stream.next(timeout).wait())
        item: tuple[Leader | None] | None = self._take()
        if item is None:
            raise StopIteration
        return item[0]

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Leader | None:
        return self.next()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Consumer(_consumers.Consumer):
    """A handle to a consumer, and an endless iterator over its batches that outlasts failures of the cluster."""

    fetch = blocking(_consumers.Consumer._fetch)
    ack = blocking(_consumers.Consumer._ack)
    nack = blocking(_consumers.Consumer._nack)
    extend = blocking(_consumers.Consumer._extend)
    describe = blocking(_consumers.Consumer._describe)
    alter = blocking(_consumers.Consumer._alter)
    pause = blocking(_consumers.Consumer._pause)
    resume = blocking(_consumers.Consumer._resume)
    reset = blocking(_consumers.Consumer._reset)
    drop = blocking(_consumers.Consumer._drop)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Batch:
        while True:
            try:
                if (batch := self.fetch(_consumers.POLL_TIME)) is not None:
                    return batch
            except _consumers.TRANSIENT as error:
                self._log_retry(error)
                time.sleep(_consumers.RETRY_PAUSE)


class Lease(_calls.Lease):
    """A lease that is renewed in the background until it is revoked or garbage collected."""

    lost = blocking(_calls.Lease._lost)
    revoke = blocking(_calls.Lease._revoke)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.revoke()


class Snapshot(_calls.Snapshot):
    """A snapshot that is renewed in the background until it is released or garbage collected. Its `str` is its id."""

    release = blocking(_calls.Snapshot._release)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        try:
            self.release()
        except errors.KvorumError as error:
            self._log_unreleased(error)


class Lock(_calls.Lock):
    """A lock that is held. Its lease is renewed in the background until it is released or garbage collected."""

    lost = blocking(_calls.Lock._lost)
    release = blocking(_calls.Lock._release)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()


class Cache(_calls.Cache):
    """A cache in this process. Leaving its `with` block flushes it."""

    get = blocking(_calls.Cache._get)
    lookup = blocking(_calls.Cache._lookup)
    invalidate = blocking(_calls.Cache._invalidate)
    put = blocking(_calls.Cache._put)
    delete = blocking(_calls.Cache._delete)
    flush = blocking(_calls.Cache._flush)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.flush()


class Transaction(_calls.Transaction):
    """Operations that are known in advance. Later ones see the writes of earlier ones."""

    commit = blocking(_calls.Transaction._commit)


class Txn(_calls.Txn):
    """One attempt of `Client.transact`."""

    get = blocking(_calls.Txn._get)
    scan = blocking(_calls.Txn._scan)
    holding = blocking(_calls.Txn._holding)


class Keyspace(_calls.Keyspace):
    """A handle to a keyspace, CP or AP. Keys and values are bytes; a `str` is written as UTF-8."""

    get = blocking(_calls.Keyspace._get)
    entry = blocking(_calls.Keyspace._entry)
    get_many = blocking(_calls.Keyspace._get_many)
    history = blocking(_calls.Keyspace._history)
    put = blocking(_calls.Keyspace._put)
    put_many = blocking(_calls.Keyspace._put_many)
    delete = blocking(_calls.Keyspace._delete)
    delete_range = blocking(_calls.Keyspace._delete_range)
    increment = blocking(_calls.Keyspace._increment)
    update = blocking(_calls.Keyspace._update)
    touch = blocking(_calls.Keyspace._touch)
    add = blocking(_calls.Keyspace._add)
    remove = blocking(_calls.Keyspace._remove)
    aggregate = blocking(_calls.Keyspace._aggregate)
    create_index = blocking(_calls.Keyspace._create_index)
    drop_index = blocking(_calls.Keyspace._drop_index)
    indexes = blocking(_calls.Keyspace._indexes)
    scan = owned(Scan, _calls.Keyspace._scan)
    watch = owned(Watch, blocking(_calls.Keyspace._watch))
    watch_transactions = owned(TransactionWatch, blocking(_calls.Keyspace._watch_transactions))
    lock = owned(Lock, blocking(_calls.Keyspace._lock))
    elect = owned(Lock, blocking(_calls.Keyspace._elect))
    watch_leader = owned(LeaderWatch, blocking(_calls.Keyspace._watch_leader))
    lease = owned(Lease, blocking(_calls.Keyspace._lease))
    keep_lease = owned(Lease, blocking(_calls.Keyspace._keep_lease))
    leader = blocking(_calls.Keyspace._leader)
    grant_lease = blocking(_calls.Keyspace._grant_lease)
    keep_lease_alive = blocking(_calls.Keyspace._keep_lease_alive)
    revoke_lease = blocking(_calls.Keyspace._revoke_lease)
    leases = blocking(_calls.Keyspace._leases)
    near_cache = owned(Cache, blocking(_calls.Keyspace._near_cache))
    postgres_cache = owned(Cache, blocking(_calls.Keyspace._postgres_cache))
    dataset = _calls.Keyspace._dataset
    to_arrow = _calls.Keyspace._to_arrow
    to_pandas = _calls.Keyspace._to_pandas
    to_polars = _calls.Keyspace._to_polars
    to_dask = _calls.Keyspace._to_dask
    to_ray = _calls.Keyspace._to_ray
    load = _calls.Keyspace._load

    def query(
        self,
        sql: str,
        parameters: _parameters.Parameters = None,
        *,
        schema: str = "",
        timeout: Seconds | None = None,
        at: _calls.Moment | None = None,
        per_shard: bool = False,
    ) -> pyarrow.Table:
        """Runs one `SELECT` on the nodes. Its `FROM` names this keyspace or is left out.

        `parameters` is a list for `?` and `$1`, or a dict for `$name`. With `per_shard` the query takes no snapshot,
        and reads each shard at its own moment.
        """
        import_pyarrow()
        return self._reader(at).query(sql, _parameters.encode(parameters), schema, timeout, per_shard).wait()


class Client(_calls.Client):
    """A client of one cluster. `close`, the end of its `with` block, or garbage collection disconnects it."""

    create_keyspace = blocking(_calls.Client._create_keyspace)
    drop_keyspace = blocking(_calls.Client._drop_keyspace)
    keyspaces = blocking(_calls.Client._keyspaces)
    create_consumer = blocking(_calls.Client._create_consumer)
    consumer = owned(Consumer, _calls.Client._consumer)
    consumers = blocking(_calls.Client._consumers)
    configure_history = blocking(_calls.Client._configure_history)
    describe_history = blocking(_calls.Client._describe_history)
    snapshot = owned(Snapshot, blocking(_calls.Client._snapshot))
    create_snapshot = blocking(_calls.Client._create_snapshot)
    renew_snapshot = blocking(_calls.Client._renew_snapshot)
    release_snapshot = blocking(_calls.Client._release_snapshot)
    snapshots = blocking(_calls.Client._snapshots)

    def close(self) -> None:
        """Flushes near caches, releases locks and snapshots, ends watches and the renewal of leases, and disconnects.

        Later calls of the client and its handles raise `RuntimeError`. If a flush or a release fails, the client is
        closed nevertheless, and the first error is raised. Safe to repeat.
        """
        failures = []
        for call in self._resources.close():
            try:
                call.wait()
            except errors.KvorumError as error:
                failures.append(error)
        if failures:
            raise failures[0]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def keyspace(
        self, name: str, *, level: str | None = None, ack: _calls.Ack | None = None, timeout: Seconds | None = None
    ) -> Keyspace:
        """A handle whose reads have `level`, such as "local" or "bounded:200ms", and whose AP writes have `ack`."""
        return Keyspace(self, name, self._native.keyspace(name, level, ack, timeout), level, ack, timeout)

    def transaction(self) -> Transaction:
        """Starts a one-shot transaction over any CP keyspaces."""
        return self._resources.add(Transaction(self._native.transaction()))

    def transact(self, body: Callable[[Txn], T], *, timeout: Seconds = 60.0, attempts_max: int | None = None) -> T:
        """Runs `body` as a serializable transaction, again after each conflict, and returns its result.

        So `body` must have no other effects. If it raises, nothing is written. No attempt starts after `timeout`.
        """
        attempts = _calls.Attempts(self._native.transact(timeout, attempts_max))
        try:
            while attempt := attempts.take(attempts.next().wait()):
                try:
                    result = body(Txn(attempt))
                except Exception as error:  # noqa: BLE001
                    attempts.error = error
                attempt.finish(attempts.error is None)
        finally:
            attempts.close()
        return result


def _connect(settings: Settings) -> Client:
    return Client(_native.Client.connect(settings).wait(), settings)


connect = wrapped(_connect, settings)
connect.__name__ = connect.__qualname__ = "connect"
