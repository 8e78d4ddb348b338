"""Everything that differs between blocking and asyncio use.

The rest of the package is written once, as coroutines that wait only through a `Runtime`. `Threads` blocks instead of
suspending, so `finish` runs such a coroutine to its end in one step, without an event loop.

A signal handler can raise an exception in the application's thread whenever a function starts, a built-in function returns or
a loop repeats. gRPC and the classes of `threading` may then keep a mutex locked, and a finalizer swallows the exception. In
Python 3.14, even `with mutex:` may keep it locked. So:

- The application's threads run none of those, and take no mutex. They hand the work to a worker, and wait on a lock of their own.
- State that must change together is assigned without a call in between.
- A job in the background owns each lease and stream, and ends one that its holder has failed to end.
"""

import _thread
import asyncio
import math
import socket
import sys
import threading
import time
from collections.abc import Callable, Coroutine
from contextlib import AbstractContextManager, nullcontext, suppress
from contextvars import copy_context
from functools import partial
from typing import Any, ClassVar, Generic, TypeVar

import grpc

from . import _gevent
from ._clock import is_event_loop_clock_real, monotonic

T = TypeVar("T")
Metadata = tuple[tuple[str, str], ...]
Work = Callable[[], Coroutine[Any, Any, T]]

POLL_INTERVAL = 1.0
"""How soon a job notices a dropped handle, or a wake-up that an exception has prevented. An idle worker exits after this time."""


def finish(coroutine: Coroutine[Any, Any, T]) -> T:
    try:
        coroutine.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    raise AssertionError("a blocking call awaited something other than its runtime")


class Job(Generic[T]):
    """Work in the background, which continues if its caller is interrupted or cancelled."""

    def __init__(self, done: "Signal") -> None:
        self.done = done
        self._result: T
        self._errors: list[BaseException] = []

    async def run(self, work: Work[T]) -> None:
        try:
            self._result = await work()
        except BaseException as error:
            self._errors.append(error)
            if not isinstance(error, Exception):
                raise

    async def result(self) -> T:
        """Waits for the outcome, which only one caller may do."""
        await self.done.wait(math.inf)
        if self._errors:
            raise self._errors.pop()  # A reference cycle would keep the caller's frames alive, and the locks in them.
        if not hasattr(self, "_result"):
            raise asyncio.CancelledError  # The event loop is shutting down.
        return self._result


def _locked() -> _thread.LockType:
    lock = threading.Lock()
    lock.acquire()
    return lock


class _Workers:
    """Daemon threads, as many as there are jobs. Under gevent they are greenlets."""

    def __init__(self) -> None:
        self.idents: set[int] = set()
        self._idle: dict[_thread.LockType, dict[str, Callable[[], None] | None]] = {}
        self._is_stopped = False

    def submit(self, job: Callable[[], None]) -> None:
        if not self._hand_over(job):
            # A `Thread` that is a greenlet would fail noisily when it ends in a forked child.
            _thread.start_new_thread(self._serve if _gevent.is_patched() else self._start, ([job],))

    def stop(self) -> None:
        self._is_stopped = True
        while self._hand_over(None):
            pass

    def _hand_over(self, job: Callable[[], None] | None) -> bool:
        try:
            wake, inbox = self._idle.popitem()
        except KeyError:
            return False
        is_accepted = inbox.setdefault("job", job) is job  # A worker that exits puts `None` there.
        wake.release()
        return is_accepted

    def _start(self, first: list[Callable[[], None]]) -> None:
        """Starts a thread that debuggers can see. `Thread.start` waits on a condition, so it must not be interrupted."""
        try:
            threading.Thread(target=self._serve, args=[first], name="kontiki-worker", daemon=True).start()
        except RuntimeError:
            self._serve(first)

    def _serve(self, first: list[Callable[[], None]]) -> None:
        self.idents.add(threading.get_ident())
        try:
            job: Callable[[], None] | None = first.pop()
            while job:
                job()
                job, wake = None, _locked()
                inbox = self._idle[wake] = {}
                wake.acquire(timeout=0 if self._is_stopped else POLL_INTERVAL)
                self._idle.pop(wake, None)
                job = inbox.setdefault("job", None)
        finally:
            self.idents.discard(threading.get_ident())


