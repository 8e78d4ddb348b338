"""Injects an exception or a cancellation at every point in turn. The client must stay usable, and leave nothing behind."""

import _thread
import asyncio
import gc
import itertools
import signal
import sys
import threading
from concurrent.futures import Future
from contextlib import ExitStack, suppress

import anyio
import pytest

from kontiki_kv import Batch, Client, ConditionFailedError, LockBusyError, _scan, _table, aio
from kontiki_kv.keys import pack
from kontiki_kv.testing import Node
from waiting import HOUR, PATIENCE, until


class TimeLimitError(Exception):
    """Like Celery's soft time limit, an ordinary exception."""


class Interrupter:
    """Raises where CPython runs signal handlers: at a function's start and after a built-in function, in any library.

    A point is a call stack. Each run is interrupted at the first point that is new, so no point is missed if timing varies.
    The points within the functions that `spared` names are left out.
    """

    def __init__(self, kind, spared=()):
        self.kind, self.spared, self.points = kind, spared, set()

    def interrupts(self, work):
        base, before = sys._getframe(), len(self.points)

        def handler(frame, event, function):
            # Python 3.14 can also raise just after `with mutex:` has acquired it, where no profile function is called.
            is_mutex = isinstance(getattr(function, "__self__", None), _thread.LockType) and event == "c_call"
            assert not is_mutex or function.__name__ != "__exit__", "the application's thread has held a mutex"
            if event not in ("call", "c_return") or frame is base or frame.f_code.co_name == "<genexpr>":
                return
            stack, caller = [event], frame
            while caller is not base:
                if caller.f_code.co_name in self.spared:
                    return
                stack += [caller.f_code, caller.f_lasti]
                caller = caller.f_back
            if tuple(stack) not in self.points:
                self.points.add(tuple(stack))
                raise self.kind

        try:
            sys.setprofile(handler)
            work()
        except self.kind:
            return True
        finally:
            sys.setprofile(None)
        assert len(self.points) == before, "the exception was swallowed"
        assert before > 20
        return False


@pytest.fixture(autouse=True)
def without_cycle_collection():
    """An idle program may never collect cycles, so nothing may depend on that."""
    gc.collect()
    gc.disable()
    yield
    gc.enable()


@pytest.fixture
def db(kontiki_client, kontiki_node, kontiki_namespace):
    """A client of which no lock, lease or thread may remain, even before it is closed."""
    before = {thread for thread in threading.enumerate() if not thread.name.startswith("kontiki")}
    yield kontiki_client
    until(lambda: set(threading.enumerate()) <= before)
    assert not list(kontiki_client.scan("job"))
    assert "job" not in kontiki_node.run("-n", kontiki_namespace, "lease", "list")


def assert_usable(db):
    """Writes in another thread, because the interrupted one could enter a mutex that it has left locked."""
    result = Future()
    threading.Thread(target=lambda: result.set_result(db.add("probe")), daemon=True).start()
    assert result.result(PATIENCE)


names = (f"job{number}" for number in itertools.count())


def transact(db):
    key = "n" + next(names)
    db.transact(lambda tx: tx.put(key, str(tx.get(key))))


def hold_lock(db):
    with db.lock(next(names), ttl=HOUR):
        pass


def hold_lease(db):
    with db.lease("job", ttl=HOUR) as lease:
        db.put(next(names), "", lease=lease)


def release_lock(db):
    db.lock(next(names), ttl=HOUR, release_when_dropped=True).release()


def hold_droppable_lock(db: Client) -> None:
    with db.lock(next(names), ttl=HOUR, release_when_dropped=True):
        pass


