"""Waiting that Ctrl-C and cancellation can end: for native operations, blocking or awaited, and for threads."""

from __future__ import annotations

import asyncio
import functools
import itertools
import threading
import time
import weakref
from collections.abc import Callable, Collection, Coroutine
from concurrent import futures
from concurrent.futures import Future
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, ParamSpec, Self, TypeVar

from ._native import Wakeups

if TYPE_CHECKING:
    from ._native import Op

P = ParamSpec("P")
T = TypeVar("T")
U = TypeVar("U")

POLL_INTERVAL = 0.04
"""How often a thread that waits for another runs signal handlers, and checks its scope."""


class _Reactor:
    """Wakes the tasks of one event loop whose operations can make progress."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.wakeups = Wakeups()
        self.waiters: dict[int, asyncio.Future[None]] = {}
        loop.add_reader(self.wakeups.fileno(), self._wake)

    def _wake(self) -> None:
        for token in self.wakeups.take():
            waiter = self.waiters.get(token)
            if waiter is not None and not waiter.done():
                waiter.set_result(None)


_reactors: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, _Reactor] = weakref.WeakKeyDictionary()
_tokens = itertools.count()


async def run(op: Op[T]) -> T:
    """Awaits an operation. Cancelling the task drops it."""
    loop, token = asyncio.get_running_loop(), next(_tokens)
    reactor = _reactors.get(loop) or _reactors.setdefault(loop, _Reactor(loop))
    try:
        while (done := op.poll(reactor.wakeups, token)) is None:
            reactor.waiters[token] = loop.create_future()
            await reactor.waiters[token]
        return done[0]
    finally:
        reactor.waiters.pop(token, None)
        op.cancel()


class Scope:
    """Work in other threads for one caller. Once the caller has left the `with` block, that work's waits raise."""

    def __init__(self) -> None:
        self._parent = _scope.get()
        self._is_left = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._is_left = True

    def run(self, work: Callable[[], T]) -> T:
        token = _scope.set(self)
        try:
            return work()
        finally:
            _scope.reset(token)

    def has_ended(self) -> bool:
        return self._is_left or (self._parent is not None and self._parent.has_ended())


_scope: ContextVar[Scope | None] = ContextVar("scope", default=None)


def _check_scope() -> None:
    scope = _scope.get()
    if scope is not None and scope.has_ended():
        raise asyncio.CancelledError


def pause(seconds: float) -> None:
    time.sleep(seconds)
    _check_scope()


def poll(running: Collection[Future[T]]) -> list[Future[T]]:
    """Waits up to `POLL_INTERVAL` for one of them to end, and returns those that have, in their order."""
    ended = futures.wait(running, POLL_INTERVAL, futures.FIRST_COMPLETED).done
    _check_scope()
    return [future for future in running if future in ended]


def settle(future: Future[T], work: Callable[[], T]) -> None:
    try:
        future.set_result(work())
    except BaseException as error:  # noqa: BLE001
        future.set_exception(error)


def spawn(work: Callable[[], T]) -> Future[T]:
    """Runs `work` in a thread that does not delay the interpreter's exit."""
    future: Future[T] = Future()
    threading.Thread(target=settle, args=(future, work), name="kvorum", daemon=True).start()
    return future


def named(call: Callable[P, T], start: Callable[..., object]) -> Callable[P, T]:
    functools.update_wrapper(call, start)
    call.__name__ = call.__qualname__ = start.__name__.lstrip("_")
    return call


def blocking(start: Callable[P, Op[T]]) -> Callable[P, T]:
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        return start(*args, **kwargs).wait()

    return named(call, start)


def awaitable(start: Callable[P, Op[T]]) -> Callable[P, Coroutine[Any, Any, T]]:
    async def call(*args: P.args, **kwargs: P.kwargs) -> T:
        return await run(start(*args, **kwargs))

    return named(call, start)


def in_thread(function: Callable[P, T]) -> Callable[P, Coroutine[Any, Any, T]]:
    async def call(*args: P.args, **kwargs: P.kwargs) -> T:
        with Scope() as scope:
            return await asyncio.to_thread(scope.run, functools.partial(function, *args, **kwargs))

    return named(call, function)


def wrapped(wrap: Callable[[T], U], function: Callable[P, T]) -> Callable[P, U]:
    def call(*args: P.args, **kwargs: P.kwargs) -> U:
        return wrap(function(*args, **kwargs))

    return named(call, function)
