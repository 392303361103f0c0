"""A TCP relay on loopback that delays the links between a benchmark's nodes."""

import asyncio
import selectors
import socket
import statistics
import threading
import time


class Relay:
    """Delays each direction by half of `round_trip_seconds`, which may be changed at any time."""

    def __init__(self, round_trip_seconds: float) -> None:
        self.round_trip_seconds = round_trip_seconds
        # epoll would round each delay up to a whole millisecond.
        self.loop = asyncio.SelectorEventLoop(selectors.SelectSelector())
        threading.Thread(target=self.loop.run_forever, daemon=True).start()

    def open(self, port: int) -> int:
        """Returns a port that passes TCP on to `port` with the delay, and gossip without one."""
        return asyncio.run_coroutine_threadsafe(self._listen(port), self.loop).result()

    def measure(self, echoes: int = 25) -> float:
        """The median round trip in seconds, which includes the relay's own work and late timers."""
        seconds = []
        with (
            socket.create_server(("127.0.0.1", 0)) as listener,
            socket.create_connection(("127.0.0.1", self.open(listener.getsockname()[1]))) as near,
            listener.accept()[0] as far,
        ):
            for _ in range(echoes):
                started = time.monotonic()
                near.sendall(b"x")
                far.sendall(far.recv(1))
                near.recv(1)
                seconds.append(time.monotonic() - started)
        return statistics.median(seconds)

    async def _listen(self, port: int) -> int:
        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            try:
                far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port)
            except OSError:
                writer.close()
                return
            await asyncio.gather(self._copy(reader, far_writer), self._copy(far_reader, writer))

        address = (await asyncio.start_server(serve, "127.0.0.1", 0)).sockets[0].getsockname()
        gossip = socket.socket(type=socket.SOCK_DGRAM)
        gossip.bind(address)
        self.loop.add_reader(gossip, lambda: gossip.sendto(gossip.recv(1 << 16), ("127.0.0.1", port)))
        return int(address[1])

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        due = 0.0
        while True:
            try:
                data = await reader.read(1 << 16)
            except OSError:
                data = b""
            # Strictly rising, so that bytes stay in order when the delay falls.
            due = max(due + 1e-6, self.loop.time() + self.round_trip_seconds / 2)
            if not data:
                self.loop.call_at(due, writer.close)
                return
            self.loop.call_at(due, writer.write, data)
