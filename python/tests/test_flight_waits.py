"""Flight calls that have to wait: for a node that is silent, and for one that is only slow."""

import asyncio
import os
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pyarrow as pa
import pytest
from pyarrow import flight

import kvorum
import kvorum.flight
from kvorum._settings import settings

TIMEOUT = 3
# Generous, and well below the 15 s after which gRPC's own pings end a call.
DEADLINE = 10
LARGE = pa.table({"_key": range(16), "text": ["x" * 250_000] * 16})


class Proxy:
    """Stands for a node that stops answering, like a paused one, after `bytes_left` have passed."""

    def __init__(self, node: str) -> None:
        self.bytes_left = float("inf")
        self._node = node
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._sockets = [self._listener]
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        for each in self._sockets:
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
            each.close()

    def _accept(self) -> None:
        host, _, port = self._node.rpartition(":")
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                node = socket.create_connection((host, int(port)))
                self._sockets += [client, node]
                threading.Thread(target=self._copy, args=(client, node), daemon=True).start()
                threading.Thread(target=self._copy, args=(node, client), daemon=True).start()

    def _copy(self, source: socket.socket, target: socket.socket) -> None:
        with suppress(OSError):
            while (data := source.recv(1 << 16)) and self.bytes_left > 0:
                self.bytes_left -= len(data)
                target.sendall(data)


@pytest.fixture
def new_proxy(endpoints: list[str]) -> Iterator[Callable[[], Proxy]]:
    proxies: list[Proxy] = []

    def start() -> Proxy:
        proxies.append(Proxy(endpoints[0]))
        return proxies[-1]

    yield start
    for proxy in proxies:
        proxy.close()


@pytest.fixture(scope="module")
def large(create: Callable[..., kvorum.Keyspace]) -> str:
    keyspace = create()
    keyspace.load(LARGE)
    return keyspace.name


def test_silent_seed_is_replaced_by_a_discovered_node(new_proxy: Callable[[], Proxy], large: str) -> None:
    seed = new_proxy()
    keyspace = kvorum.connect(seed.address, timeout=30).keyspace(large)
    seed.bytes_left = 0
    assert keyspace.load(LARGE.slice(0, 1)) == 1
    assert keyspace.to_arrow(["_key"]).num_rows == 16


def test_calls_to_a_silent_node_end_after_the_handles_timeout(new_proxy: Callable[[], Proxy], large: str) -> None:
    def fails(call: Callable[[kvorum.Keyspace], object], after_bytes: int, error: type[Exception]) -> None:
        proxy = new_proxy()
        keyspace = kvorum.connect(proxy.address, routing="endpoints", timeout=60).keyspace(large, timeout=TIMEOUT)
        proxy.bytes_left = after_bytes
        with pytest.raises(error, match=f"for {TIMEOUT} s"):
            call(keyspace.session())

    cases = [
        (lambda keyspace: keyspace.to_arrow(), 0, kvorum.Unavailable),
        (lambda keyspace: keyspace.to_arrow(raw=True), 1 << 20, kvorum.Unavailable),
        (lambda keyspace: keyspace.load(LARGE), 0, kvorum.Unavailable),
        (lambda keyspace: keyspace.load(LARGE), 1 << 20, kvorum.OutcomeUnknown),
    ]
    with ThreadPoolExecutor(len(cases)) as threads:
        for case in [threads.submit(fails, *case) for case in cases]:
            case.result()


def test_read_starts_again_when_its_node_falls_silent(
    new_proxy: Callable[[], Proxy], large: str, endpoints: list[str]
) -> None:
    proxy = new_proxy()
    client = kvorum.connect([proxy.address, *endpoints[1:]], routing="endpoints", timeout=30)
    dataset = client.keyspace(large, timeout=TIMEOUT).dataset(raw=True)
    proxy.bytes_left = 1 << 20
    assert dataset.to_arrow().num_rows == 16


def test_ctrl_c_and_cancellation_end_the_wait(new_proxy: Callable[[], Proxy], large: str) -> None:
    def interrupt(call: Callable[[kvorum.Keyspace], object], after_bytes: int) -> None:
        proxy = new_proxy()
        keyspace = kvorum.connect(proxy.address, routing="endpoints", timeout=60).keyspace(large)
        proxy.bytes_left = after_bytes
        ctrl_c = threading.Timer(0.5, os.kill, (os.getpid(), signal.SIGINT))
        started = time.monotonic()
        try:
            with pytest.raises(KeyboardInterrupt):
                ctrl_c.start()
                call(keyspace)
        finally:
            ctrl_c.cancel()
        assert time.monotonic() - started < DEADLINE

    async def cancel() -> None:
        proxy = new_proxy()
        client = await kvorum.aio.connect(proxy.address, routing="endpoints", timeout=60)
        proxy.bytes_left = 1 << 20
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(client.keyspace(large).to_arrow(raw=True), 0.5)

    # A process that was started in the background ignores the signal.
    handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        interrupt(lambda keyspace: keyspace.dataset(), 0)
        interrupt(lambda keyspace: keyspace.to_arrow(raw=True), 1 << 20)
        interrupt(lambda keyspace: keyspace.load(LARGE), 1 << 20)
    finally:
        signal.signal(signal.SIGINT, handler)
    started = time.monotonic()
    # This also waits for the thread of the cancelled call.
    asyncio.run(cancel())
    assert time.monotonic() - started < DEADLINE


class SlowNode(flight.FlightServerBase):
    """Answers probes at once, and everything else after more than the timeout."""

    def list_flights(self, context: Any, criteria: bytes) -> list[flight.FlightInfo]:
        return []

    def get_flight_info(self, context: Any, descriptor: flight.FlightDescriptor) -> flight.FlightInfo:
        time.sleep(TIMEOUT + 1)
        return flight.FlightInfo(LARGE.schema, descriptor, [flight.FlightEndpoint(b"ticket", [])], -1, -1)

    def do_get(self, context: Any, ticket: flight.Ticket) -> flight.GeneratorStream:
        def batches() -> Iterator[pa.Table]:
            yield LARGE.slice(0, 1)
            time.sleep(TIMEOUT + 1)
            yield LARGE.slice(1, 1)

        return flight.GeneratorStream(LARGE.schema, batches())

    def do_put(self, context: Any, descriptor: flight.FlightDescriptor, reader: Any, writer: Any) -> None:
        time.sleep(TIMEOUT + 1)
        writer.write(pa.py_buffer(b'{"rows": %d}' % reader.read_all().num_rows))


def test_slow_calls_outlast_the_timeout_while_the_node_answers() -> None:
    with SlowNode("grpc://127.0.0.1:0") as node, ThreadPoolExecutor(3) as threads:
        connection = settings(f"127.0.0.1:{node.port}", timeout=TIMEOUT)
        plan = threads.submit(kvorum.flight.plan, connection, {})
        read = threads.submit(kvorum.flight.Shard(connection, b"ticket", connection.endpoints, "").read)
        load = threads.submit(kvorum.flight.load, connection, {}, LARGE, None, False)
        assert (len(plan.result().shards), read.result().num_rows, load.result()) == (1, 2, 16)
