"""Follows a range across node failures.

Invariant: the request always resumes after the last update that was received in full, so the stream can be dropped at any time.
"""

from ._clock import monotonic
from ._connection import TRIAL_TIMEOUT, TRIALS, Retries
from ._errors import Failure, UnavailableError, from_status
from ._outside import note_call
from ._proto import watch_pb2
from ._scope import Scope
from ._stream import Stream
from ._values import Event, Update

_UPDATE_INTERVAL = 1.0
# A node that makes no progress for this long may be frozen, or cut off from the others.
_STALL_TIMEOUT, _STALL_TIMEOUT_MAX = 2.0, 60.0


class Watch:
    """An iterator that yields an update about once a second or more often, even during an outage.

    It delivers every write that its client completes after creating it, and those of other clients once `async with` is entered
    or it is first read. It has one reader at a time. A cancelled read loses no update.
    """

    def __init__(self, scope: Scope, create: watch_pb2.CreateWatch) -> None:
        self._stream: Stream | None = None
        create.namespace_id = scope.namespace_id
        self._scope, self._connection, self._create = scope, scope.connection, create
        self._node: int | None = None
        self._parts: list[watch_pb2.WatchResponse] = []
        self._retries = Retries(len(scope.connection.addresses))
        self._retry_at, self._stalled, self._stall_timeout = 0.0, 0.0, _STALL_TIMEOUT
        self._trials_left, self._is_trial = 0, False
        self._complete_at: float | None = None
        self._has_started = self._is_closed = False
        self._unread: Update | None = None
        self._starts_now = not create.rows_first and create.WhichOneof("from") is None
        self._early_writes = scope.writer.follow(scope.namespace_id) if self._starts_now else None

    def __aiter__(self) -> "Watch":
        return self

    async def __anext__(self) -> Update:
        await self._fill()
        return self._take()

    async def _fill(self) -> None:
        await self._poll(monotonic() + _UPDATE_INTERVAL if self._has_started else self._scope.deadline())
        if not self._has_started and not self._is_closed:
            unanswered = UnavailableError(f"the watch did not start within {self._scope.timeout} s; check the nodes")
            raise self._retries.timed_out() if self._retries.count else unanswered

    def _take(self) -> Update:
        if self._is_closed:
            raise StopAsyncIteration
        update = self._unread or Update([], self._create.mark, None, restarts=False)
        update.age, self._unread = self._age(), None
        return update

    async def _next(self, deadline: float) -> Update:
        """Returns the next update from a node, or an empty one at the deadline."""
        await self._poll(deadline)
        return self._take()

    async def __aenter__(self) -> "Watch":
        # Waiting for the first update ensures that the watch delivers the writes that the block itself makes.
        try:
            if not self._has_started:
                await self._fill()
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

    def _drop_stream(self) -> None:
        stream, self._stream = self._stream, None
        if stream:
            stream.close()

    def _age(self) -> float | None:
        return None if self._complete_at is None else max(0.0, monotonic() - self._complete_at)

    async def _poll(self, deadline: float) -> None:
        """Waits until there is an unread update, at most until the deadline."""
        connection = self._connection
        while not self._unread and not self._is_closed and (now := monotonic()) < deadline:
            await connection.identify(deadline)
            connection.check_usable(connection.runtime)
            if now < self._retry_at:
                await connection.runtime.sleep(min(self._retry_at, deadline) - now)
                continue
            node = self._node = connection.node if self._node is None else self._node
            if (stream := self._stream) is None or stream.is_inherited():
                self._parts, self._stalled = [], 0.0
                if (early := self._early_writes) and early.lowest and not self._has_started:
                    self._create.after_version = early.lowest - 1
                stream = self._stream = Stream(connection, node, self._create)
            if failure := await self._read(stream, connection.addresses[node], min(deadline - now, _UPDATE_INTERVAL)):
                self._stream, self._node = None, (node + 1) % len(connection.addresses)
                await stream.fail(failure, is_trial=self._is_trial)
                self._is_trial = failure.blames_node and self._trials_left > 0
                self._trials_left -= self._is_trial
                self._retry_at = monotonic() + self._retries.note(failure)
        if self._is_closed:
            self._drop_stream()  # Another thread may have closed the watch while this one opened the stream.

    async def _read(self, stream: Stream, address: str, timeout: float) -> Failure | None:
        if self._stalled >= (patience := TRIAL_TIMEOUT if self._is_trial else self._stall_timeout):
            if not self._is_trial:
                self._stall_timeout = min(2 * patience, _STALL_TIMEOUT_MAX)  # Catching up may be slow on every node.
            return Failure(UnavailableError(f"the watch made no progress at {address}"))
        started = monotonic()
        try:
            response = await stream.peek(min(timeout, patience - self._stalled))
        finally:
            self._stalled += monotonic() - started
        if response is None or self._is_closed:
            return None
        if isinstance(response, Failure):
            return response
        if response.HasField("failure"):
            return from_status(response.failure)
        self._note_progress(response)
        self._accept(stream, response)
        return None

    def _note_progress(self, response: watch_pb2.WatchResponse) -> None:
        if response.events or response.mark != self._create.mark:
            self._stalled = 0.0
        if response.HasField("age_ms") and (age := response.age_ms / 1000) < _STALL_TIMEOUT:
            # A node that is cut off still sends updates, whose age says for how long it has made no progress.
            self._stalled = 0.0 if response.events else age
            self._stall_timeout, self._retries = _STALL_TIMEOUT, Retries(len(self._connection.addresses))
            self._trials_left, self._is_trial = TRIALS if len(self._connection.addresses) == 1 else 0, False

    def _accept(self, stream: Stream, response: watch_pb2.WatchResponse) -> None:
        """Consumes a response. If this is interrupted, the stream returns the same response again."""
        parts = [*self._parts, response]
        if response.continues:
            self._parts, stream.head = parts, stream.head.following
            return
        complete_at = None if parts[0].restarts else self._complete_at
        if response.HasField("age_ms"):
            complete_at = (response.stamp_ms - response.age_ms) / 1000
        events = [
            Event(event.key, event.value if event.HasField("value") else None, event.version, event.expired)
            for part in parts
            for event in part.events
        ]
        self._connection.observe(max((event.version for event in events), default=0))
        note_call(self._connection)
        self._unread = Update(events, response.mark, None, parts[0].restarts)
        self._parts, stream.head = [], stream.head.following
        self._create.mark, self._complete_at, self._has_started = response.mark, complete_at, True
        self._early_writes = None
