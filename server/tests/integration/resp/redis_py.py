"""Uses redis-py as an application does. Arguments: the Redis addresses of the nodes."""

import sys
import time

import redis
from redis.cache import CacheConfig

first, second = (f"redis://{address}/1" for address in sys.argv[1:3])

for protocol in (2, 3):
    client = redis.Redis.from_url(first, protocol=protocol, decode_responses=True, client_name="test")
    assert client.ping() and client.flushdb() and client.client_getname() == "test"
    assert client.set("name", "ada", ex=100, nx=True) and not client.set("name", "bob", nx=True)
    assert 0 < client.ttl("name") <= 100
    assert client.mset({"a": 1, "b": 2}) and client.mget("a", "b", "c") == ["1", "2", None]
    assert client.pipeline().incr("a").incrby("b", 5).get("a").execute() == [2, 7, "2"]
    assert sorted(client.scan_iter(count=2)) == ["a", "b", "name"]
    assert client.info()["server_name"] == "kvorum" and client.client_info()["db"] == 1
    assert "test" in [connection["name"] for connection in client.client_list()]
    assert client.command()["get"]["arity"] == 2 and client.config_get("maxmemory") == {"maxmemory": "0"}

    with client.pipeline() as transaction:
        transaction.watch("a")
        client.incr("a")
        transaction.multi()
        transaction.set("a", 0)
        try:
            transaction.execute()
            raise AssertionError("the transaction ignored a change")
        except redis.WatchError:
            assert client.get("a") == "3"

    pipeline = client.pipeline(transaction=False)
    for number in range(2000):
        pipeline.set(f"bulk:{number}", number)
    assert all(pipeline.execute()) and client.dbsize() == 2003

cached = redis.Redis.from_url(first, protocol=3, cache_config=CacheConfig())
assert cached.get("name") == b"ada" and cached.get_cache().size == 1
for number in range(20):
    assert cached.set("own", number) and cached.get("own") == str(number).encode()
redis.Redis.from_url(second).set("name", "grace")
deadline = time.monotonic() + 60
while cached.get("name") != b"grace":
    assert time.monotonic() < deadline, "the cached value was never invalidated"
    time.sleep(0.01)
