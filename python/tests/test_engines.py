"""Ray and Spark against `kvctl aggregate`. Only `./dev engines` runs them, without a network."""

import os
import socket
from pathlib import Path

import pytest

import kvorum

pytestmark = pytest.mark.skipif("KVORUM_TEST_ENGINES" not in os.environ, reason="Ray and Spark have their own command")


@pytest.fixture(autouse=True)
def only_loopback() -> None:
    assert [name for _, name in socket.if_nameindex()] == ["lo"], "these engines probe the network: use a namespace"


def test_ray(flights, by_carrier, monkeypatch, tmp_path) -> None:
    # Workers import from the working directory first, and the sources there lack the native module.
    monkeypatch.chdir(tmp_path)
    import ray
    from ray.data.aggregate import Count, Sum

    ray.init(num_cpus=4, include_dashboard=False, object_store_memory=256 << 20, _node_ip_address="127.0.0.1")
    try:
        rows = flights.to_ray(["carrier", "dep_delay"]).groupby("carrier").aggregate(Count(), Sum("dep_delay"))
        assert {row["carrier"]: (row["count()"], row["sum(dep_delay)"]) for row in rows.take_all()} == by_carrier
    finally:
        ray.shutdown()


def test_spark(
    endpoints: list[str], flights: kvorum.Keyspace, by_carrier: dict[str, tuple[int, int]], tmp_path: Path
) -> None:
    from pyspark.sql import SparkSession

    from kvorum.spark import KvorumDataSource

    builder = SparkSession.builder.master("local[2]").config("spark.ui.enabled", "false")
    with builder.config("spark.sql.warehouse.dir", str(tmp_path)).getOrCreate() as spark:
        spark.dataSource.register(KvorumDataSource)
        reader = spark.read.format("kvorum").option("endpoints", ",".join(endpoints))
        frame = reader.load(flights.name)
        rows = spark.sql("SELECT carrier, count(*), sum(dep_delay) FROM {frame} GROUP BY 1", frame=frame).collect()
        assert {row[0]: tuple(row[1:]) for row in rows} == by_carrier
        united = reader.options(columns="carrier,time_hour", where="carrier = 'UA'").load(flights.name)
        assert united.columns == ["carrier", "time_hour"] and united.count() == by_carrier["UA"][0]