def open_watch(db):
    with db.watch("k") as watch:
        next(watch)


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
class TestException:
    @pytest.mark.parametrize(
        ("work", "kind"),
        [
            (transact, TimeLimitError),
            (hold_lock, TimeLimitError),
            (hold_droppable_lock, TimeLimitError),
            (release_lock, KeyboardInterrupt),
            (hold_lease, SystemExit),
            (open_watch, TimeLimitError),
        ],
    )
    def test_in_a_call(self, db, work, kind):
        # Until `with` has been entered, a handle that the program has received is the program's to keep or to drop.
        interrupter = Interrupter(kind, ("__get__", "__enter__", "_enter") if work in (hold_lock, hold_lease) else ())
        while interrupter.interrupts(lambda: work(db)):
            assert_usable(db)

    def test_while_connecting_and_closing(self, db, kontiki_node):
        interrupter, is_interrupted = Interrupter(TimeLimitError), True
        while is_interrupted:
            with Client(kontiki_node.address, timeout=PATIENCE) as new:
                is_interrupted = interrupter.interrupts(lambda: new.delete("absent"))
                assert_usable(new)
                interrupter.interrupts(new.close)

    def test_while_waiting_for_a_lock(self, db):
        def wait():
            with suppress(LockBusyError):
                db.lock("job", ttl=HOUR, wait=0.02)

        interrupter = Interrupter(TimeLimitError)
        with db.lock("job", ttl=HOUR) as lock:
            while interrupter.interrupts(wait):
                pass
            db.write(Batch().guard(lock))

    def test_loses_no_row_of_a_scan(self, db, monkeypatch):
        def read():
            for row in scan:
                rows[:] = [*rows, row.key]

        monkeypatch.setattr(_scan, "_PAGE_ROWS_MAX", 1)
        db.write(Batch().put("a", "").put("b", ""))
        scan, rows, interrupter = db.scan(), [], Interrupter(TimeLimitError)
        while interrupter.interrupts(read):
            pass
        assert rows == [b"a", b"b"]

    def test_loses_no_row_of_an_index(self, db: Client, monkeypatch: pytest.MonkeyPatch) -> None:
        def read() -> None:
            for row in found:
                rows[:] = [*rows, row.key]

        batch = Batch().put("t/.schema", '{"indexes":{"i":{"finished":true}}}')
        for value, key in enumerate([1, 2, 1, 3]):
            batch.put(pack(key, prefix="t/.rows/"), "0").put(pack((value, key), prefix="t/.index/i/"), pack(key))
        db.write(batch)

        monkeypatch.setattr(_table, "_PAGE_ENTRIES_MAX", 2)
        found, rows, interrupter = db.table("t").find("i"), [], Interrupter(TimeLimitError)
        while interrupter.interrupts(read):
            pass
        assert rows == [1, 2, 3]

    def test_loses_no_event_of_a_watch(self, db):
        def read():
            for update in watch:
                events[:] = events + update.events
                if update.events:
                    return

        events, interrupter = [], Interrupter(TimeLimitError)
        with db.watch("k") as watch:
            versions = [db.put("k", "")]
            while interrupter.interrupts(read):
                versions.append(db.put("k", ""))
            versions.append(db.put("k", ""))
            until(lambda: events.extend(next(watch).events) or events[-1].version == versions[-1])
        assert [event.version for event in events] == versions


def test_time_limit_ends_a_transaction_that_has_a_conflict(kontiki_client):
    def handler(*_):
        raise TimeLimitError

    def body(tx):
        if not any(tx.batch_get(["a", "b"])):
            with tx.outside():
                kontiki_client.put("a", "")
            signal.raise_signal(signal.SIGUSR1)

    previous = signal.signal(signal.SIGUSR1, handler)
    try:
        with pytest.raises(TimeLimitError):
            kontiki_client.transact(body)
    finally:
        signal.signal(signal.SIGUSR1, previous)


