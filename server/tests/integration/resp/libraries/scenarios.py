"""Uses redis-py, django-redis, Django's RedisCache and Flask-Limiter as applications do.

Arguments: the number of keys in a batch, and the URLs of three nodes. The database is emptied.
"""

import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import redis
from django.conf import settings
from django.core.cache import caches
from flask import Flask
from flask_limiter import Limiter
from redis.exceptions import LockNotOwnedError

BATCH_KEYS = int(sys.argv[1])
TIMEOUT = 60
# A busy machine must not turn into redis-py's timeout of 5 s.
URLS = [f"{url}?socket_timeout={TIMEOUT}&socket_connect_timeout={TIMEOUT}" for url in sys.argv[2:]]

settings.configure(
    CACHES={
        "default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": URLS[0]},
        **{f"node{n}": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": url} for n, url in enumerate(URLS)},
    }
)


def concurrently(count: int, task: Callable[[int], object]) -> list:
    """Starts `count` calls at once, and gives each the index of a node."""
    barrier = threading.Barrier(count)

    def call(number: int) -> object:
        barrier.wait()
        return task(number % len(URLS))

    with ThreadPoolExecutor(count) as pool:
        return list(pool.map(call, range(count)))


def redis_py_lock() -> None:
    clients = [redis.Redis.from_url(url) for url in URLS]
    lock = clients[0].lock("job", timeout=600)
    other = clients[1].lock("job", timeout=600)
    assert lock.acquire(blocking=False) and lock.owned() and not other.acquire(blocking=False)
    assert lock.extend(600) and clients[1].ttl("job") > 600
    assert lock.reacquire() and 0 < clients[1].ttl("job") <= 600
    lock.release()
    assert not other.locked()

    # A holder whose lock has expired must not release that of the next one.
    expired = clients[0].lock("job", timeout=0.05)
    assert expired.acquire(blocking=False) and other.acquire(blocking_timeout=TIMEOUT)
    try:
        expired.release()
        raise AssertionError("an expired lock was released")
    except LockNotOwnedError:
        other.release()

    def add_one(node: int) -> None:
        with clients[node].lock("job", sleep=0.02, blocking_timeout=TIMEOUT):
            clients[node].set("guarded", int(clients[node].get("guarded") or 0) + 1)

    concurrently(12, add_one)
    assert clients[2].get("guarded") == b"12"


def redis_py_pubsub() -> None:
    for protocol in (2, 3):
        publisher = redis.Redis.from_url(URLS[0], protocol=protocol)
        subscriber = redis.Redis.from_url(URLS[1], protocol=protocol, decode_responses=True).pubsub()

        def receive() -> tuple:
            deadline = time.monotonic() + TIMEOUT
            while (message := subscriber.get_message(timeout=1)) is None:
                assert time.monotonic() < deadline, "no message arrived"
            return message["type"], message["channel"], message["data"]

        news = f"news{protocol}"
        rooms = f"room{protocol}:*"
        room = f"room{protocol}:7"
        subscriber.subscribe(news)
        assert receive() == ("subscribe", news, 1)
        subscriber.psubscribe(rooms)
        assert receive() == ("psubscribe", rooms, 2)
        for number in range(50):
            assert publisher.publish(news, number) == 1
        assert [receive() for _ in range(50)] == [("message", news, str(number)) for number in range(50)]
        assert publisher.pipeline().set("topic", "tea").publish(room, "changed").execute() == [True, 1]
        assert receive() == ("pmessage", room, "changed")
        subscriber.unsubscribe(news)
        assert receive() == ("unsubscribe", news, 1)
        publisher.publish(news, "unheard")
        publisher.publish(room, "last")
        assert receive() == ("pmessage", room, "last")
        subscriber.close()


def django_redis_counter() -> None:
    cache = caches["node0"]
    cache.set("hits", 0, timeout=600)
    # After an error reply django-redis reads and writes instead, so a lost update is the only sign of one.
    counts = concurrently(200, lambda node: caches[f"node{node}"].incr("hits"))
    assert sorted(counts) == list(range(1, 201)), counts
    assert cache.get("hits") == 200 and 0 < cache.ttl("hits") <= 600
    assert cache.decr("hits", 50) == 150 and cache.incr("new", ignore_key_check=True) == 1
    try:
        cache.incr("absent")
        raise AssertionError("an absent key was incremented")
    except ValueError:
        assert not cache.has_key("absent")


