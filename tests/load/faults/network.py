"""TCP proxies between named hosts, whose links can be cut.

A cut link closes nothing and responds to nothing. Its bytes arrive when it heals, as they do after retransmission.
"""

import asyncio
import contextlib
import threading
from collections.abc import Callable

from harness.cluster import free_address

CHUNK_BYTES = 64 << 10
HEAL_POLL_SECONDS = 0.02

# The hosts at its two ends.
type Link = frozenset[str]


class Network:
    """The proxies run in a thread of their own, until this process exits."""

    def __init__(self) -> None:
        self.is_cut: Callable[[Link], bool]
        self.heal()
        self.loop = asyncio.new_event_loop()
        threading.Thread(target=self.loop.run_forever, daemon=True).start()

    def heal(self) -> None:
        self.is_cut = lambda _: False

    def route(self, source: str, target: str, address: str) -> str:
        """The address at which the host `source` reaches `address` of the host `target`."""
        link = frozenset((source, target))
        front = free_address()
        listen = asyncio.start_server(lambda *near: self.forward(link, address, *near), *front.split(":"))
        asyncio.run_coroutine_threadsafe(listen, self.loop).result()
        return front

    async def forward(self, link: Link, to: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await self.until_open(link)
        with contextlib.closing(writer), contextlib.suppress(OSError):
            far_reader, far_writer = await asyncio.open_connection(*to.split(":"))
            await asyncio.gather(self.copy(link, reader, far_writer), self.copy(link, far_reader, writer))

    async def copy(self, link: Link, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            while chunk := await reader.read(CHUNK_BYTES):
                await self.until_open(link)
                writer.write(chunk)
                await writer.drain()
        # The end of the stream is held back too.
        await self.until_open(link)
        writer.close()

    async def until_open(self, link: Link) -> None:
        while self.is_cut(link):
            await asyncio.sleep(HEAL_POLL_SECONDS)
