"""A Celery application with the settings of docs/guide/redis-libraries.md, and the processes of its workers."""

import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from celery import Celery


def make_app(name: str, url: str, timeout: int) -> Celery:
    app = Celery(name, broker=url, backend=url)
    app.conf.update(
        task_acks_late=True,
        broker_channel_error_retry=True,
        broker_transport_options={"socket_timeout": timeout},
        result_backend_always_retry=True,
    )
    return app


@contextmanager
def worker(module: str, name: str, *arguments: str, **environment: str) -> Iterator[subprocess.Popen]:
    """Runs a worker, and prints the end of its log if the block fails."""
    command = [sys.executable, "-B", "-m", "celery", "--app", module, "worker", "--hostname", f"{name}@localhost"]
    with tempfile.TemporaryFile("w+") as log:
        process = subprocess.Popen(
            [*command, *arguments],
            cwd=Path(__file__).parent,
            env={**os.environ, **environment},
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
        try:
            yield process
        except BaseException:
            log.seek(0)
            print(f"the log of {name} ends with:\n{log.read()[-6000:]}", file=sys.stderr)
            raise
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()
