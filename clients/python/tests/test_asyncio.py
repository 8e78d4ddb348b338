"""What only asyncio has: cancellation, and very many calls at once."""

import asyncio

import pytest

from kontiki_kv import KontikiError, aio


@pytest.fixture
def run(kontiki_node, kontiki_namespace):
    async def main(test):
        async with aio.Client(kontiki_node.address, timeout=120) as client:
            await asyncio.wait_for(test(await client.namespace(kontiki_namespace)), 300)

    return lambda test: asyncio.run(main(test))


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
        assert [row async for row in db.scan()] == []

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
