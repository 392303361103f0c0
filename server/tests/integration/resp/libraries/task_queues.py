"""Uses Celery as applications do, with the Redis port as its broker and result backend.

Arguments: the URLs of the nodes. The caller uses the first, and the worker the second.
The database is emptied.
"""

import os
import sys
import time

import redis
from celery import chain, chord, group
from celery_app import make_app, worker
from workers import TIMEOUT, wait_until

# With the padding of each message, the queue outgrows one row several times.
BACKLOG = 40
PADDING = "x" * 1000

URL = os.environ.get("WORKER_URL") or sys.argv[1]
app = make_app("task_queues", URL, TIMEOUT)


@app.task(name="add")
def add(first: int, second: int, padding: str = "") -> int:
    return first + second


@app.task(name="total")
def total(numbers: list[int]) -> int:
    return sum(numbers)


@app.task(name="divide")
def divide(first: int, second: int) -> float:
    return first / second


@app.task(name="succeed_at_third_attempt", bind=True)
def succeed_at_third_attempt(task) -> int:
    if task.request.retries < 2:
        raise task.retry(countdown=0)
    return task.request.retries


@app.task(name="now")
def now() -> float:
    return time.time()


def workflows() -> None:
    sent = time.time()
    delayed = now.apply_async(countdown=1)
    assert chain(add.s(1, 2), add.s(3), add.s(4))().get(TIMEOUT) == 10
    assert chord(add.s(number, 1) for number in range(8))(total.s()).get(TIMEOUT) == 36
    assert succeed_at_third_attempt.delay().get(TIMEOUT) == 2
    failed = divide.delay(1, 0)
    assert isinstance(failed.get(TIMEOUT, propagate=False), ZeroDivisionError) and failed.state == "FAILURE"
    assert delayed.get(TIMEOUT) >= sent + 1


def main() -> None:
    store = redis.Redis.from_url(URL, socket_timeout=TIMEOUT)
    store.flushdb()
    backlog = group(add.s(number, number, PADDING) for number in range(BACKLOG))()
    assert store.llen("celery") == BACKLOG
    with worker("task_queues", "worker", "--concurrency=2", WORKER_URL=sys.argv[2]):
        assert backlog.get(TIMEOUT) == [2 * number for number in range(BACKLOG)]
        workflows()
        wait_until("the answer to a broadcast", lambda: app.control.ping(timeout=3, limit=1))
        wait_until("every acknowledgement", lambda: not store.exists("celery", "unacked", "unacked_index"))


if __name__ == "__main__":
    main()
