"""Snapshots, reads in the past, and watches of whole transactions."""

import asyncio
import json
import pickle
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta

import pytest

import kvorum
from kvorum import Client, Keyspace, aio

ACCOUNTS = [f"account/{number}" for number in range(8)]


def balance(amount: int) -> str:
    return json.dumps({"balance": amount})


@pytest.fixture(scope="module")
def bank(client: Client, create: Callable[..., Keyspace]) -> Keyspace:
    keyspace = create(shards=3, changes="new")
    client.configure_history(keyspace.name, timedelta(hours=1))
    return keyspace


def set_all(client: Client, bank: Keyspace, amount: int) -> kvorum.Committed:
    transaction = client.transaction()
    for account in ACCOUNTS:
        transaction.put(bank, account, balance(amount))
    return transaction.commit()


def test_every_read_sees_a_snapshot_until_it_is_released(client: Client, bank: Keyspace) -> None:
    set_all(client, bank, 1)
    old = balance(1).encode()
    with client.snapshot(bank) as snapshot:
        assert set_all(client, bank, 2).scope is None
        copy = pickle.loads(pickle.dumps(snapshot))
        assert str(copy) == str(snapshot) == snapshot.id and snapshot.keyspaces == [bank.name]
        assert snapshot.id in [listed.id for listed in client.snapshots(bank.name)]
        for at in (snapshot, copy, snapshot.id):
            assert bank.get(ACCOUNTS[0], at=at) == old
        assert bank.session().get_many([*ACCOUNTS, "absent"], at=snapshot) == [old] * 8 + [None]
        for scan in (bank.scan("account/", at=snapshot), bank.scan(where="balance = 1", at=snapshot)):
            assert [entry.value for entry in scan] == [old] * 8
            assert scan.scope == (True, snapshot.id, snapshot.time)
        for table in (bank.query("SELECT sum(balance) AS n", at=copy), bank.aggregate("sum(balance) as n", at=copy)):
            assert table.to_pylist() == [{"n": 8}] and kvorum.scope_of(table) == scan.scope
        assert bank.to_polars(["balance"], at=snapshot)["balance"].sum() == 8
        read = client.transaction().get(bank, ACCOUNTS[0]).commit(at=snapshot)
        _, _, (result,) = read
        assert result.entry is not None and result.entry.value == old and read.scope == scan.scope
        with pytest.raises(kvorum.InvalidRequest):
            client.transaction().put(bank, "never", "1").commit(at=snapshot)
    assert snapshot.is_lost and not client.release_snapshot(snapshot)
    with pytest.raises(kvorum.SnapshotNotFound):
        bank.get(ACCOUNTS[0], at=snapshot)
    with pytest.raises(kvorum.SnapshotNotFound):
        bank.to_arrow(at=snapshot)
    plain = bank.scan()
    assert list(plain) and plain.scope is not None and plain.scope.across_shards
    weaker = bank.scan(per_shard=True)
    assert list(weaker) and weaker.scope is not None and not weaker.scope.across_shards


def test_snapshot_renews_itself(client: Client, bank: Keyspace) -> None:
    def expiry(snapshot: kvorum.Snapshot) -> datetime:
        return next(listed.expires for listed in client.snapshots(bank) if listed.id == snapshot.id)

    with client.snapshot([bank], keep=3) as snapshot:
        first = expiry(snapshot)
        while expiry(snapshot) == first:
            time.sleep(0.05)
    created = client.create_snapshot(bank, keep=60)
    assert client.renew_snapshot(created, keep=600).expires > created.expires
    assert client.release_snapshot(created.id)


def test_the_past_is_read_by_time_and_listed_by_key(client: Client, bank: Keyspace) -> None:
    bank.put("past", "first")
    time.sleep(0.01)
    bank.delete("past")
    gone, first, *_ = bank.history("past")
    assert gone.entry is None and gone.until is None and first.until == gone.since
    assert len(bank.history("past", limit=1)) == 1
    assert bank.get("past", at=first.since) == b"first"
    assert bank.get("past", at="now") is None
    history = client.describe_history(bank.name)
    assert history.keep == 3_600 and history.oldest is not None and history.size_bytes > 0
    for at in (timedelta(days=1), timedelta(days=-1), "-1d"):
        with pytest.raises(kvorum.HistoryUnavailable) as refused:
            bank.get("past", at=at)
        assert refused.value.oldest is not None and refused.value.oldest <= history.oldest
    with pytest.raises(kvorum.HistoryUnavailable):
        bank.to_arrow(at=datetime.now(UTC) + timedelta(days=1))
    for bad in ("5m", "snap-00", datetime.now(UTC).replace(tzinfo=None)):
        with pytest.raises(ValueError, match="at"):
            bank.get("past", at=bad)
    with pytest.raises(TypeError, match="not float"):
        bank.get("past", at=time.time())  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="empty"):
        client.snapshot([])


def test_watch_yields_whole_transactions_and_resumes(client: Client, bank: Keyspace) -> None:
    set_all(client, bank, 3)
    with bank.watch_transactions(prefix="account/", initial=True, resolved_every=0) as watch:
        written = set_all(client, bank, 4)
        rows = [next(watch) for _ in ACCOUNTS]
        assert all(isinstance(row, kvorum.Change) and row.entry and b"3" in row.entry.value for row in rows)
        commit = next(watch)
        assert watch.has_initial_rows and isinstance(commit, kvorum.Commit)
        assert (commit.transaction, commit.version, len(commit.changes)) == (written.id, written.version, 8)
    with bank.watch_transactions(prefix="account/", start=watch.cursor, resolved_every=0.05) as resumed:
        assert isinstance(next(resumed), kvorum.Resolved)
    with pytest.raises(kvorum.InvalidRequest, match="kind of watch"):
        bank.watch(prefix="account/", start=watch.cursor)


def test_asyncio_has_snapshots_and_whole_transactions(endpoints: list[str], bank: Keyspace) -> None:
    async def main() -> None:
        client = await aio.connect(endpoints, timeout=30)
        keyspace = client.keyspace(bank.name)
        watch = await keyspace.watch_transactions(prefix="aio/", resolved_every=0)
        async with watch, await client.snapshot(keyspace) as snapshot:
            await client.transaction().put(keyspace, "aio/a", "1").put(keyspace, "aio/b", "1").commit()
            assert [entry async for entry in keyspace.scan("aio/", at=snapshot)] == []
            commit = await anext(watch)
            assert isinstance(commit, kvorum.Commit) and len(commit.changes) == 2
        assert await client.snapshots(keyspace) == []

    asyncio.run(main())
