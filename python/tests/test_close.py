"""Closing a client."""

import asyncio
import os
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import kvorum
from kvorum import aio


def sockets() -> set[str]:
    links = set()
    for descriptor in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):
            links.add(os.readlink(f"/proc/self/fd/{descriptor}"))
    return {link for link in links if link.startswith("socket:")}


def test_close_ends_everything_that_the_client_holds(
    endpoints: list[str], client: kvorum.Client, store: kvorum.Keyspace
) -> None:
    store.put_many({f"close/row{number}": "1" for number in range(300)})
    client.snapshots(store)
    before = sockets()
    with ThreadPoolExecutor(1) as threads, kvorum.connect(endpoints, timeout=30) as closing:
        keyspace = closing.keyspace(store.name)
        session = keyspace.session()
        transaction = closing.transaction().put(keyspace, "close/txn", "1")
        lock = keyspace.lock("close/lock", ttl=3_600)
        lease = keyspace.lease(3_600)
        snapshot = closing.snapshot(keyspace)
        cache = keyspace.near_cache(1, strategy="write_behind")
        scan = keyspace.scan("close/row")
        next(scan)
        changes = threads.submit(list, keyspace.watch("close/never"))
        cache.put("close/buffered", "1")
        assert sockets() - before
    assert changes.result() == []
    assert store.get("close/buffered") == b"1" and store.leader("close/lock") is None
    assert snapshot.id not in [info.id for info in client.snapshots(store)]
    assert lock.is_lost and lease.is_lost and snapshot.is_lost
    store.revoke_lease(lease.id)
    for call in (
        closing.keyspaces,
        closing.transaction,
        transaction.commit,
        keyspace.to_arrow,
        cache.flush,
        lambda: closing.keyspace("store"),
        lambda: session.get("a"),
        lambda: client.transaction().get(keyspace, "a"),
        lambda: list(scan),
    ):
        with pytest.raises(RuntimeError, match="closed"):
            call()
    closing.close()
    deadline = time.monotonic() + 30
    while sockets() - before:
        assert time.monotonic() < deadline, "connections are still open"
        time.sleep(0.02)


def test_close_raises_the_loss_of_a_lock_and_still_closes(endpoints: list[str], store: kvorum.Keyspace) -> None:
    async def main() -> None:
        client = await aio.connect(endpoints, timeout=30)
        keyspace = client.keyspace(store.name)
        lost = await keyspace.lock("close/lost")
        held = await keyspace.lock("close/held", ttl=3_600)
        store.revoke_lease(lost.lease)
        await lost.lost()
        with pytest.raises(kvorum.LockLost):
            await client.close()
        assert held.is_lost and store.leader("close/held") is None
        with pytest.raises(RuntimeError, match="closed"):
            await keyspace.get("a")

    asyncio.run(main())


WRITE_BEHIND_AND_END = """
import sys, kvorum
endpoint, name, ending = sys.argv[1:]
client = kvorum.connect([endpoint])
cache = client.keyspace(name).near_cache(60, strategy="write_behind")
if ending == "lost":
    client.drop_keyspace(name)
cache.put(ending, "1")
if ending == "collected":
    del cache
"""


def test_program_that_ends_stores_its_buffered_writes_or_fails(
    endpoints: list[str], create: Callable[..., kvorum.Keyspace]
) -> None:
    keyspace = create()

    def run(ending: str) -> subprocess.CompletedProcess[bytes]:
        command = [sys.executable, "-c", WRITE_BEHIND_AND_END, endpoints[0], keyspace.name, ending]
        return subprocess.run(command, capture_output=True, timeout=120, check=False)

    for ending in ("kept", "collected"):
        assert run(ending).returncode == 0 and keyspace.get(ending) == b"1"
    lost = run("lost")
    assert lost.returncode == 1 and b"a cache has lost writes" in lost.stderr, lost
