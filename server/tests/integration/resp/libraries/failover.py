"""Counts with django-redis while the test kills the leader. No acknowledged increment is lost or counted twice.

Arguments: the URLs of the nodes that survive. It prints a line when the kill may come, and ends soon after its input
does.
"""

import select
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import redis
from django.conf import settings
from django.core.cache import caches

URLS = sys.argv[1:]
OPTIONS = {"SOCKET_TIMEOUT": 60, "SOCKET_CONNECT_TIMEOUT": 60}

settings.configure(
    CACHES={url: {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": url, "OPTIONS": OPTIONS} for url in URLS}
)


def count(url: str) -> list[int | None]:
    """Returns the result of each increment, or None where its outcome is unknown."""
    results: list[int | None] = []
    after_kill = 0
    while after_kill < 20:
        is_killed = bool(select.select([sys.stdin], [], [], 0)[0])
        try:
            results.append(caches[url].incr("orders"))
            after_kill += is_killed
        except redis.ConnectionError:
            results.append(None)
            assert results.count(None) < 5, "the increments keep failing"
    return results


cache = caches[URLS[0]]
cache.set("orders", 0, timeout=None)
lock = cache.lock("stock", timeout=600)
assert lock.acquire(blocking=False)

with ThreadPoolExecutor(4 * len(URLS)) as pool:
    counters = [pool.submit(count, url) for url in 4 * URLS]
    while cache.get("orders") < 50 and not any(counter.done() for counter in counters):
        time.sleep(0.01)
    print("serving", flush=True)
    results = [result for counter in counters for result in counter.result()]

acknowledged = [result for result in results if result is not None]
assert len(set(acknowledged)) == len(acknowledged), "two increments had the same result"
assert len(acknowledged) <= cache.get("orders") <= len(results)

other = caches[URLS[1]].lock("stock")
assert not other.acquire(blocking=False)
lock.release()
assert other.acquire(blocking=False)