def test_dropped_lock_or_lease_is_renewed_with_one_warning(
    kontiki_client: Client, kontiki_node: Node, kontiki_namespace: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with aio.Client(kontiki_node.address, timeout=PATIENCE) as client:
            await (await client.namespace(kontiki_namespace)).lock("async", ttl=HOUR)
            await asyncio.to_thread(until, lambda: caplog.text.count("nothing refers to") == 5)

            # A revocation would have begun before this lock's, which takes a whole poll to be noticed.
            db.lock("later", ttl=HOUR, release_when_dropped=True)
            await asyncio.to_thread(lambda: db.lock("later", wait=PATIENCE).release())

    db = kontiki_client
    db.lock("plain", ttl=HOUR)
    entered = db.lock("entered", ttl=HOUR)
    assert entered.__exit__  # The `ExitStack` of Python 3.15 looks it up before it enters.
    entered.__enter__()
    del entered
    ExitStack().enter_context(db.lock("stacked", ttl=HOUR))
    db.lease("keyless", ttl=HOUR)
    db.put("worker", "", lease=db.lease("worker", ttl=HOUR))
    asyncio.run(main())

    listed = kontiki_node.run("-n", kontiki_namespace, "lease", "list")
    assert all(name in listed for name in ["plain", "entered", "stacked", "keyless", "worker", "async"]), listed
    assert caplog.text.count("nothing refers to") == 5


def test_dropped_lock_or_lease_is_released_on_request(kontiki_client: Client) -> None:
    def request() -> None:
        lock = db.lock("job", ttl=HOUR, release_when_dropped=True)
        db.write(Batch().if_exists("absent"))
        lock.release()

    db = kontiki_client
    db.put("worker", "", lease=db.lease("worker", ttl=HOUR, release_when_dropped=True))
    with suppress(ConditionFailedError):
        request()

    db.lock("job", ttl=HOUR, wait=PATIENCE).release()
    until(lambda: not db.get("worker"))


class Suspensions:
    """Awaits a coroutine, and calls `cancel` at its suspension with this number, or just when that suspension is ending."""

    def __init__(self, coroutine, number, is_late, cancel):
        self.coroutine, self.left, self.is_late, self.cancel = coroutine, number, is_late, cancel

    def __await__(self):
        error = None
        while True:
            try:
                future = self.coroutine.throw(error) if error else self.coroutine.send(None)
            except StopIteration:
                return
            self.left -= 1
            if self.left == -1 and self.is_late:
                future.add_done_callback(lambda _: self.cancel())
            elif self.left == -1:
                asyncio.get_running_loop().call_soon(self.cancel)
            try:
                error = yield future
            except asyncio.CancelledError as cancelled:
                error = cancelled


async def use_everything(client, namespace):
    db, name = await client.namespace(namespace), next(names)
    async with db.watch("k"), await db.lock(name, ttl=HOUR), await db.lease("job", ttl=HOUR) as lease:
        await db.put(name, "", lease=lease)
        await db.transact(lambda tx: tx.scan("k"))
        with suppress(LockBusyError):
            await db.lock(name, ttl=HOUR, wait=0.02)
    await (await db.lock(name, ttl=HOUR)).release()


async def cancel_with_asyncio(work, number, is_late):
    steps = Suspensions(work, number, is_late, lambda: task.cancel())
    task = asyncio.ensure_future(steps)
    await asyncio.wait([task])
    assert task.cancelled() or (task.result() is None and steps.left >= 0), "the cancellation was swallowed"
    return task.cancelled()


async def cancel_with_anyio(work, number, is_late):
    with anyio.CancelScope() as scope:
        await Suspensions(work, number, is_late, scope.cancel)
    return scope.cancel_called


@pytest.mark.parametrize("cancel", [cancel_with_asyncio, cancel_with_anyio])
def test_cancellation(kontiki_client, kontiki_node, kontiki_namespace, cancel, monkeypatch):
    async def is_cancelled(number, is_late):
        async with aio.Client(kontiki_node.address, timeout=PATIENCE) as client:
            cancelled = await cancel(use_everything(client, kontiki_namespace), number, is_late)
            assert not list(kontiki_client.scan("job")), "a program that exits now would leave its lock"
            await client.delete("absent")
        if others := asyncio.all_tasks() - {asyncio.current_task()}:
            assert not (await asyncio.wait(others, timeout=PATIENCE))[1]
        return cancelled

    async def main():
        number = 0
        while await is_cancelled(number, False) | await is_cancelled(number, True):
            number += 1
        assert number > 15

    monkeypatch.setattr("kontiki_kv._lease._INTERRUPTED_WAIT_MAX", PATIENCE)
    asyncio.run(main())
    assert "job" not in kontiki_node.run("-n", kontiki_namespace, "lease", "list")
