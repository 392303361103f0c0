"""Closing a client."""

import asyncio
import os
import time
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
