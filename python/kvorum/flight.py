"""Reads and bulk loads over Arrow Flight. A shard is read whole, from any of its replicas, or the read fails."""

from __future__ import annotations

import dataclasses
import json
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias

import pyarrow as pa
from pyarrow import flight

from . import _notices, _tables, errors
from ._connection import Connection, on_any
from ._settings import Seconds, Settings, seconds
from ._upload import SourceError, Upload
from ._wait import Scope, poll

if TYPE_CHECKING:
    import dask.dataframe
    import pandas
    import polars
    import ray.data

_SHARDS_AT_ONCE = 8

_Notices: TypeAlias = list[Mapping[str, Any]]
"""The metadata of the batches of a read."""


def _descriptor(command: Mapping[str, object]) -> flight.FlightDescriptor:
    # Bytes are sent as arrays of numbers.
    return flight.FlightDescriptor.for_command(json.dumps(command, default=list))


def _check_scope(metadata: Mapping[str, Any]) -> None:
    """During a rolling upgrade, a node of the last release goes on without the snapshot of a read, and says so."""
    if problem := metadata.get("scope", {}).get("warning"):
        raise errors.Unavailable(problem)


@dataclass(frozen=True)
class Shard:
    """One shard's part of a read. It can be pickled, with the credentials, and read on any machine."""

    settings: Settings
    ticket: bytes
    addresses: list[str]
    """Its replicas, then the other known nodes, which fetch the rows from a replica."""
    read_id: str
    """Keeps engines that cache by argument from reusing the rows of an earlier read."""

    def _stream(self, connection: Connection, notices: _Notices) -> Iterator[pa.RecordBatch]:
        """An empty batch with the schema, then the rows. Adds to `notices` once the last has arrived."""

        def request() -> tuple[flight.FlightStreamReader, pa.Schema]:
            reader = connection.client.do_get(flight.Ticket(self.ticket), connection.options)
            connection.cleanup.callback(reader.cancel)
            return reader, reader.schema

        received: _Notices = []
        with connection:
            reader, schema = connection.call(request)
            next_chunk = partial(next, iter(reader), None)
            try:
                yield pa.RecordBatch.from_arrays([pa.nulls(0, kind) for kind in schema.types], schema=schema)
                while (chunk := connection.call(next_chunk)) is not None:
                    if chunk.app_metadata:
                        metadata = json.loads(chunk.app_metadata.to_pybytes())
                        received.append(metadata)
                        _check_scope(metadata)
                    if chunk.data.num_rows:
                        yield chunk.data
            finally:
                # Ends a step that is still waiting for the node.
                reader.cancel()
        notices.extend(received)

    def read(self) -> pa.Table:
        """All its rows. If a node fails, the read starts again on another, at the same snapshot."""
        notices: _Notices = []
        table = self._read(notices)
        _notices.report(notices)
        return table

    def _read(self, notices: _Notices) -> pa.Table:
        def attempt(connection: Connection) -> pa.Table:
            return pa.Table.from_batches(list(self._stream(connection, notices)))

        return on_any(self.settings, self.addresses, attempt)

    def batches(self) -> Iterator[pa.RecordBatch]:
        """Its rows, as they arrive. If a node fails after the first of them, this raises."""
        return _batches([self])

    def _batches(self, notices: _Notices) -> Iterator[pa.RecordBatch]:
        def start(connection: Connection) -> tuple[pa.RecordBatch | None, Iterator[pa.RecordBatch]]:
            stream = self._stream(connection, notices)
            next(stream)
            return next(stream, None), stream

        first, rest = on_any(self.settings, self.addresses, start)
        if first is not None:
            yield first
        yield from rest

    def select(self, columns: Sequence[str]) -> Shard:
        """The same rows with fewer columns, if it is not raw."""
        ticket = json.loads(self.ticket)
        kept = [column for column in ticket["columns"] if column[0] in columns]
        # Without any column the rows could not be counted.
        ticket["columns"] = kept or ticket["columns"][:1]
        return dataclasses.replace(self, ticket=json.dumps(ticket).encode())


