"""Lets the suite drive the Python client: `python_driver.py blocking|asyncio|without-request-ids`.

The last is a blocking client that is broken on purpose, to show that the suite notices.
"""

import asyncio
import inspect
import json
import socket
import sys

from kontiki_kv import Batch, Client, KontikiError, Tls, _session, aio


async def done(result):
    return await result if inspect.isawaitable(result) else result


def text(data):
    return None if data is None else data.decode()


class Commands:
    def __init__(self, is_async):
        self.is_async = is_async

    async def connect(self, proxies, timeout_ms, tls=None, hosts=None):
        if hosts:
            socket.getaddrinfo = lambda _name, port, *_, **__: [(0, 0, 0, "", (host, port)) for host in hosts]
        kind = aio.Client if self.is_async else Client
        self.client = kind(proxies.values(), timeout=timeout_ms / 1000, tls=tls and Tls(**tls))

    async def timeout(self, timeout_ms):
        self.client = self.client.with_timeout(timeout_ms / 1000)

    async def namespace(self, name):
        self.client = await done(self.client.namespace(name))

    async def get(self, key):
        row = await done(self.client.get(key))
        return row and text(row.value)

    async def scan(self, prefix):
        scan = self.client.scan(prefix)
        rows = [row async for row in scan] if self.is_async else scan
        return [[text(row.key), text(row.value)] for row in rows]

    async def add(self, key, delta):
        return await done(self.client.add(key, delta))

    async def write(self, if_absent=(), guarded=False, leased=False, put=(), add=(), delete=()):
        batch = Batch().guard(self.held) if guarded else Batch()
        for key in if_absent:
            batch.if_absent(key)
        for key in put:
            batch.put(key, put[key], lease=self.granted if leased else None)
        for key in add:
            batch.add(key, add[key])
        for key in delete:
            batch.delete(key)
        return str((await done(self.client.write(batch))).version)

    async def transfer(self, source, target, amount):
        def move(tx, *rows):
            has, had = (int(row.value) if row else 0 for row in rows)
            if has >= amount:
                tx.put(source, str(has - amount))
                tx.put(target, str(had + amount))
            return has >= amount

        async def body(tx):
            return move(tx, await tx.get(source), await tx.get(target))

        return await done(self.client.transact(body if self.is_async else lambda tx: move(tx, tx.get(source), tx.get(target))))

    async def watch(self, prefix, mark=None):
        self.updates = self.client.watch(prefix, after=mark and bytes.fromhex(mark))

    async def next(self):
        update = await anext(self.updates) if self.is_async else next(self.updates)
        return {"events": [[text(event.key), text(event.value)] for event in update.events], "mark": update.mark.hex()}

    async def lease(self, at, ttl_ms):
        self.granted = await done(self.client.lease(at, ttl=ttl_ms / 1000))

    async def revoke(self):
        await done(self.granted.revoke())

    async def lock(self, name, ttl_ms):
        self.held = await done(self.client.lock(name, ttl=ttl_ms / 1000))
        return str(self.held.number)

    async def lost(self):
        await done(self.held.wait_lost())

    async def unlock(self):
        await done(self.held.release())


async def main(flavour):
    if flavour == "without-request-ids":
        _session._Session.begin = lambda *_: _session._Write(1, 0)
    commands = Commands(flavour == "asyncio")
    while line := await asyncio.to_thread(sys.stdin.readline):
        fields = json.loads(line)
        try:
            answer = {"ok": await getattr(commands, fields.pop("op"))(**fields)}
        except KontikiError as error:
            answer = {"error": error.kind, "message": str(error)}
        print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
