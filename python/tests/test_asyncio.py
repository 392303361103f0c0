"""The client for asyncio."""

import asyncio

import pytest

import kvorum
from kvorum import aio


def test_concurrent_calls_on_one_loop_after_another(endpoints: list[str], flights: kvorum.Keyspace) -> None:
    client = asyncio.run(aio.connect(endpoints, timeout=30))
    keyspace = client.keyspace("default")

    async def add_one(txn: aio.Txn) -> None:
        txn.put(keyspace, "aio/txn", str(int(await txn.get(keyspace, "aio/txn") or 0) + 1))

    async def main() -> None:
        assert sorted(await asyncio.gather(*(keyspace.increment("aio/n") for _ in range(200)))) == list(range(1, 201))
        await asyncio.gather(*(client.transact(add_one) for _ in range(4)))
        assert [entry.value async for entry in keyspace.scan("aio/")] == [b"200", b"4"]
        with pytest.raises(kvorum.ConditionFailed):
            await client.transaction().check(keyspace, "aio/n", if_absent=True).commit()
        async with await keyspace.near_cache(1) as cache:
            assert await cache.get("aio/n") == b"200"
        assert (await client.keyspace(flights.name).query("SELECT * LIMIT 2")).num_rows == 2
        assert (await client.keyspace(flights.name).to_arrow(["origin"])).num_rows == 5_027

    asyncio.run(main())


def test_cancelling_loses_no_change_and_leaves_no_lock_or_write(endpoints: list[str], store: kvorum.Keyspace) -> None:
    async def main() -> None:
        client = await aio.connect(endpoints, timeout=30)
        keyspace = client.keyspace(store.name)
        async with await keyspace.watch(prefix="cancel/") as watch:
            writes = asyncio.gather(*(keyspace.increment("cancel/n") for _ in range(50)))
            seen = 0
            while seen < 50:
                try:
                    change = await asyncio.wait_for(anext(watch), 0.001)
                except TimeoutError:
                    continue
                seen += 1
                assert change.entry is not None and int(change.entry.value) == seen
            await writes

        async with await keyspace.lock("cancel-lock") as lock:
            loss = asyncio.create_task(lock.lost())
            async with await keyspace.watch(prefix="cancel-lock/queue/") as queue:
                waiter = asyncio.create_task(keyspace.lock("cancel-lock", ttl=3_600))
                assert (await anext(queue)).kind == "insert"
                waiter.cancel()
                assert (await anext(queue)).kind == "remove"
        loss.cancel()
        await (await keyspace.lock("cancel-lock", wait=30)).release()

        async def hang(txn: aio.Txn) -> None:
            txn.put(keyspace, "cancel/txn", "written")
            await asyncio.Event().wait()

        with pytest.raises(TimeoutError):
            await asyncio.wait_for(client.transact(hang), 0.05)
        assert await keyspace.get("cancel/txn") is None

    asyncio.run(main())
