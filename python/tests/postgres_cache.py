"""The cache in front of PostgreSQL. `./dev sinks` starts the database and names this file to pytest."""

import asyncio
import os
import time

import pytest

import kvorum

URL = os.environ["KVORUM_TEST_POSTGRES_URL"]


def test_writes_reach_the_table_and_other_caches(client: kvorum.Client) -> None:
    tier = client.keyspace("cache")
    writer = tier.postgres_cache(URL, "products", staleness=30)
    reader = tier.postgres_cache(URL, "products", staleness=0.05, strategy="read_through")
    assert reader.get("seeded") == b"by SQL"
    assert reader.get("written") is None
    writer.put("written", "by Python")
    time.sleep(0.05)  # the bound
    assert reader.get("written") == b"by Python"
    assert tier.get("products/value/written") == b"=by Python"


def test_invalidate_shows_a_write_that_bypassed_the_tier(client: kvorum.Client) -> None:
    tier = client.keyspace("cache")
    cache = tier.postgres_cache(URL, "products", staleness=30)
    bypass = tier.postgres_cache(URL, "products", staleness=30, prefix="another/")
    cache.put("pear", "1")
    bypass.delete("pear")
    assert cache.get("pear") == b"1"
    cache.invalidate("pear")
    assert cache.get("pear") is None


def test_cache_aside_drops_a_fill_that_a_write_overtook(client: kvorum.Client) -> None:
    cache = client.keyspace("cache").postgres_cache(URL, "products", staleness=30, strategy="cache_aside")
    assert cache.lookup("derived").fill("computed", ttl=60)
    hit = cache.lookup("derived")
    assert (hit.is_hit, hit.value) == (True, b"computed")
    with pytest.raises(ValueError, match="only a miss"):
        hit.fill("again")

    miss = cache.lookup("plum")
    cache.put("plum", "new")
    assert not miss.fill("old")
    assert not cache.lookup("plum").is_hit


def test_bad_input_is_named(client: kvorum.Client) -> None:
    tier = client.keyspace("cache")
    with pytest.raises(kvorum.InvalidRequest, match='no column "price"'):
        tier.postgres_cache(URL, "products", staleness=1, value_column="price")
    with pytest.raises(kvorum.InvalidRequest, match="UTF-8"):
        tier.postgres_cache(URL, "products", staleness=1).put(b"\xff", "1")


def test_asyncio(endpoints: list[str]) -> None:
    async def main() -> bytes | None:
        client = await kvorum.aio.connect(endpoints)
        cache = await client.keyspace("cache").postgres_cache(URL, "products", staleness=1)
        await cache.put("async", "1")
        await cache.invalidate("async")
        value = await cache.get("async")
        await client.close()
        return value

    assert asyncio.run(main()) == b"1"
