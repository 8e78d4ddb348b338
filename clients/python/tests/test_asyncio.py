"""What only asyncio has: cancellation, and very many calls at once."""

import asyncio
import socket
from contextlib import ExitStack, suppress

import pytest

from kontiki_kv import InvalidError, KontikiError, aio
from kontiki_kv.testing import start_node


@pytest.fixture
def run(kontiki_node, kontiki_namespace):
    async def main(test):
        async with aio.Client(kontiki_node.address, timeout=120) as client:
            await asyncio.wait_for(test(await client.namespace(kontiki_namespace)), 300)

    return lambda test: asyncio.run(main(test))


@pytest.fixture
def silent():
    """The address of a socket that accepts connections and never answers, like a frozen node."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield f"127.0.0.1:{server.getsockname()[1]}"


async def await_rows(db, count):
    while len([row async for row in db.scan()]) != count:
        await asyncio.sleep(0.01)


def test_more_writes_at_once_than_a_session_holds(run):
    async def test(db):
        assert sorted(await asyncio.gather(*(db.add("n") for _ in range(1200)))) == list(range(1, 1201))

    run(test)


def test_cancelled_write_blocks_no_other(run):
    async def test(db):
        opening, waiting = asyncio.create_task(db.add("a")), asyncio.create_task(db.add("b"))
        await asyncio.sleep(0)
        opening.cancel()
        assert await waiting == 1 and opening.cancelled()

    run(test)


def test_cancelled_waiter_leaves_the_queue(run):
    async def test(db):
        async with await db.lock("job", ttl=3600):
            waiter = asyncio.create_task(db.lock("job", ttl=3600))
            await await_rows(db, 2)
            waiter.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiter
        await await_rows(db, 0)

    run(test)


def test_outage_does_not_delay_cancellation():
    async def main(stack):
        async with aio.Client(stack.enter_context(start_node()).address, timeout=3600) as db:

            async def hold():
                async with await db.lock("job", ttl=3600):
                    await asyncio.Future()

            holder_and_waiter = [asyncio.create_task(hold()) for _ in range(2)]
            await await_rows(db, 2)
            stack.close()
            for task in holder_and_waiter:
                task.cancel()
            await asyncio.wait(holder_and_waiter, timeout=30)
            assert all(task.cancelled() for task in holder_and_waiter)

    with ExitStack() as stack:
        asyncio.run(main(stack))


def test_caller_with_a_short_timeout_leaves_a_frozen_node(kontiki_node, silent):
    async def main():
        async with aio.Client([silent, kontiki_node.address]) as db:
            db._scope.connection.node = 0
            for _ in range(15):  # gRPC itself gives up connecting after 20 s.
                with suppress(asyncio.TimeoutError):
                    return await asyncio.wait_for(db.get("absent"), 1)
            pytest.fail("the client stays with the frozen node")

    assert asyncio.run(main()) is None


def test_closing_fails_a_call_that_is_connecting(silent):
    async def main():
        async with aio.Client(silent, timeout=120) as db:
            call = asyncio.create_task(db.get("k"))
            await asyncio.sleep(0)
        await asyncio.wait([call])
        assert not call.cancelled() and "closed" in str(call.exception())

    asyncio.run(main())


def test_second_event_loop_is_rejected(kontiki_node):
    db = aio.Client(kontiki_node.address, timeout=120)
    asyncio.run(db.get("k"))
    with pytest.raises(InvalidError, match="another event loop"):
        asyncio.run(db.get("k"))
    asyncio.run(db.close())


def test_transaction_body_must_be_async(run):
    async def test(db):
        with pytest.raises(TypeError, match="async def"):
            await db.transact(lambda tx: tx.put("k", ""))

    run(test)


def test_watch_delivers_the_writes_before_its_first_read(run):
    async def test(db):
        await db.put("k", "before")
        watch = db.watch()
        await db.put("k", "after")
        await db.put("k", "later")
        async with watch:
            await db.put("k", "last")
            values = []
            while b"last" not in values:
                values += [event.value for event in (await anext(watch)).events]
        assert values == [b"after", b"later", b"last"]

    run(test)


def test_cancelled_read_of_a_watch_loses_nothing(run):
    async def test(db):
        async with db.watch() as watch:
            await anext(watch)
            for value in (b"1", b"2", b"3"):
                reading = asyncio.ensure_future(anext(watch))
                await asyncio.sleep(0)
                reading.cancel()
                await db.put("k", value)
                while not (events := (await anext(watch)).events):
                    pass
                assert [event.value for event in events] == [value]

    run(test)


def test_closing_fails_other_calls_without_cancelling_their_tasks(run):
    async def test(db):
        lock = await db.lock("job", ttl=3600)
        calls = [asyncio.create_task(db.lock("job", ttl=3600))]
        await await_rows(db, 2)

        async def write_forever():
            while True:
                await db.add("n")

        calls.append(asyncio.create_task(write_forever()))
        await asyncio.sleep(0)
        await db.close()
        for call in calls:
            with pytest.raises(KontikiError, match="closed"):
                await call
        assert lock.in_doubt

    run(test)
