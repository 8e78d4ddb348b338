"""Reads a watch's gRPC call in the background, because gRPC's own read has no timeout and does not survive an interruption."""

import os
import weakref
from functools import partial
from typing import Any

from ._channels import Channel
from ._clock import Timeout, monotonic
from ._connection import ATTEMPT_ERRORS, ATTEMPT_TIMEOUT, WATCH, Connection
from ._errors import Failure, UnavailableError
from ._proto import watch_pb2
from ._runtime import POLL_INTERVAL, Runtime

# The node extrapolates this process's clock from the start of the stream. Reopening the stream bounds the drift.
_LIFETIME = 600.0


class _Slot:
    """The place of one response. It is filled only on demand, so that flow control works."""

    following: "_Slot"

    def __init__(self, runtime: Runtime) -> None:
        self.wanted, self.filled = runtime.Signal(), runtime.Signal()
        self.content: watch_pb2.WatchResponse | Failure | None = None


class _Reader:
    """The background's side of a stream. It must not keep the `Stream` alive."""

    def __init__(self, stream: "Stream", connection: Connection) -> None:
        self._stream, self._slot, self._connection = weakref.ref(stream), stream.head, connection
        self._process, self.pid = connection.process, os.getpid()
        self._channel: Channel | None = None
        self._call: Any = None
        self._is_cancelled = False

    async def run(self, node: int, request: bytes) -> None:
        connection, channels = self._connection, self._process.channels
        failure = Failure(UnavailableError(f"the stream from {connection.addresses[node]} ended"))
        try:
            channel = self._channel = await channels.acquire(node, ATTEMPT_TIMEOUT, is_watch=True)
            self._call = channel.stub(WATCH)(request, timeout=Timeout(_LIFETIME), metadata=connection.metadata)
            while await self._await_demand() and (response := await self._process.runtime.read(self._call)):
                slot, self._slot, channel.has_answered = self._slot, _Slot(self._process.runtime), True
                slot.following, slot.content = self._slot, response
                slot.filled.set()
        except ValueError:
            pass  # The channel was closed, with its client or for a fork.
        except ATTEMPT_ERRORS as error:
            failure = connection.classify(error, node)
            if self._channel and failure.blames_node and not self._is_cancelled:
                channels.suspect(self._channel)
        finally:
            if self.pid == os.getpid():  # Unlike a thread, a greenlet continues in a forked child.
                self._slot.content = failure
                self._slot.filled.set()
                await self.cancel()
                acquired, self._channel, self._call = self._channel, None, None
                if acquired:
                    await channels.release(acquired, is_watch=True)

    async def _await_demand(self) -> bool:
        wanted = self._slot.wanted
        self._process.on_close.add(wanted)
        try:
            while self._stream() and not self._is_cancelled and not self._connection.is_closed and self.pid == os.getpid():
                if wanted.is_set:
                    return True
                await wanted.wait(POLL_INTERVAL)
            return False
        finally:
            self._process.on_close.discard(wanted)

    async def cancel(self, *, blames_node: bool = False, is_trial: bool = False) -> None:
        if blames_node and (channel := self._channel):
            self._process.channels.suspect(channel, is_trial=is_trial)
        self._is_cancelled = True
        if call := self._call:
            call.cancel()
        self._slot.wanted.set()


class Stream:
    """One call, which ends when it is closed or dropped. Assigning `head.following` to `head` consumes a response."""

    def __init__(self, connection: Connection, node: int, create: watch_pb2.CreateWatch) -> None:
        self._runtime = connection.runtime
        self.head = _Slot(self._runtime)
        self._reader = _Reader(self, connection)
        request = watch_pb2.WatchRequest(id=1, create=create, stamp_ms=int(monotonic() * 1000))
        self._runtime.spawn(partial(self._reader.run, node, request.SerializeToString()))

    def is_inherited(self) -> bool:
        return self._reader.pid != os.getpid()

    async def peek(self, timeout: float) -> watch_pb2.WatchResponse | Failure | None:
        """Returns the next response without consuming it, the failure that ended the stream, or `None` after the timeout."""
        self.head.wanted.set()
        return self.head.content if await self.head.filled.wait(timeout) else None

    async def fail(self, failure: Failure, *, is_trial: bool) -> None:
        await self._runtime.in_worker(partial(self._reader.cancel, blames_node=failure.blames_node, is_trial=is_trial))

    def close(self) -> None:
        if not self.is_inherited():
            self._runtime.post(self._reader.cancel)
