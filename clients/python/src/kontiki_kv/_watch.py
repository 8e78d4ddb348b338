"""Follows a range across node failures.

Invariant: the request always resumes after the last update that the caller received, so the stream can be dropped at any time.
"""

import sys
from dataclasses import replace
from time import monotonic

import grpc

from ._connection import WATCH, Retries
from ._errors import Failure, UnavailableError, from_rpc, from_status
from ._proto import watch_pb2
from ._runtime import Reader
from ._scope import Scope
from ._values import Event, Update

_UPDATE_INTERVAL = 1.0
# A node that makes no progress for this long may be frozen, or cut off from the others.
_STALL_TIMEOUT, _STALL_TIMEOUT_MAX = 3.0, 60.0
# The node extrapolates this process's clock from the start of the stream. Reopening the stream bounds the drift.
_STREAM_LIFETIME = 600.0


class Watch:
    """An iterator that yields an update about once a second or more often, even during an outage.

    It starts when `async with` is entered or it is first read, and has one reader at a time. A cancelled read loses no update.
    """

    def __init__(self, scope: Scope, create: watch_pb2.CreateWatch) -> None:
        self._reader: Reader | None = None
        create.namespace_id = scope.namespace_id
        self._scope, self._connection, self._create = scope, scope.connection, create
        self._node: int | None = None
        self._parts: list[watch_pb2.WatchResponse] = []
        self._retries = Retries(len(scope.connection.addresses))
        self._retry_at, self._stalled, self._stall_timeout = 0.0, 0.0, _STALL_TIMEOUT
        self._complete_at: float | None = None
        self._has_started = self._is_closed = False
        self._first: Update | None = None

    def __aiter__(self) -> "Watch":
        return self

    async def __anext__(self) -> Update:
        first, self._first = self._first, None
        if first and not self._is_closed:
            return replace(first, age=self._age())
        deadline = monotonic() + _UPDATE_INTERVAL if self._has_started else self._scope.deadline()
        if update := await self._poll(deadline):
            return update
        if self._is_closed:
            raise StopAsyncIteration
        if not self._has_started:
            unanswered = UnavailableError(f"the watch did not start within {self._scope.timeout} s; check the nodes")
            raise self._retries.timed_out() if self._retries.count else unanswered
        return Update([], self._create.mark, self._age(), restarts=False)

    async def __aenter__(self) -> "Watch":
        # Waiting for the first update ensures that the watch delivers the writes that the block itself makes.
        try:
            if not self._has_started:
                self._first = await anext(self, None)
        except BaseException:
            self._drop_stream()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Cancels the watch, and ends the iteration. Another thread or task may call it."""
        self._is_closed = True
        self._drop_stream()

    def __del__(self) -> None:
        # At exit, the reader's thread may have been stopped while it held the call's mutex.
        if not sys.is_finalizing():
            self.close()

    def _drop_stream(self) -> None:
        reader, self._reader, self._parts, self._stalled = self._reader, None, [], 0.0
        if reader and not self._connection.is_inherited():
            reader.close()

    def _age(self) -> float | None:
        return None if self._complete_at is None else max(0.0, monotonic() - self._complete_at)

    async def _poll(self, deadline: float) -> Update | None:
        """Returns the next update from a node, or `None` at the deadline."""
        connection = self._connection
        while not self._is_closed and (now := monotonic()) < deadline:
            await connection.identify(deadline)
            if now < self._retry_at:
                await connection.runtime.sleep(min(self._retry_at, deadline) - now)
                continue
            node = self._node = connection.node if self._node is None else self._node
            stub = connection.stub(node, WATCH)  # This also fails if the client can no longer be used.
            if (reader := self._reader) is None:
                request = watch_pb2.WatchRequest(id=1, create=self._create, stamp_ms=int(monotonic() * 1000))
                try:
                    call = stub(request.SerializeToString(), timeout=_STREAM_LIFETIME, metadata=connection.metadata)
                except (KeyboardInterrupt, SystemExit):
                    connection.abandon_channels()
                    raise
                reader = self._reader = connection.runtime.Reader(call)
            outcome = await self._read(reader, connection.addresses[node], min(deadline - now, _UPDATE_INTERVAL))
            if isinstance(outcome, Failure):
                self._drop_stream()
                self._node = (node + 1) % len(connection.addresses)
                self._retry_at = monotonic() + self._retries.note(outcome)
            elif outcome:
                return outcome
        if self._is_closed:
            self._drop_stream()  # Another thread may have closed the watch while this one opened the stream.
        return None

    async def _read(self, reader: Reader, address: str, timeout: float) -> Update | Failure | None:
        if self._stalled > self._stall_timeout:
            self._stall_timeout = min(2 * self._stall_timeout, _STALL_TIMEOUT_MAX)  # Catching up may be slow on every node.
            return Failure(UnavailableError(f"the watch made no progress at {address}"))
        started = monotonic()
        try:
            response = await reader.read(timeout)
        finally:
            self._stalled += monotonic() - started
        if response is None or self._is_closed:
            return None
        if isinstance(response, grpc.RpcError):
            return from_rpc(response, address)
        if isinstance(response, BaseException):
            return Failure(UnavailableError(f"the stream from {address} ended"))
        return from_status(response.failure) if response.HasField("failure") else self._accept(response)

    def _accept(self, response: watch_pb2.WatchResponse) -> Update | None:
        is_fresh = response.HasField("age_ms") and response.age_ms < _STALL_TIMEOUT * 1000
        if is_fresh or response.events or response.mark != self._create.mark:
            self._stalled = 0.0
        if is_fresh:
            self._stall_timeout, self._retries = _STALL_TIMEOUT, Retries(len(self._connection.addresses))
        parts = self._parts
        parts.append(response)
        if response.continues:
            return None
        self._parts, self._create.mark, self._has_started = [], response.mark, True
        if response.HasField("age_ms"):
            self._complete_at = (response.stamp_ms - response.age_ms) / 1000
        elif parts[0].restarts:
            self._complete_at = None
        events = [
            Event(event.key, event.value if event.HasField("value") else None, event.version, event.expired)
            for part in parts
            for event in part.events
        ]
        self._connection.observe(max((event.version for event in events), default=0))
        return Update(events, response.mark, self._age(), parts[0].restarts)
