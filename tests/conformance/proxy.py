"""A TCP proxy in front of each node. Its faults are triggered by the bytes that pass, never by time."""

import asyncio
import math
import threading
from contextlib import suppress
from functools import partial

POISON = "<the reply to this request is lost>"


class Proxy:
    def __init__(self, nodes):
        self.struck = None
        """The address of the node at which the current fault last dropped something."""
        self._loses_replies, self._budget = False, math.inf
        self._servers, self._writers = [], {}
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, daemon=True).start()
        self.addresses = {node: self._run(self._listen(node)) for node in nodes}

    def lose_replies(self):
        """Makes each connection drop everything from its node, once it has delivered a request that contains `POISON`."""
        self.struck, self._loses_replies = None, True

    def stall_after(self, size):
        """Drops everything from the nodes after this many more bytes."""
        self.struck, self._budget = None, size

    def heal(self, *, spare=None):
        """Ends the fault for new connections, and resets the existing ones, except for those to the node `spare`."""
        self._run(self._heal(spare))

    def close(self):
        self._run(self._close())
        self._loop.call_soon_threadsafe(self._loop.stop)

    def _run(self, work):
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    async def _heal(self, spare):
        self._loses_replies, self._budget = False, math.inf
        for writer, node in self._writers.items():
            if node != spare:
                writer.transport.abort()

    async def _close(self):
        for server in self._servers:
            server.close()
        while others := asyncio.all_tasks() - {asyncio.current_task()}:
            await self._heal(None)
            await asyncio.wait(others, timeout=0.1)

    async def _listen(self, node):
        self._servers.append(await asyncio.start_server(partial(self._serve, node), "127.0.0.1", 0))
        return f"127.0.0.1:{self._servers[-1].sockets[0].getsockname()[1]}"

    async def _serve(self, node, from_client, to_client):
        try:
            from_node, to_node = await asyncio.open_connection(*node.split(":"))
        except OSError:
            to_client.close()
            return
        self._writers |= {to_client: node, to_node: node}
        is_deaf, recent = False, b""

        def upstream(data):
            nonlocal is_deaf, recent
            recent = recent[1 - len(POISON) :] + data
            if self._loses_replies and POISON.encode() in recent:
                is_deaf, self.struck = True, node
            return data

        def downstream(data):
            nonlocal is_deaf
            self._budget -= len(data)
            if self._budget < 0:
                is_deaf, self.struck = True, node
            return b"" if is_deaf else data

        await asyncio.gather(self._pump(from_client, upstream, to_node), self._pump(from_node, downstream, to_client))

    async def _pump(self, reader, fault, writer):
        with suppress(OSError):
            while data := await reader.read(1 << 16):
                writer.write(fault(data))
                await writer.drain()
        del self._writers[writer]
        writer.close()
