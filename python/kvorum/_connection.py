"""Connections for Arrow Flight: choosing a node, waiting for it, and moving on to the next.

pyarrow's calls cannot be interrupted, and their deadline would also end a healthy long read. So each runs in a thread,
while the caller waits for it and checks that the node still answers.
"""

from __future__ import annotations

import base64
import ipaddress
import threading
import time
from collections.abc import Callable, Sequence
from concurrent import futures
from concurrent.futures import Future
from contextlib import ExitStack
from functools import partial
from queue import SimpleQueue
from typing import Self, TypeVar

from pyarrow import flight

from . import errors
from ._settings import Settings, seconds
from ._status import FLIGHT_ERRORS, Trailers
from ._wait import POLL_INTERVAL, pause, poll, settle, spawn

T = TypeVar("T")

_HEDGE_DELAY = 0.25
"""How long a node may take to answer before the next one is tried too."""

_TIMEOUT_MIN = 2.0
"""Each call connects and signs in anew, which a timeout that was chosen for gets may not allow for."""

_PROBE_INTERVAL = 0.5
_RESTARTS_MAX = 3
_RETRY_DELAY = 0.1

_CHANNEL_OPTIONS = [
    # Like the native client, connect directly.
    ("grpc.enable_http_proxy", 0),
    # Pings end the calls that were abandoned on a silent node, and with them their threads.
    ("grpc.keepalive_time_ms", 5_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.http2.ping_timeout_ms", 10_000),
    ("grpc.http2.max_pings_without_data", 0),
    # Otherwise a retry inherits the back-off of a connection that failed.
    ("grpc.use_local_subchannel_pool", 1),
]


def _timeout_of(settings: Settings) -> float:
    return max(seconds(settings.timeout), _TIMEOUT_MIN)


def _is_loopback(address: str) -> bool:
    host = address.rpartition(":")[0].strip("[]")
    try:
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def _headers(settings: Settings) -> list[tuple[bytes, bytes]]:
    if settings.token is not None:
        return [(b"authorization", b"Bearer " + settings.token.encode())]
    if settings.login is not None:
        return [(b"authorization", b"Basic " + base64.b64encode(":".join(settings.login).encode()))]
    return []


def _permitted(settings: Settings, addresses: Sequence[str]) -> list[str]:
    """The addresses that the credentials may be sent to."""
    if settings.ca is not None or not _headers(settings):
        return list(addresses)
    permitted = [address for address in addresses if _is_loopback(address)]
    if not permitted:
        raise errors.Denied(f"credentials are not sent to {addresses[0]} without TLS: connect with ca=")
    return permitted


class Connection:
    """A connection to one node, for one Flight call. The steps of that call run in order, in a thread of its own."""

    def __init__(self, settings: Settings, address: str) -> None:
        self.address = address
        self.answered_at = time.monotonic()
        """When the node last showed that it is alive."""
        self.trailers = Trailers()
        chain, key = settings.identity or (None, None)
        self.client = flight.FlightClient(
            f"{'grpc+tcp' if settings.ca is None else 'grpc+tls'}://{address}",
            tls_root_certs=settings.ca,
            cert_chain=chain,
            private_key=key,
            generic_options=_CHANNEL_OPTIONS,
            middleware=[self.trailers],
        )
        self.options = flight.FlightCallOptions(headers=_headers(settings))
        self.cleanup = ExitStack()
        """Runs after the last step. Only steps add to it."""
        self.cleanup.callback(self.client.close)
        self._settings = settings
        self._timeout = _timeout_of(settings)
        self._steps: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        threading.Thread(target=self._run_steps, name="kvorum-flight", daemon=True).start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error: object, *_: object) -> None:
        # A thread that is still in pyarrow when the interpreter exits can abort it. After an error the node may be
        # silent, so the wait is short.
        futures.wait([self.close()], self._timeout if error is None else POLL_INTERVAL)

    def close(self) -> Future[None]:
        closed = self.start(self.cleanup.close)
        self._steps.put(None)
        return closed

    def start(self, step: Callable[[], T]) -> Future[T]:
        future: Future[T] = Future()
        self._steps.put(partial(settle, future, step))
        return future

    def call(self, step: Callable[[], T]) -> T:
        """Waits for a step for as long as the node answers probes."""
        future = self.start(step)
        probe: Future[None] | None = None
        # Summed and not read from a clock, so that a pause of this process is not blamed on the node.
        silence = 0.0
        while not poll([future]):
            silence += POLL_INTERVAL
            if probe is not None and probe.done():
                if not isinstance(probe.exception(), flight.FlightUnavailableError | flight.FlightTimedOutError):
                    self.answered_at = time.monotonic()
                    silence = 0.0
                probe = None
            if silence >= self._timeout:
                raise errors.Unavailable(f"{self.address} answered nothing for {self._timeout:g} s")
            if probe is None and silence >= _PROBE_INTERVAL:
                probe = spawn(self.probe)
        return self.result(future)

    def result(self, future: Future[T]) -> T:
        """The result of a step that has ended."""
        try:
            result = future.result()
        except FLIGHT_ERRORS as error:
            raise self.trailers.translate(error) from None
        self.answered_at = time.monotonic()
        return result

    def probe(self) -> None:
        """The cheapest call that every user may make. Its deadline only frees its thread, after the wait has ended."""
        options = flight.FlightCallOptions(timeout=self._timeout + 1, headers=_headers(self._settings))
        list(self.client.list_flights(b"", options))

    def _run_steps(self) -> None:
        while step := self._steps.get():
            step()


