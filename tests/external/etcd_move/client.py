"""The Python clients of tests/external/etcd_move_drill.py, which describes a round. The first argument names the library.

Neither library changes its node or renews its token, so this program connects to the next node after each failure.
"""

import asyncio
import itertools
import os
import sys
from pathlib import Path
from typing import Any

import aetcd  # type: ignore[import-not-found]
import etcd3gw  # type: ignore[import-not-found]
import grpc

NAME, PASSWORD = sys.argv[1], os.environ["PASSWORD"]
DATA, HELD, OUTSIDE = f"/{NAME}/data".encode(), f"/{NAME}/held".encode(), b"/service/pg/leader"


def connect(url: str) -> Any:
    host, port = url.removeprefix("https://").split(":")
    if NAME == "aetcd":
        # aetcd has no option for TLS, so its function that opens the channel is replaced.
        trusted = grpc.ssl_channel_credentials(Path("ca.crt").read_bytes())
        aetcd.rpc.insecure_channel = lambda target, options: grpc.aio.secure_channel(target, trusted, options)
        return aetcd.Client(host, int(port), NAME, PASSWORD, timeout=10)
    # etcd3gw has no option for a password, so the token becomes a header of its session.
    client = etcd3gw.client(host, int(port), protocol="https", ca_cert="ca.crt", timeout=10)
    login = client.post(client.get_url("/auth/authenticate"), json={"name": NAME, "password": PASSWORD})
    client.session.headers["Authorization"] = login["token"]
    return client


async def round_of_etcd3gw(client: Any, value: str) -> str:
    previous = client.get(DATA) or [b"none"]
    events, cancel = client.watch(DATA)
    client.put(DATA, value)
    watched = next(events)["kv"]["value"]
    cancel()
    held = client.get(HELD, metadata=True)
    lease = etcd3gw.Lease(int(held[0][1]["lease"]), client) if held else client.lease(30)
    client.put(HELD, "", lease)
    lease.refresh()
    try:
        outside = f"allowed {client.get(OUTSIDE)}"
    except etcd3gw.exceptions.Etcd3Exception as error:
        outside = repr(error.detail_text)
    return f"ok {previous[0].decode()} {watched.decode()} {lease.id} {outside}"


async def round_of_aetcd(client: Any, value: str) -> str:
    previous = await client.get(DATA)
    watch = await client.watch(DATA)
    await client.put(DATA, value.encode())
    watched = (await anext(aiter(watch))).kv.value
    await watch.cancel()
    held = await client.get(HELD)
    lease = held.lease if held else (await client.lease(30)).id
    await client.put(HELD, b"", lease)
    await client.refresh_lease(lease)
    try:
        outside = f"allowed {await client.get(OUTSIDE)}"
    except aetcd.ClientError as error:
        outside = repr(error)
    return f"ok {previous.value.decode() if previous else 'none'} {watched.decode()} {lease} {outside}"


async def main() -> None:
    urls, client = itertools.cycle(sys.argv[2:]), None
    play = round_of_aetcd if NAME == "aetcd" else round_of_etcd3gw
    while value := (await asyncio.to_thread(sys.stdin.readline)).strip():
        try:
            client = client or connect(next(urls))
            print(await asyncio.wait_for(play(client, value), 10), flush=True)
        except Exception as error:
            print(f"failed {error!r} {getattr(error, 'detail_text', '')!r}", flush=True)
            client = None


asyncio.run(main())
