"""Prepares a table or a frame for a load: types that nodes take, batches of bounded size, and repeated keys."""

from __future__ import annotations

import sqlite3
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import closing
from typing import Any

import pyarrow as pa


_BATCH_BYTES = 4 << 20

_REPLAY_BYTES_MAX = 32 << 20
"""More than can be on the way to a node without being stored."""

_KEYS_AT_ONCE = 16_384
"""Few enough that Ctrl-C is not kept waiting."""


class SourceError(Exception):
    """The data could not be read, or repeats a key."""


class Upload:
    """The batches of a load. The data is read only once, so the latest batches are kept for another attempt."""

    def __init__(self, data: object, unique_key: str | None) -> None:
        """No two rows may have the same value in the column `unique_key`. Data in memory is checked before any is sent."""
        reader = _reader_of(data)
        self.schema = pa.schema([field.with_type(_plain(field.type)) for field in reader.schema])
        self._key = -1 if unique_key is None else self.schema.get_field_index(unique_key)
        if self._key >= 0 and _is_in_memory(data):
            table = reader.read_all()
            with closing(_KeySet()) as keys:
                for chunk in table.column(self._key).chunks:
                    keys.add(_to_plain(chunk))
            reader = table.to_reader()
            self._key = -1
        self._unread = self._batches(reader)
        self._kept: deque[pa.RecordBatch] = deque()
        self._kept_bytes = 0
        self._rows_dropped = 0
        """The rows of this attempt that came before the kept batches."""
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

    def _drop_oldest(self) -> pa.RecordBatch:
        batch = self._kept.popleft()
        self._kept_bytes -= batch.nbytes
        return batch

    def _batches(self, reader: pa.RecordBatchReader) -> Iterator[pa.RecordBatch]:
        try:
            with closing(_KeySet()) as keys:
                for batch in reader:
                    for piece in _pieces(pa.record_batch(list(map(_to_plain, batch.columns)), schema=self.schema)):
                        if self._key >= 0:
                            keys.add(piece.column(self._key))
                        yield piece
        except SourceError:
            raise
        except Exception as error:
            raise SourceError(f"the data could not be read: {error}") from error


class _KeySet:
    """The keys so far, in a temporary database, which moves to disk when it outgrows its cache."""

    def __init__(self) -> None:
        # The garbage collector may close it on another thread.
        self._database = sqlite3.connect("", check_same_thread=False)
        self._database.execute("CREATE TABLE keys (key PRIMARY KEY) WITHOUT ROWID")

    def add(self, column: pa.Array) -> None:
        """Raises `SourceError` at the first key that an earlier row has. A null is left for the node to refuse."""
        column = (column.storage if isinstance(column, pa.ExtensionArray) else column).drop_null()
        for start in range(0, len(column), _KEYS_AT_ONCE):
            keys = [it if isinstance(it, bytes) else str(it) for it in column.slice(start, _KEYS_AT_ONCE).to_pylist()]
            known = self._database.total_changes
            try:
                self._database.executemany("INSERT INTO keys VALUES (?)", zip(keys))
            except sqlite3.IntegrityError:
                key = keys[self._database.total_changes - known]
                fix = "make the keys unique, or pass allow_duplicates=True to keep the last row"
                raise SourceError(f"two rows have the key {key[:200]!r}: {fix}") from None

    def close(self) -> None:
        self._database.close()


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
