"""Runs the worker processes of task queues, and waits for their effects."""

import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

TIMEOUT = 60


@contextmanager
def running(module: str, *arguments: str, **environment: str) -> Iterator[subprocess.Popen]:
    """Runs a module, and prints the end of its log if the block fails."""
    with tempfile.TemporaryFile("w+") as log:
        process = subprocess.Popen(
            [sys.executable, "-B", "-m", module, *arguments],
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
            print(f"the log of {module} {' '.join(arguments)} ends with:\n{log.read()[-6000:]}", file=sys.stderr)
            raise
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()


def wait_until(what: str, is_done: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not is_done():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.05)