def _batches(shards: list[Shard]) -> Iterator[pa.RecordBatch]:
    notices: _Notices = []
    try:
        for shard in shards:
            yield from shard._batches(notices)
    finally:
        # A reader that stops early has still used the rows of the earlier shards.
        _notices.report(notices)


def _to_pandas(table: pa.Table) -> pandas.DataFrame:
    import pandas

    # With NumPy's types, a column of integers would be floats in the partitions where it has a null.
    return table.to_pandas(types_mapper=pandas.ArrowDtype)


def _read_partition(shard: Shard, columns: list[str] | None = None) -> pandas.DataFrame:
    """Dask passes the columns that the computation needs."""
    return _to_pandas(shard.read() if columns is None else shard.select(columns).read().select(columns))


@dataclass(frozen=True)
class Dataset:
    """A planned read. It holds no rows: each use reads them anew, all shards at one new snapshot unless the read has
    `at`. DuckDB and others take it as an Arrow stream."""

    schema: pa.Schema
    shards: list[Shard]
    """At the moment of the plan."""
    _snapshot_command: Mapping[str, object] | None = dataclasses.field(default=None, repr=False)
    """A read of the same keys that takes a snapshot and looks at no row."""

    def pinned(self) -> Dataset:
        """The same read, with every use at the moment of the plan; but a lookup by index reads the present."""
        return Dataset(self.schema, self.shards)

    def _current_shards(self) -> list[Shard]:
        if self._snapshot_command is None or not self.shards:
            return self.shards
        if "lookup" in json.loads(self.shards[0].ticket):
            return self.shards
        fresh = plan(self.shards[0].settings, self._snapshot_command).shards[0]
        snapshot = json.loads(fresh.ticket).get("snapshot")

        def at_snapshot(shard: Shard) -> Shard:
            ticket = json.loads(shard.ticket) | {"snapshot": snapshot}
            if snapshot is None:
                del ticket["snapshot"]
            return dataclasses.replace(shard, ticket=json.dumps(ticket).encode())

        return [at_snapshot(shard) for shard in self.shards]

    def to_reader(self) -> pa.RecordBatchReader:
        """Streams the shards one after the other, in bounded memory."""
        return pa.RecordBatchReader.from_batches(self.schema, _batches(self._current_shards()))

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        return self.to_reader().__arrow_c_stream__(requested_schema)

    def to_arrow(self) -> pa.Table:
        """All rows, read by several threads. Columns that are declared as `json` become lists and structs."""
        shards = self._current_shards()
        notices: _Notices = []
        threads = ThreadPoolExecutor(_SHARDS_AT_ONCE, "kvorum-flight")
        try:
            with Scope() as scope:
                reads = [threads.submit(scope.run, partial(shard._read, notices)) for shard in shards]
                running = set(reads)
                while running:
                    for read in poll(running):
                        # The first error ends the other reads.
                        read.result()
                        running.remove(read)
        finally:
            threads.shutdown(wait=False, cancel_futures=True)
        _notices.report(notices)
        return _tables.with_documents(pa.concat_tables(read.result() for read in reads))

    def to_pandas(self) -> pandas.DataFrame:
        """All rows, read by several threads. Integers and booleans beside nulls have pandas' nullable types."""
        return _tables.to_pandas(self.to_arrow())

    def to_polars(self) -> polars.DataFrame:
        """All rows, read by several threads."""
        import polars

        return polars.DataFrame(self.to_arrow())

    def to_dask(self) -> dask.dataframe.DataFrame:
        """A partition for each shard. The workers fetch only the columns that a computation uses."""
        import dask.dataframe

        from_map: Callable[..., dask.dataframe.DataFrame] = dask.dataframe.from_map
        meta = _to_pandas(self.schema.empty_table())
        return from_map(_read_partition, self._current_shards(), meta=meta, label="kvorum")

    def to_ray(self) -> ray.data.Dataset:
        """A task for each shard."""
        import ray.data

        shards = self._current_shards()

        def read(indices: pa.Table) -> Iterator[pa.Table]:
            for index in indices["id"].to_pylist():
                yield shards[index].read()

        indices = ray.data.range(len(shards), override_num_blocks=len(shards))
        return indices.map_batches(read, batch_size=None, batch_format="pyarrow")


