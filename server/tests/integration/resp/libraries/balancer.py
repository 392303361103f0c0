"""A TCP load balancer: each connection goes to the next node that accepts it."""

import asyncio
import itertools
import threading
from contextlib import suppress


async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(OSError):
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()
    writer.close()


def start(nodes: list[str]) -> str:
    """Serves in a background thread, and returns its address."""
    turns = itertools.count()

    async def serve(client_reader: asyncio.StreamReader, client_writer: asyncio.StreamWriter) -> None:
        first = next(turns) % len(nodes)
        for node in nodes[first:] + nodes[:first]:
            try:
                node_reader, node_writer = await asyncio.open_connection(*node.split(":"))
            except OSError:
                continue
            await asyncio.gather(forward(client_reader, node_writer), forward(node_reader, client_writer))
            break
        client_writer.close()

    loop = asyncio.new_event_loop()
    server = loop.run_until_complete(asyncio.start_server(serve, "127.0.0.1", 0))
    threading.Thread(target=loop.run_forever, daemon=True).start()
    return f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