def django_redis_batches() -> None:
    pages = {f"page:{number}": [number] for number in range(BATCH_KEYS)}
    caches["node0"].set("kept", 1, timeout=600)
    caches["node0"].set_many(pages, timeout=600)
    assert caches["node1"].get_many(pages) == pages and 0 < caches["node1"].ttl("page:0") <= 600
    assert caches["node2"].delete_pattern("page:*", itersize=1000) == BATCH_KEYS
    assert caches["node0"].get_many([*pages, "kept"]) == {"kept": 1}


def django_redis_lock() -> None:
    with caches["node0"].lock("report", timeout=600):
        assert not caches["node1"].lock("report").acquire(blocking=False)
    assert caches["node1"].lock("report").acquire(blocking=False)


def django_redis_collections() -> None:
    writer = caches["node0"]
    reader = caches["node1"]
    assert writer.hset("user", mapping={"name": "Ada", "tags": ["a"]}) == 2 and writer.hdel("user", "name") == 1
    assert reader.hkeys("user") == ["tags"] and reader.hlen("user") == 1 and not reader.hexists("user", "name")

    # The members are pickles, and outgrow one row.
    names = {f"user-{number}" for number in range(1000)}
    assert writer.sadd("online", *names) == 1000 and writer.sadd("staff", "user-1", "root") == 2
    assert reader.smembers("online") == names == set(reader.sscan_iter("online", count=300))
    assert reader.sinter("online", "staff") == {"user-1"} and writer.smove("staff", "online", "root")
    assert writer.spop("staff") == "user-1" and reader.scard("online") == 1001

    assert writer.zadd("ranking", {f"user-{number}": number for number in range(1000)}) == 1000
    concurrently(12, lambda node: caches[f"node{node}"].zincrby("ranking", 100, "user-0"))
    assert reader.zrevrange("ranking", 0, 1, withscores=True) == [("user-0", 1200), ("user-999", 999)]
    assert reader.zrank("ranking", "user-500") == 499 and writer.zremrangebyscore("ranking", 1, 900) == 900


def django_cache() -> None:
    cache = caches["default"]
    rows = {f"row:{number}": str(number) for number in range(BATCH_KEYS)}
    assert cache.set_many(rows, timeout=600) == [] and cache.get_many(rows) == rows
    assert 0 < redis.Redis.from_url(URLS[1]).ttl(cache.make_key(f"row:{BATCH_KEYS - 1}")) <= 600
    cache.delete_many(rows)
    assert cache.get_many(rows) == {}
    assert cache.add("visits", 0) and not cache.add("visits", 5)
    concurrently(20, lambda _: caches["default"].incr("visits"))
    assert cache.get("visits") == 20


def limited_site(url: str, strategy: str) -> tuple[Flask, Limiter]:
    app = Flask(__name__)
    limiter = Limiter(lambda: strategy, app=app, storage_uri=url, strategy=strategy, headers_enabled=True)

    @app.route("/")
    @limiter.limit("10 per hour")
    def index() -> str:
        return "hello"

    return app, limiter


def flask_limiter() -> None:
    for strategy in ("fixed-window", "moving-window", "sliding-window-counter"):
        apps, limiters = zip(*(limited_site(url, strategy) for url in URLS))
        statuses = concurrently(24, lambda node: apps[node].test_client().get("/").status_code)
        assert sorted(statuses) == [200] * 10 + [429] * 14, (strategy, statuses)
        limiters[0].reset()
        response = apps[1].test_client().get("/")
        assert response.status_code == 200 and response.headers["X-RateLimit-Remaining"] == "9", response.headers


redis.Redis.from_url(URLS[0]).flushdb()
redis_py_lock()
redis_py_pubsub()
django_redis_counter()
django_redis_batches()
django_redis_lock()
django_redis_collections()
django_cache()
flask_limiter()
