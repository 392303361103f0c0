"""Uses RQ as applications do. It keeps the results of a job in a stream.

Arguments: the URLs of three nodes, for the caller, the worker and a reader of results. The database is emptied.
"""

import sys
import time
from datetime import timedelta

import redis
from rq import Queue, Retry, Worker
from rq.job import Job
from rq.results import Result
from workers import TIMEOUT, running, wait_until

caller = redis.Redis.from_url(sys.argv[1], socket_timeout=TIMEOUT)
reader = redis.Redis.from_url(sys.argv[3], socket_timeout=2 * TIMEOUT)


def result(job: Job) -> object:
    """Blocks in XREAD until there is one."""
    return Job.fetch(job.id, reader).latest_result(timeout=TIMEOUT).return_value


caller.flushdb()
queue = Queue(connection=caller)
backlog = queue.enqueue_many([Queue.prepare_data("operator.mul", (number, 2)) for number in range(20)])
dependent = queue.enqueue("operator.add", 1, 2, depends_on=backlog[-2:])
assert len(queue) == 20 and dependent.is_deferred

with running("rq.cli", "worker", "--with-scheduler", "--url", f"{sys.argv[2]}?socket_timeout=600"):
    assert [result(job) for job in backlog] == [2 * number for number in range(20)]
    assert result(dependent) == 3

    # RQ schedules in whole seconds.
    sent = int(time.time())
    assert result(queue.enqueue_in(timedelta(seconds=2), "time.time")) >= sent + 2

    failing = queue.enqueue("operator.truediv", 1, 0, retry=Retry(max=2))
    wait_until("the last attempt", lambda: failing in queue.failed_job_registry)
    attempts = Result.count(failing)
    failing.requeue()
    wait_until("the failure of the requeued job", lambda: Result.count(failing) > attempts)
    assert all("ZeroDivisionError" in failure.exc_string for failure in failing.results())

    [worker] = Worker.all(connection=reader)
    assert worker.successful_job_count == queue.finished_job_registry.count == 22
