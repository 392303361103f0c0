"""Uses Taskiq as applications do. Its workers are the consumers of a stream's group.

Arguments: the URLs of three nodes, for the caller and two workers. The database is emptied.
"""

import asyncio
import os
import sys
from contextlib import AbstractContextManager

import redis
from taskiq_redis import RedisAsyncResultBackend, RedisStreamBroker
from workers import TIMEOUT, running, wait_until

# With the padding of each message, the stream outgrows one row several times.
BACKLOG = 60
PADDING = "x" * 1000

URL = f"{os.environ.get('WORKER_URL') or sys.argv[1]}?socket_timeout={TIMEOUT}"
broker = RedisStreamBroker(URL, xread_count=5, idle_timeout=int(os.environ.get("CLAIM_AFTER_MS", "600000")))
broker = broker.with_result_backend(RedisAsyncResultBackend(URL))


@broker.task("double")
async def double(number: int, padding: str = "") -> int:
    return 2 * number


@broker.task("hang_until_claimed")
async def hang_until_claimed() -> str:
    if "CLAIM_AFTER_MS" not in os.environ:
        await asyncio.Event().wait()
    return "claimed"


def worker(url: str, **environment: str) -> AbstractContextManager:
    return running("taskiq", "worker", "stream_tasks:broker", "--workers=1", WORKER_URL=url, **environment)


async def result(task) -> object:
    return (await task.wait_result(timeout=TIMEOUT)).raise_for_error().return_value


async def main() -> None:
    store = redis.Redis.from_url(URL)

    def pending() -> int:
        return store.xpending("taskiq", "taskiq")["pending"]

    store.flushdb()
    await broker.startup()
    backlog = [await double.kiq(number, PADDING) for number in range(BACKLOG)]
    assert store.xinfo_groups("taskiq")[0]["lag"] == BACKLOG
    with worker(sys.argv[2]), worker(sys.argv[3]):
        assert [await result(task) for task in backlog] == [2 * number for number in range(BACKLOG)]
        wait_until("every acknowledgement", lambda: pending() == 0)
        abandoned = await hang_until_claimed.kiq()
        wait_until("the delivery", lambda: pending() == 1)

    with worker(sys.argv[2], CLAIM_AFTER_MS="0"):
        # A worker looks for abandoned tasks only after it has got a new one.
        while not await abandoned.is_ready():
            assert store.xlen("taskiq") < BACKLOG + 10 * TIMEOUT, "the task of the killed worker was not claimed"
            await double.kiq(1)
            await asyncio.sleep(0.1)
        assert await result(abandoned) == "claimed"
        wait_until("the last acknowledgement", lambda: pending() == 0)
    await broker.shutdown()


if __name__ == "__main__":
    asyncio.run(main())
