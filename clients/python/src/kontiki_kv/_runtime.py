"""Everything that differs between blocking and asyncio use.

The rest of the package is written once, as coroutines that wait only through a `Runtime`. `Threads` blocks instead of
suspending, so `finish` runs such a coroutine to its end in one step, without an event loop.
"""

import asyncio
import queue
import threading
import time
from collections.abc import Coroutine
from typing import Any, ClassVar, TypeVar

import grpc

T = TypeVar("T")
Metadata = tuple[tuple[str, str], ...]


def finish(coroutine: Coroutine[Any, Any, T]) -> T:
    try:
        coroutine.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    raise AssertionError("a blocking call awaited something other than its runtime")


class Threads:
    """Blocks the calling thread, and does background work in daemon threads."""

    channels: ClassVar[Any] = grpc

    class Signal:
        """A flag that is set once."""

        def __init__(self) -> None:
            self._event = threading.Event()
            self.set, self.is_set = self._event.set, self._event.is_set

        async def wait(self, timeout: float) -> bool:
            return self._event.wait(timeout)

    class Reader:
        """Reads a stream with a timeout, which gRPC lacks. It reads only on demand, so that flow control works."""

        def __init__(self, call: Any) -> None:
            self._call, self._is_pending = call, False
            self._demand: queue.SimpleQueue[bool] = queue.SimpleQueue()
            self._results: queue.SimpleQueue[Any] = queue.SimpleQueue()
            threading.Thread(target=self._run, name="kontiki-watch", daemon=True).start()

        def _run(self) -> None:
            while self._demand.get():
                try:
                    self._results.put(next(self._call, EOFError()))
                except (grpc.RpcError, ValueError) as error:  # A closed channel raises ValueError.
                    self._results.put(error)

        async def read(self, timeout: float) -> Any:
            """Returns a message, the exception that ended the stream, or `None` after the timeout."""
            if not self._is_pending:
                self._is_pending = True
                self._demand.put(True)
            try:
                result = self._results.get(timeout=timeout)
            except queue.Empty:
                return None
            self._is_pending = False
            return result

        def close(self) -> None:
            self._call.cancel()
            self._demand.put(False)

    def loop(self) -> None:
        """Any thread may call."""

    async def resolve(self, result: Any) -> Any:
        return result

    async def first(self, call: Any) -> Any:
        return next(call, None)

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        threading.Thread(target=finish, args=[work], name="kontiki-lease", daemon=True).start()

    async def headers(self, stub: Any, request: Any, timeout: float) -> dict[str, str]:
        return dict(stub.with_call(request, timeout=timeout)[1].initial_metadata())

    async def stop(self) -> None:
        """The threads notice by themselves that their client is closed."""


class Tasks:
    """The same interface for asyncio."""

    channels: ClassVar[Any] = grpc.aio

    class Signal:
        def __init__(self) -> None:
            self._future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self.is_set = self._future.done

        def set(self) -> None:
            if not self.is_set():
                self._future.set_result(None)

        async def wait(self, timeout: float) -> bool:
            await asyncio.wait([self._future], timeout=timeout)
            return self.is_set()

    class Reader:
        def __init__(self, call: Any) -> None:
            self._call, self._loop = call, asyncio.get_running_loop()
            self._pending: asyncio.Task[Any] | None = None

        async def _next(self) -> Any:
            try:
                return await self._call.read() or EOFError()
            except (grpc.RpcError, asyncio.CancelledError) as error:  # A closed call raises CancelledError.
                return error

        async def read(self, timeout: float) -> Any:
            # The task outlives a cancelled caller, so that no message is lost.
            pending = self._pending = self._pending or asyncio.create_task(self._next())
            await asyncio.wait([pending], timeout=timeout)
            if not pending.done():
                return None
            self._pending = None
            return pending.result()

        def close(self) -> None:
            if not self._loop.is_closed():
                self._loop.call_soon_threadsafe(self._call.cancel)  # The garbage collector may run in any thread.

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()

    def loop(self) -> asyncio.AbstractEventLoop:
        return asyncio.get_running_loop()

    def resolve(self, result: Any) -> Any:
        return result

    async def first(self, call: Any) -> Any:
        return await call.read() or None

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def headers(self, stub: Any, request: Any, timeout: float) -> dict[str, str]:
        call = stub(request, timeout=timeout)
        await call
        return dict(iter(await call.initial_metadata()))

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)


Runtime = Threads | Tasks
Signal = Threads.Signal | Tasks.Signal
Reader = Threads.Reader | Tasks.Reader
