"""Reads and bulk loads over Arrow Flight. A shard is read whole, from any of its replicas, or the read fails."""

from __future__ import annotations

import base64
import dataclasses
import ipaddress
import json
import re
import time
import uuid
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING, Any, TypeVar

import pyarrow as pa
from pyarrow import flight

from . import errors
from ._records import warn_of_nulls
from ._settings import Seconds, Settings

if TYPE_CHECKING:
    import dask.dataframe
    import pandas
    import polars
    import ray.data

T = TypeVar("T")

_SHARDS_AT_ONCE = 8
_UPLOAD_BATCH_BYTES = 4 << 20
_RETRY_DELAY = 0.1

_CHANNEL_OPTIONS = [
    # Like the native client, connect directly.
    ("grpc.enable_http_proxy", 0),
    # A filter may match nothing for long, so only pings tell a silent node from a dead one.
    ("grpc.keepalive_time_ms", 5_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.http2.ping_timeout_ms", 10_000),
    ("grpc.http2.max_pings_without_data", 0),
    # Otherwise a retry inherits the back-off of a connection that failed.
    ("grpc.use_local_subchannel_pool", 1),
]


def _seconds(value: Seconds) -> float:
    return value.total_seconds() if isinstance(value, timedelta) else value


def _is_loopback(address: str) -> bool:
    host = address.rpartition(":")[0].strip("[]")
    try:
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def _open(settings: Settings, address: str) -> tuple[flight.FlightClient, flight.FlightCallOptions]:
    headers = []
    if settings.token is not None:
        headers = [(b"authorization", b"Bearer " + settings.token.encode())]
    elif settings.login is not None:
        headers = [(b"authorization", b"Basic " + base64.b64encode(":".join(settings.login).encode()))]
    if headers and settings.ca is None and not _is_loopback(address):
        raise errors.Denied(f"credentials are not sent to {address} without TLS: connect with ca=")
    chain, key = settings.identity or (None, None)
    client = flight.FlightClient(
        f"{'grpc+tcp' if settings.ca is None else 'grpc+tls'}://{address}",
        tls_root_certs=settings.ca,
        cert_chain=chain,
        private_key=key,
        generic_options=_CHANNEL_OPTIONS,
    )
    return client, flight.FlightCallOptions(headers=headers)


def _translated(error: Exception) -> errors.KvorumError:
    """pyarrow keeps only the class and the text of most statuses."""
    text = str(error.args[0])
    message = re.split(r"\. (?:Detail|gRPC client debug context):", text.split("with message: ", 1)[-1])[0]
    if isinstance(error, flight.FlightUnauthenticatedError | flight.FlightUnauthorizedError):
        return errors.Denied(message)
    if "resource exhausted" in text.split("with message: ")[0]:
        return errors.Throttled(message)
    return errors.Unavailable(message) if isinstance(error, flight.FlightError) else errors.InvalidRequest(message)


def _on_any(settings: Settings, addresses: Sequence[str], call: Callable[[str], T]) -> T:
    """Tries the addresses in turn. Gives up once each has failed and `timeout` has passed since the first did."""
    deadline = None
    while True:
        for address in addresses:
            try:
                return call(address)
            except (flight.FlightError, pa.ArrowException) as error:
                failure = _translated(error)
            if not isinstance(failure, errors.Unavailable | errors.Throttled):
                raise failure
            deadline = deadline or time.monotonic() + _seconds(settings.timeout)
        if deadline is None or time.monotonic() >= deadline:
            raise failure
        time.sleep(_RETRY_DELAY)


def _descriptor(command: Mapping[str, object]) -> flight.FlightDescriptor:
    # Bytes are sent as arrays of numbers.
    return flight.FlightDescriptor.for_command(json.dumps(command, default=list))


@dataclass(frozen=True)
class Shard:
    """One shard's part of a read. It can be pickled, with the credentials, and read on any machine."""

    settings: Settings
    ticket: bytes
    addresses: list[str]
    """Its replicas, then the endpoints, which fetch the rows from a replica."""
    read_id: str
    """Keeps engines that cache by argument from reusing the rows of an earlier read."""

    def _stream(self, address: str) -> Iterator[pa.RecordBatch]:
        """An empty batch with the schema, then the rows."""
        client, options = _open(self.settings, address)
        not_json, mismatched = 0, Counter[str]()
        with client:
            reader = client.do_get(flight.Ticket(self.ticket), options)
            try:
                yield pa.RecordBatch.from_pylist([], schema=reader.schema)
                for chunk in reader:
                    if chunk.app_metadata:
                        unread = json.loads(chunk.app_metadata.to_pybytes())
                        not_json += unread["not_json"]
                        mismatched.update(unread["mismatched"])
                    yield chunk.data
            finally:
                reader.cancel()
        warn_of_nulls(not_json, mismatched.items())

    def read(self) -> pa.Table:
        """All its rows. If a node fails, the read starts again on another."""
        return _on_any(self.settings, self.addresses, lambda at: pa.Table.from_batches(list(self._stream(at))))

    def batches(self) -> Iterator[pa.RecordBatch]:
        """Its rows, as they arrive. If a node fails after the first of them, this raises."""

        def start(address: str) -> tuple[pa.RecordBatch | None, Iterator[pa.RecordBatch]]:
            stream = self._stream(address)
            next(stream)
            return next(stream, None), stream

        first, rest = _on_any(self.settings, self.addresses, start)
        if first is not None:
            yield first
        try:
            yield from rest
        except (flight.FlightError, pa.ArrowException) as error:
            raise _translated(error) from None

    def select(self, columns: Sequence[str]) -> Shard:
        """The same rows with fewer columns, if it is not raw."""
        ticket = json.loads(self.ticket)
        kept = [column for column in ticket["columns"] if column[0] in columns]
        # Without any column the rows could not be counted.
        ticket["columns"] = kept or ticket["columns"][:1]
        return dataclasses.replace(self, ticket=json.dumps(ticket).encode())


def _to_pandas(table: pa.Table) -> pandas.DataFrame:
    import pandas

    # With NumPy's types, a column of integers would be floats in the partitions where it has a null.
    return table.to_pandas(types_mapper=pandas.ArrowDtype)


def _read_partition(shard: Shard, columns: list[str] | None = None) -> pandas.DataFrame:
    """Dask passes the columns that the computation needs."""
    return _to_pandas(shard.read() if columns is None else shard.select(columns).read().select(columns))


@dataclass(frozen=True)
class Dataset:
    """A planned read. It holds no rows: each use reads them anew. DuckDB and others take it as an Arrow stream."""

    schema: pa.Schema
    shards: list[Shard]

    def to_reader(self) -> pa.RecordBatchReader:
        """Streams the shards one after the other, in bounded memory."""
        batches = (batch for shard in self.shards for batch in shard.batches())
        return pa.RecordBatchReader.from_batches(self.schema, batches)

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        return self.to_reader().__arrow_c_stream__(requested_schema)

    def to_arrow(self) -> pa.Table:
        """All rows, read by several threads."""
        threads = ThreadPoolExecutor(_SHARDS_AT_ONCE, "kvorum-flight")
        try:
            return pa.concat_tables(threads.map(Shard.read, self.shards))
        finally:
            threads.shutdown(wait=False, cancel_futures=True)

    def to_polars(self) -> polars.DataFrame:
        """All rows, read by several threads."""
        import polars

        return polars.DataFrame(self.to_arrow())

    def to_dask(self) -> dask.dataframe.DataFrame:
        """A partition for each shard. The workers fetch only the columns that a computation uses."""
        import dask.dataframe

        from_map: Callable[..., dask.dataframe.DataFrame] = dask.dataframe.from_map
        return from_map(_read_partition, self.shards, meta=_to_pandas(self.schema.empty_table()), label="kvorum")

    def to_ray(self) -> ray.data.Dataset:
        """A task for each shard."""
        import ray.data

        shards = self.shards

        def read(indices: pa.Table) -> Iterator[pa.Table]:
            for index in indices["id"].to_pylist():
                yield shards[index].read()

        indices = ray.data.range(len(shards), override_num_blocks=len(shards))
        return indices.map_batches(read, batch_size=None, batch_format="pyarrow")


def plan(settings: Settings, command: Mapping[str, object]) -> Dataset:
    """Requests the schema and the shards of a read."""

    def request(address: str) -> flight.FlightInfo:
        client, options = _open(settings, address)
        with client:
            return client.get_flight_info(_descriptor(command), options)

    def shard(endpoint: flight.FlightEndpoint) -> Shard:
        replicas = [location.uri.decode().partition("://")[2] for location in endpoint.locations]
        addresses = ([] if settings.routing == "endpoints" else replicas) + settings.endpoints
        return Shard(settings, endpoint.ticket.ticket, list(dict.fromkeys(addresses)), read_id)

    info, read_id = _on_any(settings, settings.endpoints, request), uuid.uuid4().hex
    return Dataset(info.schema, [shard(endpoint) for endpoint in info.endpoints])


def _reader_of(data: Any) -> pa.RecordBatchReader:
    if type(data).__module__.partition(".")[0] == "pandas":
        # An unnamed index is only row numbers, also after rows were filtered out.
        data = pa.Table.from_pandas(data, preserve_index=any(data.index.names))
    return pa.RecordBatchReader.from_stream(data if hasattr(data, "__arrow_c_stream__") else pa.table(data))


def _pieces(batch: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
    if batch.num_rows > 1 and batch.nbytes > _UPLOAD_BATCH_BYTES:
        yield from _pieces(batch.slice(0, batch.num_rows // 2))
        yield from _pieces(batch.slice(batch.num_rows // 2))
    else:
        yield batch


def _plain(field: pa.Field) -> pa.Field:
    """Nodes take no dictionaries, and a slice of views would carry the buffers of the whole column."""
    kind = field.type.value_type if pa.types.is_dictionary(field.type) else field.type
    return field.with_type({pa.string_view(): pa.large_string(), pa.binary_view(): pa.large_binary()}.get(kind, kind))


def _cast(column: pa.Array, kind: pa.DataType) -> pa.Array:
    if pa.types.is_dictionary(column.type):
        return column.dictionary.cast(kind).take(column.indices)
    return column.cast(kind)


def load(settings: Settings, command: Mapping[str, object], data: object, ttl: Seconds | None) -> int:
    """Uploads a table, and returns the number of its rows."""
    reader = _reader_of(data)
    schema = pa.schema([_plain(field) for field in reader.schema])
    descriptor = _descriptor({**command, "ttl_ms": None if ttl is None else round(_seconds(ttl) * 1_000)})

    def reach(address: str) -> str:
        client, options = _open(settings, address)
        with client:
            list(client.list_flights(b"", options))
        return address

    # The data can be read only once, so the node is chosen first.
    client, options = _open(settings, _on_any(settings, settings.endpoints, reach))
    with client:
        try:
            writer, replies = client.do_put(descriptor, schema, options)
            with writer:
                for batch in reader:
                    columns = [_cast(column, kind) for column, kind in zip(batch.columns, schema.types, strict=True)]
                    for piece in _pieces(pa.record_batch(columns, schema=schema)):
                        writer.write_batch(piece)
                writer.done_writing()
                reply = replies.read()
        except (flight.FlightError, pa.ArrowException) as error:
            failure = _translated(error)
            if str(failure).endswith("no row was stored"):
                raise failure from None
            raise errors.OutcomeUnknown(str(failure)) from None
    return int(json.loads(reply.to_pybytes())["rows"])
