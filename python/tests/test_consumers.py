"""Durable consumers, blocking and with asyncio."""

import asyncio

import pytest

import kvorum


def test_batch_comes_again_until_it_is_acknowledged(client: kvorum.Client, store: kvorum.Keyspace) -> None:
    store.put("mail/1", "old")
    info = client.create_consumer("mailer", store, prefix="mail/", start="initial")
    assert (info.name, info.keyspace, info.prefix, info.on_full) == ("mailer", "store", b"mail/", "refuse")
    assert client.consumer("mailer").alter(on_full="lose").on_full == "lose"
    assert "mailer" in [listed.name for listed in client.consumers(store)]
    with pytest.raises(kvorum.Conflict):
        client.create_consumer("mailer", store)
    mailer = client.consumer("mailer", batch_size=1)

    first = next(mailer)
    (row,) = first.events
    assert row.is_initial and row.entry is not None and row.entry.value == b"old"
    assert mailer.extend(first)
    assert mailer.nack(first)
    again = next(mailer)
    assert again.events == first.events
    assert not mailer.extend(first)
    assert mailer.ack(again.token)

    version = store.put("mail/1", b"\xff")
    store.put("other", "x")
    store.delete("mail/1")
    events: list[kvorum.Event] = []
    for batch in mailer:
        events += batch.events
        mailer.ack(batch)
        if events[-1].kind == "remove":
            break
    changed, removed = events
    assert (changed.kind, changed.key, changed.version) == ("modify", b"mail/1", version)
    assert changed.previous is not None and changed.previous.value == b"old"
    assert removed.entry is None and removed.id != changed.id

    with pytest.raises(kvorum.InvalidRequest, match="only a sink"):
        mailer.alter(dead_letter="default")
    assert mailer.pause().is_paused
    store.put("mail/2", "kept")
    assert mailer.fetch(0.05) is None
    assert mailer.describe().state == "paused"
    mailer.resume()
    assert next(mailer).events[0].key == b"mail/2"
    assert mailer.reset("now").run > info.run
    mailer.drop()
    with pytest.raises(kvorum.InvalidRequest, match="no consumer"):
        next(mailer)


def test_asyncio_iterates_over_batches(endpoints: list[str], store: kvorum.Keyspace) -> None:
    async def main() -> None:
        async with await kvorum.aio.connect(endpoints, timeout=30) as client:
            await client.create_consumer("async-jobs", store.name, prefix="async-job/")
            jobs = client.consumer("async-jobs")
            waiting = asyncio.ensure_future(anext(jobs))
            await client.keyspace(store.name).put("async-job/1", "go")
            batch = await waiting
            assert [event.key for event in batch.events] == [b"async-job/1"]
            assert await jobs.extend(batch)
            assert await jobs.ack(batch)
            await jobs.drop()
        with pytest.raises(RuntimeError, match="closed"):
            await jobs.fetch()

    asyncio.run(main())


def test_bad_arguments_name_their_fix(client: kvorum.Client, store: kvorum.Keyspace) -> None:
    with pytest.raises(ValueError, match="now, begin, initial"):
        client.create_consumer("a", store, start="later")  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="name a sink"):
        client.create_consumer("a", store, dead_letter="default")
    with pytest.raises(ValueError, match="batch_size"):
        client.consumer("a", batch_size=0)
    with pytest.raises(ValueError, match="not the token"):
        client.consumer("a").ack("nonsense")
    with pytest.raises(kvorum.InvalidRequest, match="changes"):
        client.create_consumer("a", "default")
