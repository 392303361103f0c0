"""Prepares a table or a frame for a load: types that nodes take, batches of bounded size, and repeated keys."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from functools import partial
from typing import Any

import pyarrow as pa
import pyarrow.compute

from . import errors
from ._wait import poll, spawn

_BATCH_BYTES = 4 << 20

_REPLAY_BYTES_MAX = 32 << 20
"""More than a node receives before it stores or refuses the first rows."""

_KEY_BYTES_MAX = 256 << 20
"""Keys that are compared with each other at once."""


class SourceError(Exception):
    """The data could not be read. The cause says why."""


class Upload:
    """The batches of a load. The data is read only once, so the first batches are kept for another attempt."""

    def __init__(self, data: object, key: str) -> None:
        reader = _reader_of(data)
        self.schema = pa.schema([field.with_type(_plain(field.type)) for field in reader.schema])
        self.can_restart = True
        self._key = key
        self._unread = self._batches(reader)
        self._kept: list[pa.RecordBatch] = []
        self._kept_bytes = 0
        self._duplicates = _DuplicateCounter()

    def __iter__(self) -> Iterator[pa.RecordBatch]:
        yield from self._kept
        for batch in self._unread:
            self._kept.append(batch)
            self._kept_bytes += batch.nbytes
            if self._kept_bytes > _REPLAY_BYTES_MAX:
                self._kept.clear()
                self.can_restart = False
            yield batch

    def warn_of_replaced_rows(self, rows: int) -> None:
        if replaced := self._duplicates.count():
            count = f"{replaced}" if self._duplicates.is_exact else f"at least {replaced}"
            message = f"{count} of {rows} rows replaced an earlier row with the same {self._key!r}"
            warnings.warn(message, errors.DuplicateKeyWarning, stacklevel=4)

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
    """Counts the keys that an earlier row had, in bounded memory."""

    def __init__(self) -> None:
        self.is_exact = True
        self._keys: list[pa.Array] = []
        self._bytes = 0
        self._count = 0

    def add(self, keys: pa.Array) -> None:
        if self._bytes > _KEY_BYTES_MAX:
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
            self._count += len(keys) - len(distinct.result())
        self._keys = []
        self._bytes = 0
        return self._count


def _reader_of(data: Any) -> pa.RecordBatchReader:
    # Arrow's C interface would turn a `KeyboardInterrupt` in the source into an ordinary error.
    if isinstance(data, pa.RecordBatchReader):
        return data
    if type(data).__module__.partition(".")[0] == "pandas":
        # An unnamed index is only row numbers, also after rows were filtered out.
        data = pa.Table.from_pandas(data, preserve_index=any(data.index.names))
    return pa.RecordBatchReader.from_stream(data if hasattr(data, "__arrow_c_stream__") else pa.table(data))


def _pieces(batch: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
    if batch.num_rows > 1 and batch.nbytes > _BATCH_BYTES:
        yield from _pieces(batch.slice(0, batch.num_rows // 2))
        yield from _pieces(batch.slice(batch.num_rows // 2))
    else:
        yield batch


def _is_pandas_type(kind: pa.DataType) -> bool:
    """Periods and intervals, whose stored numbers only pandas can interpret."""
    return isinstance(kind, pa.ExtensionType) and kind.extension_name in ("pandas.period", "pandas.interval")


def _plain(kind: pa.DataType) -> pa.DataType:
    """Nodes take no dictionaries, and a slice of views would carry the buffers of the whole column."""
    if pa.types.is_dictionary(kind):
        return _plain(kind.value_type)
    if _is_pandas_type(kind) or pa.types.is_string_view(kind):
        return pa.large_string()
    if pa.types.is_binary_view(kind):
        return pa.large_binary()
    return kind


def _to_plain(column: pa.Array) -> pa.Array:
    if pa.types.is_dictionary(column.type):
        return _to_plain(column.dictionary).take(column.indices)
    if _is_pandas_type(column.type):
        values = column.type.to_pandas_dtype().__from_arrow__(column)
        return pa.array([str(value) for value in values], pa.large_string(), mask=values.isna())
    plain = _plain(column.type)
    return column if plain == column.type else column.cast(plain)