class Threads:
    """Blocks the calling thread or greenlet, and does the work in others."""

    survives_fork: ClassVar[bool] = True

    class Signal:
        """A flag that is set once."""

        def __init__(self) -> None:
            self.is_set = False
            self._waiters: set[_thread.LockType] = set()

        def set(self) -> None:
            self.is_set = True
            while self._waiters:
                try:
                    self._waiters.pop().release()
                except KeyError:
                    return

        async def wait(self, timeout: float) -> bool:
            deadline, wake = monotonic() + timeout, _locked()
            try:
                self._waiters.add(wake)
                while not self.is_set and (left := deadline - monotonic()) > 0:
                    wake.acquire(True, min(left, POLL_INTERVAL))
            finally:
                self._waiters.discard(wake)
            return self.is_set

    def __init__(self) -> None:
        self._workers, self._has_gevent = _Workers(), False

    def is_at_home(self) -> bool:
        """Whether the caller is in the client's event loop. Any thread may call a blocking client."""
        return True

    def open(self, make: Callable[[Any], Any]) -> Any:
        """Opens a channel, by calling `make` with the module of gRPC to use."""
        self._has_gevent = _gevent.is_patched()
        return _gevent.open_channel(partial(make, grpc)) if self._has_gevent else make(grpc)

    def spawn(self, work: Work[T], *, is_brief: bool = False) -> Job[T]:
        """Starts a job. A brief one runs in the caller's thread if no other is to be had, as when Python exits."""
        job: Job[T] = Job(self.Signal())
        context = copy_context()

        def run() -> None:
            try:
                context.run(finish, job.run(work))
            finally:
                job.done.set()

        try:
            if sys.is_finalizing():
                raise RuntimeError("can't start new thread while Python exits")
            self._workers.submit(run)
        except RuntimeError as error:
            if not is_brief or "new thread" not in str(error):
                raise
            run()
        return job

    def post(self, work: Work[None]) -> None:
        """Starts a brief job from any thread."""
        self.spawn(work, is_brief=True)

    def in_worker(self, work: Work[T]) -> Coroutine[Any, Any, T]:
        """Does the work where no signal handler interrupts it."""
        return work() if threading.get_ident() in self._workers.idents else self.spawn(work, is_brief=True).result()

    def cleanup(self) -> AbstractContextManager[object]:
        """Returns a context in which a cancelled caller can still wait."""
        return nullcontext()

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    async def look_up(self, host: str, port: str) -> list[Any]:
        return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)

    async def unary(self, stub: Any, request: bytes, timeout: float, metadata: Metadata) -> Any:
        if self._has_gevent:  # The futures of a channel share one native thread.
            return stub.future(request, timeout=timeout, metadata=metadata).result()
        return stub(request, timeout=timeout, metadata=metadata)

    async def with_headers(self, stub: Any, request: bytes, timeout: float) -> tuple[Any, dict[str, str]]:
        response, call = stub.with_call(request, timeout=timeout)
        return response, dict(call.initial_metadata())

    async def read(self, call: Any) -> Any:
        """Returns the next message of a stream, or `None` at its end."""
        return next(call, None)

    async def close(self, channel: Any) -> None:
        _gevent.note_closed(channel)
        channel.close()

    async def stop(self) -> None:
        """Ends the idle workers. The others notice by themselves that their client is closed."""
        self._workers.stop()


class CallCancelledError(Exception):
    """A call was cancelled by closing its channel or stream, which must not cancel the task that made it."""


def _wake(future: "asyncio.Future[None]", *_: object) -> None:
    if not future.done():
        future.set_result(None)


