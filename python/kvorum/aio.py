"""The client for asyncio. Cancelling a call stops it; a cancelled write may still have been applied."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Self, TypeVar

from . import _calls, _consumers, _native, _parameters, errors
from ._records import Batch, Change, Entry, Leader, import_pyarrow
from ._resources import owned, owned_async
from ._settings import Seconds, Settings, settings
from ._wait import awaitable, in_thread, run, wrapped

if TYPE_CHECKING:
    import pyarrow

T = TypeVar("T")
E = TypeVar("E", bound=_calls.TransactionEvent)


class Scan(_calls.Scan):
    """An asynchronous iterator over entries. It starts when the first is requested."""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Entry:
        while self._is_waiting():
            self._receive(await run(self._stream.next(None)))
        entry: Entry | None = self._take()
        if entry is None:
            raise StopAsyncIteration
        return entry


class _Watch(_calls.Watch[E]):
    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> E:
        while self._is_waiting():
            self._receive(await run(self._stream.next(None)))
        if (event := self._take_event()) is None:
            raise StopAsyncIteration
        return event

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()


class Watch(_Watch[Change]):
    """An asynchronous iterator over changes. Cancelling the wait for one loses none."""


class TransactionWatch(_Watch[_calls.TransactionEvent]):
    """As `Watch`, over initial rows, whole transactions and resolved times."""


class LeaderWatch(_calls.Buffered):
    """An asynchronous iterator over the leaders of an election. One that comes and goes unseen is skipped."""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Leader | None:
        if self._is_waiting():
            self._receive(await run(self._stream.next(None)))
        item: tuple[Leader | None] | None = self._take()
        if item is None:
            raise StopAsyncIteration
        return item[0]

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()


class Consumer(_consumers.Consumer):
    """A handle to a consumer, and an endless asynchronous iterator over its batches. Cancelling a wait loses none."""

    fetch = awaitable(_consumers.Consumer._fetch)
    ack = awaitable(_consumers.Consumer._ack)
    nack = awaitable(_consumers.Consumer._nack)
    extend = awaitable(_consumers.Consumer._extend)
    describe = awaitable(_consumers.Consumer._describe)
    alter = awaitable(_consumers.Consumer._alter)
    pause = awaitable(_consumers.Consumer._pause)
    resume = awaitable(_consumers.Consumer._resume)
    reset = awaitable(_consumers.Consumer._reset)
    drop = awaitable(_consumers.Consumer._drop)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Batch:
        while True:
            try:
                if (batch := await self.fetch(_consumers.POLL_TIME)) is not None:
                    return batch
            except _consumers.TRANSIENT as error:
                self._log_retry(error)
                await asyncio.sleep(_consumers.RETRY_PAUSE)


class Lease(_calls.Lease):
    """A lease that is renewed in the background until it is revoked or garbage collected."""

    lost = awaitable(_calls.Lease._lost)
    revoke = awaitable(_calls.Lease._revoke)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.revoke()


class Snapshot(_calls.Snapshot):
    """A snapshot that is renewed in the background until it is released or garbage collected. Its `str` is its id."""

    release = awaitable(_calls.Snapshot._release)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        try:
            await self.release()
        except errors.KvorumError as error:
            self._log_unreleased(error)


class Lock(_calls.Lock):
    """A lock that is held. Its lease is renewed in the background until it is released or garbage collected."""

    lost = awaitable(_calls.Lock._lost)
    release = awaitable(_calls.Lock._release)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.release()


class Cache(_calls.Cache):
    """A cache in this process. Leaving its `async with` block flushes it."""

    get = awaitable(_calls.Cache._get)
    lookup = awaitable(_calls.Cache._lookup)
    invalidate = awaitable(_calls.Cache._invalidate)
    put = awaitable(_calls.Cache._put)
    delete = awaitable(_calls.Cache._delete)
    flush = awaitable(_calls.Cache._flush)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.flush()


class Transaction(_calls.Transaction):
    """Operations that are known in advance. Later ones see the writes of earlier ones."""

    commit = awaitable(_calls.Transaction._commit)


class Txn(_calls.Txn):
    """One attempt of `Client.transact`. Writes are buffered, so they are not awaited."""

    get = awaitable(_calls.Txn._get)
    scan = awaitable(_calls.Txn._scan)
    holding = awaitable(_calls.Txn._holding)


class Keyspace(_calls.Keyspace):
    """A handle to a keyspace, CP or AP. The calls over Arrow Flight run in a thread."""

    get = awaitable(_calls.Keyspace._get)
    entry = awaitable(_calls.Keyspace._entry)
    get_many = awaitable(_calls.Keyspace._get_many)
    history = awaitable(_calls.Keyspace._history)
    put = awaitable(_calls.Keyspace._put)
    put_many = awaitable(_calls.Keyspace._put_many)
    delete = awaitable(_calls.Keyspace._delete)
    delete_range = awaitable(_calls.Keyspace._delete_range)
    increment = awaitable(_calls.Keyspace._increment)
    update = awaitable(_calls.Keyspace._update)
    touch = awaitable(_calls.Keyspace._touch)
    add = awaitable(_calls.Keyspace._add)
    remove = awaitable(_calls.Keyspace._remove)
    aggregate = awaitable(_calls.Keyspace._aggregate)
    create_index = awaitable(_calls.Keyspace._create_index)
    drop_index = awaitable(_calls.Keyspace._drop_index)
    indexes = awaitable(_calls.Keyspace._indexes)
    scan = owned(Scan, _calls.Keyspace._scan)
    watch = owned_async(Watch, awaitable(_calls.Keyspace._watch))
    watch_transactions = owned_async(TransactionWatch, awaitable(_calls.Keyspace._watch_transactions))
    lock = owned_async(Lock, awaitable(_calls.Keyspace._lock))
    elect = owned_async(Lock, awaitable(_calls.Keyspace._elect))
    watch_leader = owned_async(LeaderWatch, awaitable(_calls.Keyspace._watch_leader))
    lease = owned_async(Lease, awaitable(_calls.Keyspace._lease))
    keep_lease = owned_async(Lease, awaitable(_calls.Keyspace._keep_lease))
    leader = awaitable(_calls.Keyspace._leader)
    grant_lease = awaitable(_calls.Keyspace._grant_lease)
    keep_lease_alive = awaitable(_calls.Keyspace._keep_lease_alive)
    revoke_lease = awaitable(_calls.Keyspace._revoke_lease)
    leases = awaitable(_calls.Keyspace._leases)
    near_cache = owned_async(Cache, awaitable(_calls.Keyspace._near_cache))
    postgres_cache = owned_async(Cache, awaitable(_calls.Keyspace._postgres_cache))
    dataset = in_thread(_calls.Keyspace._dataset)
    to_arrow = in_thread(_calls.Keyspace._to_arrow)
    to_pandas = in_thread(_calls.Keyspace._to_pandas)
    to_polars = in_thread(_calls.Keyspace._to_polars)
    to_dask = in_thread(_calls.Keyspace._to_dask)
    to_ray = in_thread(_calls.Keyspace._to_ray)
    load = in_thread(_calls.Keyspace._load)

    async def query(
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
        return await run(self._reader(at).query(sql, _parameters.encode(parameters), schema, timeout, per_shard))


class Client(_calls.Client):
    """A client of one cluster, for any event loop. `close`, `async with` or garbage collection disconnects it."""

    create_keyspace = awaitable(_calls.Client._create_keyspace)
    drop_keyspace = awaitable(_calls.Client._drop_keyspace)
    keyspaces = awaitable(_calls.Client._keyspaces)
    create_consumer = awaitable(_calls.Client._create_consumer)
    consumer = owned(Consumer, _calls.Client._consumer)
    consumers = awaitable(_calls.Client._consumers)
    configure_history = awaitable(_calls.Client._configure_history)
    describe_history = awaitable(_calls.Client._describe_history)
    snapshot = owned_async(Snapshot, awaitable(_calls.Client._snapshot))
    create_snapshot = awaitable(_calls.Client._create_snapshot)
    renew_snapshot = awaitable(_calls.Client._renew_snapshot)
    release_snapshot = awaitable(_calls.Client._release_snapshot)
    snapshots = awaitable(_calls.Client._snapshots)

    async def close(self) -> None:
        """Flushes near caches, releases locks and snapshots, ends watches and the renewal of leases, and disconnects.

        Later calls of the client and its handles raise `RuntimeError`. If a flush or a release fails, the client is
        closed nevertheless, and the first error is raised. Safe to repeat.
        """
        failures = []
        for call in self._resources.close():
            try:
                await run(call)
            except errors.KvorumError as error:
                failures.append(error)
        if failures:
            raise failures[0]

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def keyspace(
        self, name: str, *, level: str | None = None, ack: _calls.Ack | None = None, timeout: Seconds | None = None
    ) -> Keyspace:
        """A handle whose reads have `level`, such as "local" or "bounded:200ms", and whose AP writes have `ack`."""
        return Keyspace(self, name, self._native.keyspace(name, level, ack, timeout), level, ack, timeout)

    def transaction(self) -> Transaction:
        """Starts a one-shot transaction over any CP keyspaces."""
        return self._resources.add(Transaction(self._native.transaction()))

    async def transact(
        self, body: Callable[[Txn], Awaitable[T]], *, timeout: Seconds = 60.0, attempts_max: int | None = None
    ) -> T:
        """Runs `body` as a serializable transaction, again after each conflict, and returns its result.

        So `body` must have no other effects. If it raises, nothing is written. No attempt starts after `timeout`.
        """
        attempts = _calls.Attempts(self._native.transact(timeout, attempts_max))
        try:
            while attempt := attempts.take(await run(attempts.next())):
                try:
                    result = await body(Txn(attempt))
                except Exception as error:  # noqa: BLE001
                    attempts.error = error
                attempt.finish(attempts.error is None)
        finally:
            attempts.close()
        return result


async def _connect(settings: Settings) -> Client:
    return Client(await run(_native.Client.connect(settings)), settings)


connect = wrapped(_connect, settings)
connect.__name__ = connect.__qualname__ = "connect"
