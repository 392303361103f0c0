"""What `Client.close` ends: the objects that keep a client's connections open, or renew something in the background."""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypeVar

from ._wait import named

if TYPE_CHECKING:
    from ._native import Op

N = TypeVar("N")
P = ParamSpec("P")
T = TypeVar("T")
R = TypeVar("R", bound="Resource[Any]")


def closed_error() -> RuntimeError:
    return RuntimeError("this client is closed: connect again")


class Resource(Generic[N]):
    """Holds a native object until the client is closed."""

    _ends_first = False

    def __init__(self, native: N) -> None:
        self._held: N | None = native

    @property
    def _native(self) -> N:
        native = self._held
        if native is None:
            raise closed_error()
        return native

    def _end(self) -> Op[None] | None:
        """Stops its background work, and returns the call that tells the cluster, if there is one."""
        return None


class Resources:
    """The resources of one client. It does not keep them from being garbage collected."""

    def __init__(self) -> None:
        self._open: weakref.WeakSet[Resource[Any]] = weakref.WeakSet()
        self._process = os.getpid()
        self.is_closed = False

    def add(self, resource: R) -> R:
        # Added before the check, so that a concurrent `close` cannot miss it.
        self._open.add(resource)
        if self.is_closed:
            resource._held = None
            raise closed_error()
        return resource

    def close(self) -> list[Op[None]]:
        """Drops the native objects, and returns the calls that remain to be made, in their order."""
        self.is_closed = True
        resources = []
        while True:
            try:
                resources.append(self._open.pop())
            except KeyError:
                break
        calls = []
        for resource in sorted(resources, key=lambda resource: not resource._ends_first):
            # A forked child must not end what its parent still uses.
            if self._process == os.getpid() and resource._held is not None and (call := resource._end()):
                calls.append(call)
            resource._held = None
        return calls


def _resources_of(owner: Any) -> Resources:
    resources: Resources = owner._resources
    return resources


def owned(wrap: Callable[[T], R], method: Callable[P, T]) -> Callable[P, R]:
    """Wraps the result of a method of a client or a keyspace as a resource of that client."""

    def call(*args: P.args, **kwargs: P.kwargs) -> R:
        return _resources_of(args[0]).add(wrap(method(*args, **kwargs)))

    return named(call, method)


def owned_async(
    wrap: Callable[[T], R], method: Callable[P, Coroutine[Any, Any, T]]
) -> Callable[P, Coroutine[Any, Any, R]]:
    async def call(*args: P.args, **kwargs: P.kwargs) -> R:
        return _resources_of(args[0]).add(wrap(await method(*args, **kwargs)))

    return named(call, method)
