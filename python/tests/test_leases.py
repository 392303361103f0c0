"""Leases and elections."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

import kvorum
from kvorum import Client, Keyspace, Leader, aio


def test_keys_go_when_their_lease_is_revoked(client: Client, store: Keyspace) -> None:
    with store.lease(ttl=3_600) as lease:
        version = store.put("leased/a", "1", lease=lease, if_absent=True)
        with pytest.raises(kvorum.ConditionFailed):
            store.put("leased/a", "2", lease=lease, if_absent=True)
        client.transaction().put(store, "leased/b", "1", lease=lease.id).commit()
        client.transact(lambda txn: txn.put(store, "leased/c", "1", lease=lease))
        entries = list(store.scan("leased/"))
        assert len(entries) == 3 and entries[0].version == version
        assert kvorum.LeaseInfo(lease.id, 3_600, "") in store.leases()
    assert lease.is_lost and list(store.scan("leased/")) == []
    lease.revoke()
    with pytest.raises(kvorum.InvalidRequest) as ended:
        store.put("leased/a", "1", lease=lease)
    assert ended.value.reason == "LEASE_NOT_FOUND"


def test_only_a_lease_that_is_kept_alive_outlasts_its_time(store: Keyspace) -> None:
    with store.keep_lease(store.grant_lease(4)) as kept, store.watch(prefix="expiring/") as watch:
        store.put("expiring/kept", "1", lease=kept)
        granted = store.grant_lease(5)
        store.put("expiring/left", "1", lease=granted)
        assert store.keep_lease_alive(granted) == granted
        changes = [watch.next(60) for _ in range(3)]
        assert [(change.kind, change.key) for change in changes if change][2] == ("remove", b"expiring/left")
        assert not kept.is_lost and store.get("expiring/kept") == b"1"


def test_bad_leases_are_refused(store: Keyspace) -> None:
    with pytest.raises(ValueError, match="not a lease id"):
        store.revoke_lease("7")
    with pytest.raises(TypeError):
        store.put("k", "v", lease=7)  # type: ignore[arg-type]
    with pytest.raises(kvorum.InvalidRequest, match="1 second to 1 day"):
        store.lease(ttl=0.1)


def test_election_passes_to_the_next_candidate(store: Keyspace) -> None:
    with store.watch_leader("primary") as leaders, ThreadPoolExecutor() as threads:
        assert next(leaders) is None and store.leader("primary") is None
        with store.elect("primary", "host-1") as first:
            assert next(leaders) == store.leader("primary") == Leader(first.token, b"host-1")
            store.put("primary-address", "host-1", lease=first.lease)
            with pytest.raises(kvorum.LockBusy):
                store.elect("primary", "host-3", wait=0)
            with pytest.raises(TimeoutError):
                leaders.next(0.1)
            candidate = threads.submit(store.elect, "primary", "host-2")
        with candidate.result(60) as second:
            assert next(leader for leader in leaders if leader) == Leader(second.token, b"host-2")
            assert second.token > first.token and store.get("primary-address") is None


def test_lease_and_election_in_asyncio(endpoints: list[str], store: Keyspace) -> None:
    async def main() -> None:
        keyspace = (await aio.connect(endpoints, timeout=30)).keyspace(store.name)
        async with await keyspace.lease(3_600) as lease:
            await keyspace.put("aio-leased", "1", lease=lease)
            loss = asyncio.create_task(lease.lost())
            await asyncio.sleep(0)
        await asyncio.wait_for(loss, 60)
        assert await keyspace.get("aio-leased") is None

        leadership = await keyspace.elect("aio-primary", "host-1")
        async with await keyspace.watch_leader("aio-primary") as leaders:
            assert await anext(leaders) == Leader(leadership.token, b"host-1")
            await keyspace.delete(f"aio-primary/queue/{leadership.token:020}")
            assert await anext(leaders) is None
        await asyncio.wait_for(leadership.lost(), 60)
        with pytest.raises(kvorum.LockLost):
            await leadership.release()

    asyncio.run(main())
