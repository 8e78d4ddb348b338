"""Compares the client's call rate with that of bare grpcio stubs on one local node. `scripts/python bench` runs it.

The stubs are set up as generated code does it, on a default channel. The target applies to stubs that make the same calls as the
client. Minimal calls, without a request id, cluster id or deadline, are shown too. The three sides alternate in short rounds, and
a ratio is the median over adjacent rounds, so that other load affects all sides alike.
"""

import asyncio
import itertools
import sys
from statistics import median
from time import perf_counter

import grpc

from kontiki_kv import Client, aio
from kontiki_kv._proto import kv_pb2 as pb
from kontiki_kv.testing import start_node

KEY, VALUE = b"user/0000007", bytes(100)
TARGET, SECONDS_PER_CASE, CALLS_PER_TASK = 0.9, 2.5, 3
NO_PROXY = [("grpc.enable_http_proxy", 0)]


def stub(channel, name):
    request, response = getattr(pb, f"{name}Request"), getattr(pb, f"{name}Response")
    return channel.unary_unary(f"/kontiki.v1.Kv/{name}", request.SerializeToString, response.FromString, _registered_method=True)


async def cases(channel, client, tasks):
    get, put, write, open_session = (stub(channel, name) for name in ("Get", "Put", "Write", "OpenSession"))
    opened = await open_session(pb.OpenSessionRequest()) if tasks else open_session(pb.OpenSessionRequest())
    session, sequences, metadata = opened.session, itertools.count(1), (("kontiki-cluster", opened.header.token.cluster_id),)

    def same_put():
        request, sequence = pb.WriteRequest(after_version=session.opened), next(sequences)
        op, request_id = request.ops.add().put, request.request_id
        op.key, op.value = KEY, VALUE
        request_id.session.CopyFrom(session)
        # With several tasks, only the writes of earlier rounds are known to be answered.
        request_id.sequence = sequence
        request_id.acknowledged_below = sequence - (sequence - 1) % (CALLS_PER_TASK * tasks) if tasks > 1 else sequence
        return write(request, timeout=10, metadata=metadata)

    def same_get():
        return get(pb.GetRequest(key=KEY), timeout=10, metadata=metadata)

    yield "put", lambda: client.put(KEY, VALUE), same_put, lambda: put(pb.PutRequest(key=KEY, value=VALUE))
    yield "get", lambda: client.get(KEY), same_get, lambda: get(pb.GetRequest(key=KEY))


async def rate(call, tasks):
    """Returns the calls per second of one round. With no tasks, the calls block."""
    calls = CALLS_PER_TASK if tasks > 1 else 16

    async def repeat():
        for _ in range(calls):
            await call()

    started = perf_counter()
    if tasks:
        await asyncio.gather(*(repeat() for _ in range(tasks)))
    else:
        for _ in range(calls):
            call()
    return calls * max(tasks, 1) / (perf_counter() - started)


async def compare(label, channel, client, tasks):
    ratios = []
    async for name, *sides in cases(channel, client, tasks):
        rates, end = ([], [], []), perf_counter() + SECONDS_PER_CASE
        while perf_counter() < end:
            for side in (0, 1, 2, 1, 0, 2):
                rates[side].append(await rate(sides[side], tasks))
        same, minimal = (median(ours / bare for ours, bare in zip(rates[0], other, strict=True)) for other in rates[1:])
        ratios.append(same)
        print(f"| {label} | {name} | {median(rates[0]):,.0f} | {same:.2f} | {minimal:.2f} |")
    return ratios


async def main(address):
    print("| caller | call | per second | ratio to the same calls | ratio to minimal calls |\n|---|---|---:|---:|---:|")
    with grpc.insecure_channel(address, NO_PROXY) as channel, Client(address) as client:
        ratios = await compare("blocking", channel, client, 0)
    async with grpc.aio.insecure_channel(address, NO_PROXY) as channel, aio.Client(address) as client:
        ratios += await compare("asyncio, 1 task", channel, client, 1)
        ratios += await compare("asyncio, 32 tasks", channel, client, 32)
    return min(ratios)


if __name__ == "__main__":
    with start_node() as node:
        lowest = asyncio.run(main(node.address))
    sys.exit(f"the lowest ratio is {lowest:.2f}, and the target {TARGET}" if lowest < TARGET else 0)
