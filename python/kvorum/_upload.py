"""Prepares a table or a frame for a load: types that nodes take, batches of bounded size, and repeated keys."""

from __future__ import annotations

import warnings
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

import pyarrow as pa
import pyarrow.compute

from . import errors
from ._wait import poll, spawn

_BATCH_BYTES = 4 << 20

_REPLAY_BYTES_MAX = 32 << 20
"""More than can be on the way to a node without being stored."""

_STREAM_KEY_BYTES_MAX = 32 << 20
"""Keys of a stream that are compared with each other at once. Those of a table are all compared."""


class SourceError(Exception):
    """The data could not be read. The cause says why."""


class Upload:
    """The batches of a load. The data is read only once, so the latest batches are kept for another attempt."""

    def __init__(self, data: object, key: str) -> None:
        reader = _reader_of(data)
        self.schema = pa.schema([field.with_type(_plain(field.type)) for field in reader.schema])
        self._key = key
        self._unread = self._batches(reader)
        self._kept: deque[pa.RecordBatch] = deque()
        self._kept_bytes = 0
        self._rows_dropped = 0
        """The rows of this attempt that came before the kept batches."""
        self._duplicates = _DuplicateCounter(None if _is_in_memory(data) else _STREAM_KEY_BYTES_MAX)
        self.rows_skipped = 0
        """The first rows, which earlier attempts have stored."""
        self.is_resumed = False
        """Whether an earlier attempt has stored anything."""

    def __iter__(self) -> Iterator[pa.RecordBatch]:
        yield from list(self._kept)
        for batch in self._unread:
            self._kept.append(batch)
            self._kept_bytes += batch.nbytes
            while self._kept_bytes > _REPLAY_BYTES_MAX:
                self._rows_dropped += self._drop_oldest().num_rows
            yield batch

    def rewind(self, rows_stored: int) -> bool:
        """Prepares another attempt, after one that stored its first `rows_stored`. False if the next rows are gone."""
        skipped = rows_stored - self._rows_dropped
        if skipped < 0:
            return False
        while skipped > 0:
            batch = self._drop_oldest()
            if batch.num_rows > skipped:
                self._kept.appendleft(batch.slice(skipped))
                self._kept_bytes += self._kept[0].nbytes
            skipped -= batch.num_rows
        self._rows_dropped = 0
        self.rows_skipped += rows_stored
        return True

    def warn_of_replaced_rows(self, rows: int) -> None:
        if replaced := self._duplicates.count():
            count = f"{replaced}" if self._duplicates.is_exact else f"at least {replaced}"
            message = f"{count} of {rows} rows replaced an earlier row with the same {self._key!r}"
            warnings.warn(message, errors.DuplicateKeyWarning, stacklevel=4)

    def _drop_oldest(self) -> pa.RecordBatch:
        batch = self._kept.popleft()
        self._kept_bytes -= batch.nbytes
        return batch

    def _batches(self, reader: pa.RecordBatchReader) -> Iterator[pa.RecordBatch]:
        key = self.schema.get_field_index(self._key)
        try:
            for batch in reader:
                for piece in _pieces(pa.record_batch(list(map(_to_plain, batch.columns)), schema=self.schema)):
                    if key >= 0:
                        self._duplicates.add(piece.column(key))
                    yield piece
        except Exception as error:
            raise SourceError(f"the data could not be read: {error}") from error


class _DuplicateCounter:
    """Counts the keys that an earlier row had. With `bytes_max`, it forgets the keys each time they exceed it."""

    def __init__(self, bytes_max: int | None) -> None:
        self.is_exact = True
        self._bytes_max = bytes_max
        self._keys: list[pa.Array] = []
        self._bytes = 0
        self._count = 0

    def add(self, keys: pa.Array) -> None:
        if self._bytes_max is not None and self._bytes > self._bytes_max:
            self.count()
            self.is_exact = False
        if isinstance(keys, pa.ExtensionArray):
            keys = keys.storage
        # A copy, because a column can keep the memory of its whole batch.
        self._keys.append(pa.concat_arrays([keys]))
        self._bytes += keys.nbytes

    def count(self) -> int:
        if self._keys:
            keys = pa.chunked_array(self._keys)
            distinct = spawn(partial(pyarrow.compute.unique, keys))
            while not poll([distinct]):
                pass
            # Only the warning depends on this, and the rows may be stored already.
            with suppress(MemoryError, pa.ArrowException):
                self._count += len(keys) - len(distinct.result())
        self._keys = []
        self._bytes = 0
        return self._count


def _library_of(data: object) -> str:
    return type(data).__module__.partition(".")[0]


def _is_in_memory(data: object) -> bool:
    return isinstance(data, pa.Table | pa.RecordBatch | Mapping) or _library_of(data) in ("pandas", "polars")


def _reader_of(data: Any) -> pa.RecordBatchReader:
    # Arrow's C interface would turn a `KeyboardInterrupt` in the source into an ordinary error.
    if isinstance(data, pa.RecordBatchReader):
        return data
    if _library_of(data) == "pandas":
        # An unnamed index is only row numbers, also after rows were filtered out.
        data = pa.Table.from_pandas(data, preserve_index=any(data.index.names))
    return pa.RecordBatchReader.from_stream(data if hasattr(data, "__arrow_c_stream__") else pa.table(data))


def _pieces(batch: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
    if batch.num_rows > 1 and batch.nbytes > _BATCH_BYTES:
        yield from _pieces(batch.slice(0, batch.num_rows // 2))
        yield from _pieces(batch.slice(batch.num_rows // 2))
    else:
        yield batch


def _is_period(kind: pa.DataType) -> bool:
    """Only pandas can interpret the number that stands for a period."""
    return isinstance(kind, pa.ExtensionType) and kind.extension_name == "pandas.period"


def _plain(kind: pa.DataType) -> pa.DataType:
    """Nodes take no dictionaries, and a slice of views would carry the buffers of the whole column."""
    if pa.types.is_dictionary(kind):
        return _plain(kind.value_type)
    if _is_period(kind) or pa.types.is_string_view(kind):
        return pa.large_string()
    if pa.types.is_binary_view(kind):
        return pa.large_binary()
    return kind


def _to_plain(column: pa.Array) -> pa.Array:
    if pa.types.is_dictionary(column.type):
        return _to_plain(column.dictionary).take(column.indices)
    if _is_period(column.type):
        values = column.type.to_pandas_dtype().__from_arrow__(column)
        return pa.array([str(value) for value in values], pa.large_string(), mask=values.isna())
    plain = _plain(column.type)
    return column if plain == column.type else column.cast(plain)