def _connect(settings: Settings, addresses: Sequence[str], within: float) -> Connection:
    """The first node that answers. Each address has a head start on the next."""
    started = time.monotonic()
    racing: dict[Future[None], Connection] = {}
    failures: list[errors.KvorumError] = []
    try:
        while len(failures) < len(addresses):
            elapsed = time.monotonic() - started
            if elapsed > within:
                silent = ", ".join(connection.address for connection in racing.values())
                raise errors.Unavailable(f"no node answered for {_timeout_of(settings):g} s: tried {silent}")
            due = len(failures) + 1 + int(elapsed / _HEDGE_DELAY)
            for address in addresses[len(failures) + len(racing) : due]:
                connection = Connection(settings, address)
                racing[connection.start(connection.probe)] = connection
            for probe in poll(list(racing)):
                try:
                    racing[probe].result(probe)
                    return racing.pop(probe)
                except (errors.Unavailable, errors.Throttled) as failure:
                    racing.pop(probe).close()
                    failures.append(failure)
        raise failures[0]
    finally:
        for connection in racing.values():
            connection.close()


def on_any(settings: Settings, addresses: Sequence[str], attempt: Callable[[Connection], T]) -> T:
    """Makes `attempt`, which closes its connection, on one node after another until it succeeds or time is up."""
    addresses = _permitted(settings, addresses)
    timeout = _timeout_of(settings)
    deadline = time.monotonic() + timeout
    failed: list[str] = []
    failure: errors.KvorumError | None = None
    while True:
        left = deadline - time.monotonic()
        candidates = [address for address in addresses if address not in failed]
        if left > 0:
            candidates += dict.fromkeys(failed)
        if failure is not None and not candidates:
            raise failure
        connection = None
        try:
            connection = _connect(settings, candidates, max(left, _TIMEOUT_MIN))
            return attempt(connection)
        except (errors.Unavailable, errors.Throttled) as error:
            # What happened to an attempt says more than a node that could not be reached afterwards.
            if failure is None or connection is not None:
                failure = error
        is_retry_due = False
        if connection is not None:
            failed.append(connection.address)
            if failure.reason in ("", "DRAINING") and len(failed) <= _RESTARTS_MAX:
                # The node was lost, perhaps after a long healthy read, whose time does not count.
                deadline = connection.answered_at + timeout
                is_retry_due = True
            else:
                # The node has waited for the shard itself, but it may be the only one that is cut off from it.
                is_retry_due = len(failed) == 1
        if not is_retry_due:
            pause(_RETRY_DELAY)
            if time.monotonic() >= deadline:
                raise failure
