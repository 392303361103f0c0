"""Fixtures over the clusters that `server/tests/integration/python.rs` starts."""

import itertools
import os
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import kvorum

SAMPLE = Path(__file__).parents[2] / "data" / "flights-sample.csv.gz"
_numbers = itertools.count()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    items.sort(key=lambda item: item.path.name == "test_node_failure.py")


@pytest.fixture(scope="session")
def endpoints() -> list[str]:
    return os.environ["KVORUM_TEST_ENDPOINTS"].split(",")


@pytest.fixture(scope="session")
def kvctl(endpoints: list[str]) -> Callable[..., bytes]:
    def run(*arguments: str) -> bytes:
        environment = {"KVCTL_ENDPOINTS": ",".join(endpoints)}
        command = [os.environ["KVORUM_TEST_KVCTL"], *arguments]
        return subprocess.run(command, env=environment, check=True, stdout=subprocess.PIPE).stdout

    return run


@pytest.fixture(scope="session")
def client(endpoints: list[str]) -> kvorum.Client:
    return kvorum.connect(endpoints, timeout=30)


@pytest.fixture(scope="session")
def store(client: kvorum.Client) -> kvorum.Keyspace:
    """A CP keyspace that tests share, each with keys of its own."""
    client.create_keyspace("store", changes="new_and_old")
    return client.keyspace("store")


@pytest.fixture(scope="session")
def create(client: kvorum.Client) -> Callable[..., kvorum.Keyspace]:
    def new_keyspace(**spec: Any) -> kvorum.Keyspace:
        name = f"keyspace-{next(_numbers)}"
        client.create_keyspace(name, **spec)
        return client.keyspace(name)

    return new_keyspace


@pytest.fixture(scope="session")
def flights(client: kvorum.Client, kvctl: Callable[..., bytes]) -> kvorum.Keyspace:
    client.create_keyspace("flights", shards=4)
    kvctl("-k", "flights", "import", str(SAMPLE), "--null", "NA", "--key", "{time_hour}/{carrier}{flight}/{origin}")
    return client.keyspace("flights")


@pytest.fixture(scope="session")
def by_carrier(flights: kvorum.Keyspace, kvctl: Callable[..., bytes]) -> dict[str, tuple[int, int]]:
    """The flights and the sum of their delays, by `kvctl aggregate`."""
    table = kvctl("-k", flights.name, "aggregate", "count(), sum(dep_delay)", "--group-by", "carrier", "--as", "csv")
    rows = [line.split(",") for line in table.decode().splitlines()[1:]]
    assert sum(int(count) for _, count, _ in rows) == 5_027
    return {carrier: (int(count), int(delay)) for carrier, count, delay in rows}
