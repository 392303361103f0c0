"""A Celery application with the settings of docs/guide/redis-libraries.md, and the processes of its workers."""

import subprocess
from contextlib import AbstractContextManager

from celery import Celery
from workers import running


def make_app(name: str, url: str, timeout: int) -> Celery:
    app = Celery(name, broker=url, backend=url)
    app.conf.update(
        task_acks_late=True,
        broker_channel_error_retry=True,
        broker_transport_options={"socket_timeout": timeout},
        result_backend_always_retry=True,
    )
    return app


def worker(module: str, name: str, *arguments: str, **environment: str) -> AbstractContextManager[subprocess.Popen]:
    return running("celery", "--app", module, "worker", "--hostname", f"{name}@localhost", *arguments, **environment)