def _with_zone(settings: Settings, command: Mapping[str, object]) -> Mapping[str, object]:
    return {**command, "zone": settings.zone} if settings.zone else command


def plan(settings: Settings, command: Mapping[str, object]) -> Dataset:
    """Requests the schema and the shards of a read."""
    command = _with_zone(settings, command)

    def request(connection: Connection) -> flight.FlightInfo:
        with connection:
            return connection.call(partial(connection.client.get_flight_info, _descriptor(command), connection.options))

    def shard(endpoint: flight.FlightEndpoint) -> Shard:
        replicas = [location.uri.decode().partition("://")[2] for location in endpoint.locations]
        addresses = ([] if settings.routing == "endpoints" else replicas) + settings.endpoints
        return Shard(settings, endpoint.ticket.ticket, list(dict.fromkeys(addresses)), read_id)

    info = on_any(settings, settings.endpoints, request)
    read_id = uuid.uuid4().hex
    of_values = ("columns", "filter", "parameters", "schema", "nested")
    keys = {name: value for name, value in command.items() if name not in of_values}
    shards = [shard(endpoint) for endpoint in info.endpoints]
    snapshot_command = None if command.get("at") is not None else {**keys, "raw": True}
    return Dataset(info.schema, shards, snapshot_command)


def load(
    settings: Settings, command: Mapping[str, object], data: object, ttl: Seconds | None, allow_duplicates: bool
) -> int:
    """Uploads a table, and returns the number of its rows."""
    default_key = "key" if command.get("raw") else "_key"
    unique_key = None if allow_duplicates else str(command.get("key") or default_key)
    try:
        upload = Upload(data.to_reader() if isinstance(data, Dataset) else data, unique_key)
    except SourceError as error:
        raise errors.InvalidRequest(f"{error}; no row was stored") from None
    command = _with_zone(settings, command)
    descriptor = _descriptor({**command, "ttl_ms": None if ttl is None else round(seconds(ttl) * 1_000)})
    try:
        return on_any(settings, settings.endpoints, partial(_put, descriptor, upload))
    except errors.KvorumError as failure:
        if not upload.is_resumed:
            raise
        message = f"a node stopped after storing the first {upload.rows_skipped} rows, and the rest failed: {failure}"
        raise _unknown(message, failure.reason) from failure.__cause__


def _unknown(message: str, reason: str) -> errors.OutcomeUnknown:
    error = errors.OutcomeUnknown(message)
    error.reason = reason
    return error


def _put(descriptor: flight.FlightDescriptor, upload: Upload, connection: Connection) -> int:
    """One attempt. Raises `Unavailable` or `Throttled` only if the load can go on at another node.

    It cannot while a write is in doubt, which could still arrive and overwrite a later row.
    """

    def request() -> tuple[flight.FlightStreamWriter, flight.FlightMetadataReader]:
        writer, replies = connection.client.do_put(descriptor, upload.schema, connection.options)
        connection.cleanup.callback(writer.close)
        return writer, replies

    def finish() -> pa.Buffer:
        writer.done_writing()
        reply = replies.read()
        writer.close()
        return reply

    has_sent_rows = False
    with connection:
        try:
            writer, replies = connection.call(request)
            for batch in upload:
                has_sent_rows = True
                connection.call(partial(writer.write_batch, batch))
            return upload.rows_skipped + int(json.loads(connection.call(finish).to_pybytes())["rows"])
        except SourceError as error:
            if not has_sent_rows:
                raise errors.InvalidRequest(f"{error}; no row was stored") from error.__cause__
            with suppress(errors.KvorumError):
                connection.call(finish)
            raise errors.OutcomeUnknown(f"{error}; earlier rows may be stored") from error.__cause__
        except errors.KvorumError as failure:
            status = connection.trailers.status_of(failure)
            if not has_sent_rows or (status is not None and not status.has_effect):
                if isinstance(failure, errors.InvalidRequest | errors.Denied) or upload.rewind(0):
                    raise
            elif status is not None and status.reason == "DRAINING" and upload.rewind(status.rows_stored):
                upload.is_resumed = True
                raise
            raise _unknown(str(failure), failure.reason) from None
