"""Visits shop.py while nodes are killed in turn, and checks that every accepted task runs.

Arguments: the Redis addresses of the nodes. KVORUM_TEST_BACKLOG is the number of tasks that wait when the workers
start. It prints `kill N` and `start N`, and reads a line when that is done.

Celery takes a task with BRPOP, so it loses one whose reply is cut off. The test allows one such task for each worker
and kill, and sends those again, as an application has to.
"""

import itertools
import os
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import balancer
import redis
from celery_app import worker
from django.test import Client

NODES = sys.argv[1:]
BACKLOG = int(os.environ.get("KVORUM_TEST_BACKLOG", "10000"))
WORKERS = 2
SENDERS = 8
SECONDS_DOWN = 3
SECONDS_BETWEEN_KILLS = 10

# How long the site may make no progress. It covers a lock's timeout and the visibility timeout.
STALL_SECONDS_MAX = 120

began = time.monotonic()
accepted: list[str] = []
kills: list[int] = []


def report(text: str) -> None:
    print(f"{time.monotonic() - began:5.0f} s  {text}", file=sys.stderr)


def request(action: str, node: int) -> None:
    print(action, node, flush=True)
    assert sys.stdin.readline(), "the test has ended"


def kill_in_turn(stop: threading.Event) -> None:
    """Kills every node at least once."""
    count = 0
    while count < len(NODES) or not stop.is_set():
        node = len(kills) % len(NODES) + 1
        time.sleep(SECONDS_BETWEEN_KILLS / 2)
        request("kill", node)
        kills.append(node)
        time.sleep(SECONDS_DOWN)
        request("start", node)
        time.sleep(SECONDS_BETWEEN_KILLS / 2)
        count += 1


def place_orders(stop: threading.Event) -> None:
    """Each customer tries 15 orders, and may place 10."""
    browser = Client()
    statuses: Counter[int] = Counter()
    placed: Counter[int] = Counter()
    for number in itertools.count():
        if stop.wait(0.5):
            break
        customer = number // 15
        status = browser.post(f"/orders/{customer}/order-{number}").status_code
        statuses[status] += 1
        if status == 202:
            accepted.append(f"order-{number}")
            placed[customer] += 1
    report(f"responses to orders: {dict(statuses)}")
    assert max(placed.values()) == 10 and statuses[429] > 0, "the rate limit did not hold"


def send_notices(orders: list[str]) -> None:
    deadline = time.monotonic() + STALL_SECONDS_MAX
    while orders:
        assert time.monotonic() < deadline, "the site accepts no tasks"
        sent = Client().post("/notices", {"order": orders}).content.decode().split()
        accepted.extend(sent)
        orders = orders[len(sent) :]


@contextmanager
def in_background(loop: Callable[[threading.Event], None]) -> Iterator[None]:
    stop = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(loop, stop)
        try:
            yield
        finally:
            stop.set()
        result.result()


def wait_until_at_most(tasks_max: int, store: redis.Redis) -> None:
    """Waits until the queue and the workers hold at most that many tasks."""
    fewest = sys.maxsize
    progressed = time.monotonic()
    # A task is in neither for a moment after its BRPOP, so one look is not enough.
    looks = 0
    while looks < 3:
        time.sleep(1)
        assert time.monotonic() - progressed < STALL_SECONDS_MAX, f"the workers are stuck at {fewest} tasks"
        try:
            tasks = sum(store.pipeline().llen("celery").llen("notices").hlen("unacked").execute())
        except redis.RedisError:
            continue
        looks = looks + 1 if tasks <= tasks_max else 0
        if tasks * 10 // BACKLOG < fewest * 10 // BACKLOG:
            report(f"{tasks} tasks are left")
        if tasks < fewest:
            fewest = tasks
            progressed = time.monotonic()


def main(directory: Path) -> None:
    os.environ["SHOP_ADDRESS"] = balancer.start(NODES)
    os.environ["SHOP_DIRECTORY"] = str(directory)
    # It reads the two variables.
    import shop

    store = redis.Redis.from_url(shop.BROKER_URL, socket_timeout=shop.TIMEOUT)
    notices = [f"notice-{number}" for number in range(BACKLOG)]
    with in_background(kill_in_turn), ThreadPoolExecutor(SENDERS) as pool:
        list(pool.map(send_notices, (notices[first : first + 50] for first in range(0, BACKLOG, 50))))
    waiting = redis.Redis.from_url(shop.BROKER_URL, socket_timeout=shop.TIMEOUT).llen("notices")
    report(f"{len(accepted)} tasks were accepted during {len(kills)} kills, and {waiting} wait")
    assert waiting >= BACKLOG

    kills_before = len(kills)
    with ExitStack() as stack:
        arguments = ["--concurrency=2", "--queues=celery,notices"]
        workers = [stack.enter_context(worker("shop", f"w{number}", *arguments)) for number in range(WORKERS)]
        with in_background(place_orders), in_background(kill_in_turn):
            # The orders keep a few tasks in flight.
            wait_until_at_most(200, store)
        wait_until_at_most(0, store)
        assert all(process.poll() is None for process in workers), "a worker has exited"

        runs = (directory / "runs").read_text().split()
        lost = set(accepted) - set(runs)
        kills_with_workers = len(kills) - kills_before
        report(f"{len(accepted)} accepted, {len(runs) - len(set(runs))} repeated runs, {kills_with_workers} kills")
        report(f"{len(lost)} tasks were lost between BRPOP and a worker, and are sent again")
        assert len(lost) <= WORKERS * kills_with_workers, sorted(lost)
        for order in lost:
            task = shop.fulfil if order.startswith("order") else shop.notify
            task.delay(order)
        wait_until_at_most(0, store)
        assert set(accepted) <= set((directory / "runs").read_text().split())
        assert not (directory / "second-holders").exists(), "the lock had two holders"
    report("every accepted task has run")


with tempfile.TemporaryDirectory() as name:
    main(Path(name))
