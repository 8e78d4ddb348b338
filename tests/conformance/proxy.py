"""A TCP proxy in front of each node. Its faults are triggered by the bytes that pass, never by time."""

import asyncio
import math
import os
import socket
import struct
import threading
from contextlib import suppress
from functools import cache, partial
from pathlib import Path

POISON = "<the reply to this request is lost>"
_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST = 4, 20, 1


def _find_socket(local, remote):
    """Returns Linux's name for a socket, by sock_diag(7). Busy nodes reconnect faster than /proc/net/tcp can be read."""
    request = struct.pack("=BB2xi", socket.AF_INET, socket.IPPROTO_TCP, -1)
    request += struct.pack("!HH16s16s4xq", local[1], remote[1], socket.inet_aton(local[0]), socket.inet_aton(remote[0]), -1)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(struct.pack("=IHH8x", 16 + len(request), _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST) + request)
        kind, inode = struct.unpack_from("=4xH78xI", kernel.recv(4096).ljust(88))
    return f"socket:[{inode}]" if kind == _SOCK_DIAG_BY_FAMILY else None


def _has_socket(pid, name):
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            if os.readlink(link) == name:
                return True
    return False


class Proxy:
    def __init__(self, nodes, *, can_cut=False):
        self._can_cut, self._finds_sockets = can_cut, False
        self.struck = None
        """The address of the node at which the current fault last dropped something."""
        self._loses_replies, self._budget, self._is_cut = False, math.inf, None
        self._servers, self._writers = [], {}
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, daemon=True).start()
        self.addresses = {node: self._run(self._listen(lambda node=node: node)) for node in nodes}

    def add_balancer(self, choose):
        """Returns an address at which each new connection goes to the node that `choose` returns."""
        return self._run(self._listen(choose))

    def add_hosts(self, port):
        """Gives each node an IP address of its own with this port, as behind a DNS name, and returns those addresses."""
        hosts = {node: f"127.0.0.{number}" for number, node in enumerate(self.addresses, 2)}
        for node, host in hosts.items():
            self._run(self._listen(lambda node=node: node, host, port))
        return hosts

    def cut_off(self, node, pid):
        """Drops everything on the connections to this node, and on those that its process has opened."""
        assert self._finds_sockets, "the kernel lacks the module tcp_diag"
        self._is_cut = cache(lambda target, source: target == node or _has_socket(pid, source))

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
        self._loses_replies, self._budget, self._is_cut = False, math.inf, None
        for writer, node in self._writers.items():
            if node != spare:
                writer.transport.abort()

    async def _close(self):
        for server in self._servers:
            server.close()
        while others := asyncio.all_tasks() - {asyncio.current_task()}:
            await self._heal(None)
            await asyncio.wait(others, timeout=0.1)

    async def _listen(self, choose, host="127.0.0.1", port=0):
        self._servers.append(await asyncio.start_server(partial(self._serve, choose), host, port))
        return f"{host}:{self._servers[-1].sockets[0].getsockname()[1]}"

    async def _serve(self, choose, from_client, to_client):
        node, source = choose(), None
        if self._can_cut and (peer := to_client.get_extra_info("peername")):
            source = _find_socket(peer, to_client.get_extra_info("sockname"))
            self._finds_sockets |= source is not None
        try:
            from_node, to_node = await asyncio.open_connection(*node.split(":"))
        except OSError:
            to_client.close()
            return
        self._writers |= {to_client: node, to_node: node}
        is_deaf, recent = False, b""

        def is_cut():
            return self._is_cut and self._is_cut(node, source)

        def upstream(data):
            nonlocal is_deaf, recent
            recent = recent[1 - len(POISON) :] + data
            if self._loses_replies and POISON.encode() in recent:
                is_deaf, self.struck = True, node
            return b"" if is_cut() else data

        def downstream(data):
            nonlocal is_deaf
            self._budget -= len(data)
            if self._budget < 0:
                is_deaf, self.struck = True, node
            return b"" if is_deaf or is_cut() else data

        await asyncio.gather(self._pump(from_client, upstream, to_node), self._pump(from_node, downstream, to_client))

    async def _pump(self, reader, fault, writer):
        with suppress(OSError):
            while data := await reader.read(1 << 16):
                writer.write(fault(data))
                await writer.drain()
        del self._writers[writer]
        writer.close()
