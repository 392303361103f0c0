"""A Spark data source with a partition for each shard, which the executors read over Arrow Flight at one snapshot.

>>> spark.dataSource.register(KvorumDataSource)
>>> flights = spark.read.format("kvorum").option("endpoints", "127.0.0.1:7101").load("demo")
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pyarrow as pa
from pyspark.sql.datasource import DataSource, DataSourceReader, InputPartition
from pyspark.sql.pandas.types import from_arrow_schema, to_arrow_schema
from pyspark.sql.types import StructType

from ._settings import settings
from .flight import Dataset, plan

_CONNECTION = ("routing", "zone", "ca", "certificate", "key", "token", "user", "password")
_SELECTION = ("prefix", "start", "end", "schema", "level", "at")
_OTHERS = ("endpoints", "path", "columns", "where", "raw", "nested", "collections", "streams", "per_shard", "timeout")


class KvorumDataSource(DataSource):  # type: ignore[misc, unused-ignore]
    """The format "kvorum". Its options are the arguments of `kvorum.connect` and `Keyspace.dataset`, and `level`."""

    @classmethod
    def name(cls) -> str:
        return "kvorum"

    def _plan(self, columns: list[str] | None) -> Dataset:
        options: dict[str, Any] = {name.lower(): value for name, value in self.options.items()}
        if unknown := options.keys() - {*_CONNECTION, *_SELECTION, *_OTHERS}:
            raise ValueError(f"the format kvorum has no option {min(unknown)!r}")
        if "endpoints" not in options or "path" not in options:
            raise ValueError('name the cluster and the keyspace: .option("endpoints", "host:port").load("keyspace")')
        is_raw = str(options.get("raw", "false")).lower() != "false"
        if "columns" in options and (columns is None or is_raw):
            columns = [name.strip() for name in options["columns"].split(",")]
        elif is_raw:
            columns = None
        command = {name: options[name] for name in _SELECTION if name in options}
        command.update(keyspace=options["path"], filter=options.get("where", ""), columns=columns, raw=is_raw)
        command["nested"] = str(options.get("nested", "false")).lower() != "false"
        if str(options.get("per_shard", "false")).lower() != "false":
            command["per_shard"] = True
        for name in ("collections", "streams"):
            if is_raw and str(options.get(name, "false")).lower() != "false":
                command[name] = True
        connection = {name: options[name] for name in _CONNECTION if name in options}
        return plan(settings(options["endpoints"], timeout=float(options.get("timeout", 5)), **connection), command)

    def schema(self) -> StructType:
        return from_arrow_schema(self._plan(None).schema)

    def reader(self, schema: StructType) -> DataSourceReader:
        # Spark calls this in another process than `schema`, and also with a schema of the user's.
        return _Reader(self._plan(schema.names), to_arrow_schema(schema, timezone="UTC"))


class _Reader(DataSourceReader):  # type: ignore[misc, unused-ignore]
    def __init__(self, dataset: Dataset, schema: pa.Schema) -> None:
        self._dataset, self._schema = dataset, schema

    def partitions(self) -> list[InputPartition]:
        return [InputPartition(index) for index in range(len(self._dataset.shards))]

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        for batch in self._dataset.shards[partition.value].batches():
            yield batch.select(self._schema.names).cast(self._schema)