def _call_from_thread(loop: asyncio.AbstractEventLoop, callback: Callable[[], object]) -> None:
    with suppress(RuntimeError):  # The loop is closed.
        loop.call_soon_threadsafe(callback)


def _wake_later(future: "asyncio.Future[None]", seconds: float) -> asyncio.TimerHandle | threading.Timer:
    if is_event_loop_clock_real():
        return future.get_loop().call_later(seconds, _wake, future)
    timer = threading.Timer(seconds, _call_from_thread, [future.get_loop(), partial(_wake, future)])
    timer.daemon = True
    timer.start()
    return timer


class Tasks:
    """The same interface for asyncio.

    No caller waits inside gRPC, which replaces a `CancelledError` with its own. anyio would not recognise that as its timeout.
    """

    survives_fork: ClassVar[bool] = False  # gRPC polls for all event loops in one thread, which a child process lacks.

    class Signal:
        def __init__(self) -> None:
            self.is_set = False
            self._waiters: set[asyncio.Future[None]] = set()

        def set(self) -> None:
            self.is_set = True
            for waiter in self._waiters:
                _wake(waiter)

        async def wait(self, timeout: float) -> bool:
            deadline = monotonic() + timeout
            while not self.is_set and (left := deadline - monotonic()) > 0:
                waiter = asyncio.get_running_loop().create_future()
                timer = None if left == math.inf else _wake_later(waiter, left)
                self._waiters.add(waiter)
                try:
                    await waiter
                finally:
                    self._waiters.discard(waiter)
                    if timer:
                        timer.cancel()
            return self.is_set

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()
        self._loop: asyncio.AbstractEventLoop | None = None

    def is_at_home(self) -> bool:
        running = asyncio.get_running_loop()
        self._loop = self._loop or running
        return self._loop is running

    def open(self, make: Callable[[Any], Any]) -> Any:
        return make(grpc.aio)

    def spawn(self, work: Work[T], *, is_brief: bool = False) -> Job[T]:
        job: Job[T] = Job(self.Signal())
        task = asyncio.create_task(job.run(work))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: job.done.set())
        return job

    def post(self, work: Work[None]) -> None:
        if self._loop:
            _call_from_thread(self._loop, partial(self.spawn, work))

    def in_worker(self, work: Work[T]) -> Coroutine[Any, Any, T]:
        return work()

    def cleanup(self) -> AbstractContextManager[object]:
        # Within a cancelled scope, anyio cancels every further wait.
        return anyio.CancelScope(shield=True) if (anyio := sys.modules.get("anyio")) else nullcontext()

    async def sleep(self, seconds: float) -> None:
        await self.Signal().wait(seconds)

    async def look_up(self, host: str, port: str) -> list[Any]:
        return await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)

    def unary(self, stub: Any, request: bytes, timeout: float, metadata: Metadata) -> Coroutine[Any, Any, Any]:
        return self._response(stub(request, timeout=timeout, metadata=metadata))

    async def _response(self, call: Any) -> Any:
        done = asyncio.get_running_loop().create_future()
        call.add_done_callback(partial(_wake, done))
        try:
            await done
        except asyncio.CancelledError:
            call.cancel()
            raise
        if call.cancelled():
            raise CallCancelledError
        return await call

    async def with_headers(self, stub: Any, request: bytes, timeout: float) -> tuple[Any, dict[str, str]]:
        call = stub(request, timeout=timeout)
        return await self._response(call), dict(iter(await call.initial_metadata()))

    async def read(self, call: Any) -> Any:
        async def read() -> Any:
            try:
                return await call.read() or None
            except asyncio.CancelledError:
                raise CallCancelledError from None

        return await self.spawn(read).result()

    async def close(self, channel: Any) -> None:
        await channel.close()  # Without a grace period, this does not suspend.

    async def stop(self) -> None:
        if self._tasks and self.is_at_home():
            with self.cleanup():
                await asyncio.wait(self._tasks, timeout=POLL_INTERVAL)


Runtime = Threads | Tasks
Signal = Threads.Signal | Tasks.Signal
