"""Reads and loads while a node is dead. It stays dead, so this file runs last."""

import os
import signal
from collections.abc import Callable

import pytest

import kvorum


def test_shards_are_read_from_other_replicas_or_the_read_fails(
    endpoints: list[str], flights: kvorum.Keyspace, create: Callable[..., kvorum.Keyspace]
) -> None:
    name = create(shards=3, replicas=1).name
    # The first node has one of the shards, and fetches the others.
    fragile = kvorum.connect(endpoints[0], routing="endpoints", timeout=30).keyspace(name)
    fragile.load({"_key": range(100), "n": range(100)})
    assert sorted(fragile.to_arrow(where="n >= 10")["n"].to_pylist()) == list(range(10, 100))
    replicated = flights.dataset(["dest"])
    unreplicated = kvorum.connect(endpoints[0], timeout=1).keyspace(name).dataset()
    assert endpoints[2] in [shard.addresses[0] for shard in unreplicated.shards]
    seeded = kvorum.connect(endpoints[2], timeout=30).keyspace(create().name)
    seeded.put("0", "{}")

    os.kill(int(os.environ["KVORUM_TEST_LAST_NODE_PID"]), signal.SIGKILL)
    assert replicated.to_arrow().num_rows == 5_027
    # A write that reaches a dead leader has an unknown outcome, so this waits for the election.
    assert seeded.get("absent") is None
    assert seeded.load({"_key": range(100)}) == 100
    assert seeded.to_arrow().num_rows == 100
    with pytest.raises(kvorum.Unavailable):
        unreplicated.to_arrow()
