"""Flushes the caches that a program drops, or still has when it ends.

Nothing can catch an exception at those moments, so lost writes make the process exit with 1.
"""

from __future__ import annotations

import atexit
import logging
import os
import sys
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ._native import Cache

# Weak, because a finalizer holds its native cache until it has run.
_finalizers: weakref.WeakKeyDictionary[object, weakref.finalize[[Cache, int], object]] = weakref.WeakKeyDictionary()
_processes_with_losses: set[int] = set()


def flush_at_end(owner: object, cache: Cache) -> Callable[[], object]:
    """Flushes `cache` when `owner` is collected or the program ends. Returns the function that cancels that."""
    finalizer = weakref.finalize(owner, _flush, cache, os.getpid())
    finalizer.atexit = False
    _finalizers[owner] = finalizer
    return finalizer.detach


def _flush(cache: Cache, process: int) -> None:
    # A forked child must not end what its parent still uses.
    if process != os.getpid():
        return
    try:
        cache.flush().wait()
    except Exception as error:
        _processes_with_losses.add(process)
        logging.getLogger("kvorum").error("a cache has lost writes, so this program will exit with 1: %s", error)


@atexit.register
def _flush_all() -> None:
    for finalizer in list(_finalizers.values()):
        # `weakref` may have run its own exit handler already, after which a finalizer does nothing.
        if pending := finalizer.detach():
            _, _, arguments, _ = pending
            _flush(*arguments)
    if os.getpid() not in _processes_with_losses:
        return
    logging.shutdown()
    for stream in (sys.stdout, sys.stderr):
        with suppress(AttributeError, OSError, ValueError):
            stream.flush()
    # An exit handler has no other way to change the exit code.
    os._exit(1)
