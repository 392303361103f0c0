"""Fixtures over the cluster that `mod.rs` starts."""

import os

import pytest
from answers import wait_for_mirrors

import kvorum


@pytest.fixture(scope="session")
def client() -> kvorum.Client:
    return kvorum.connect(os.environ["KVORUM_TEST_ENDPOINTS"].split(","), timeout=60)


@pytest.fixture(scope="session")
def scanned(client: kvorum.Client) -> kvorum.Keyspace:
    """A keyspace without a mirror. Each test replaces its rows."""
    client.create_keyspace("scanned", shards=3, leaders="spread")
    return client.keyspace("scanned")


@pytest.fixture(scope="session")
def mirrored(client: kvorum.Client) -> kvorum.Keyspace:
    """A keyspace with a mirror, in another number of shards. Each test replaces its rows."""
    client.create_keyspace("mirrored", shards=2, columnar=True)
    wait_for_mirrors("mirrored")
    return client.keyspace("mirrored")
