"""Turns a function that starts a native operation into one that blocks, or into a coroutine function."""

from __future__ import annotations

import asyncio
import functools
import itertools
import weakref
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from ._native import Wakeups

if TYPE_CHECKING:
    from ._native import Op

P = ParamSpec("P")
T = TypeVar("T")
U = TypeVar("U")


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


def _named(call: Callable[P, T], start: Callable[..., object]) -> Callable[P, T]:
    functools.update_wrapper(call, start)
    call.__name__ = call.__qualname__ = start.__name__.lstrip("_")
    return call


def blocking(start: Callable[P, Op[T]]) -> Callable[P, T]:
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        return start(*args, **kwargs).wait()

    return _named(call, start)


def awaitable(start: Callable[P, Op[T]]) -> Callable[P, Coroutine[Any, Any, T]]:
    async def call(*args: P.args, **kwargs: P.kwargs) -> T:
        return await run(start(*args, **kwargs))

    return _named(call, start)


def in_thread(function: Callable[P, T]) -> Callable[P, Coroutine[Any, Any, T]]:
    async def call(*args: P.args, **kwargs: P.kwargs) -> T:
        return await asyncio.to_thread(function, *args, **kwargs)

    return _named(call, function)


def wrapped(wrap: Callable[[T], U], function: Callable[P, T]) -> Callable[P, U]:
    def call(*args: P.args, **kwargs: P.kwargs) -> U:
        return wrap(function(*args, **kwargs))

    return _named(call, function)


def wrapped_async(
    wrap: Callable[[T], U], function: Callable[P, Coroutine[Any, Any, T]]
) -> Callable[P, Coroutine[Any, Any, U]]:
    async def call(*args: P.args, **kwargs: P.kwargs) -> U:
        return wrap(await function(*args, **kwargs))

    return _named(call, function)
