"""Notices the calls that a transaction's body makes through the client.

A write of that kind would take effect although the transaction fails, and again in every run. It is refused before it is sent,
unless it is marked as deliberate.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from ._errors import InvalidError
from ._proto import kv_pb2

Span = tuple[bytes, bytes]
"""The keys in `[start, end)`. An empty end means no upper bound."""

_RUNNING: ContextVar[tuple["Outside", ...]] = ContextVar("kontiki_transactions", default=())
_DELIBERATE: ContextVar[tuple["Outside", ...]] = ContextVar("kontiki_deliberate", default=())
"""The running transactions whose bodies may write through the client."""


class Outside:
    """The calls that the body of one transaction makes outside of it, through the same connection."""

    def __init__(self, connection: object) -> None:
        self._connection = connection
        self._refused: bytes | None = None
        self._is_running = False
        self.calls = 0
        """The replies and failures that the body has received through the client."""
        self.has_called = False
        """Whether the body has used the client since the run took its snapshot."""

    @contextmanager
    def run(self) -> Iterator[None]:
        enclosing = _RUNNING.get()
        self._is_running = True
        try:
            _RUNNING.set((*enclosing, self))
            yield
        finally:
            self._is_running = False  # A task that the body has started keeps a copy of the context.
            _RUNNING.set(tuple(other for other in _RUNNING.get() if other is not self))

    @contextmanager
    def unwatched(self) -> Iterator[None]:
        """Marks the transaction's own reads. They still count as calls of the bodies that enclose it."""
        running = _RUNNING.get()
        try:
            _RUNNING.set(tuple(other for other in running if other is not self))
            yield
        finally:
            _RUNNING.set(running)

    def check(self) -> None:
        """Raises if a write was refused. A body that has ignored this would otherwise commit only a part of its work."""
        if self._refused is not None:
            raise _mistake(self._refused)


@contextmanager
def deliberately() -> Iterator[None]:
    """Lets the running bodies write through the client."""
    earlier = _DELIBERATE.get()
    try:
        _DELIBERATE.set(_RUNNING.get())
        yield
    finally:
        _DELIBERATE.set(earlier)


def check_write(connection: object, request: kv_pb2.WriteRequest) -> None:
    """Refuses a write that a body makes by mistake. It may grant and revoke leases, and so acquire and release locks."""
    for outside in _RUNNING.get():
        if not outside._is_running or outside._connection is not connection or outside in _DELIBERATE.get():
            continue
        if request.ops and not any(op.WhichOneof("op") in ("grant", "end_lease") for op in request.ops):
            outside._refused = _first_key(request.ops[0])
            raise _mistake(outside._refused)


def _first_key(op: kv_pb2.Op) -> bytes:
    key = op.put.key or op.put_for.key or op.put_keeping_ttl.key or op.add.key or op.touch.key or op.delete.key
    return key or op.append.prefix or op.delete_range.start


def note_call(connection: object) -> None:
    """Reports a reply or a failure to the transactions whose bodies have received it."""
    for outside in _RUNNING.get():
        if outside._is_running and outside._connection is connection:
            outside.calls += 1
            outside.has_called = True


def _mistake(key: bytes) -> InvalidError:
    return InvalidError(
        f"the body of a transaction tried to write {key[:64]!r} outside of the transaction; write through it instead, with "
        "`tx.put`, `tx.delete` or `tx.push`; if the write must take effect at once and in every run, put it under "
        "`with tx.outside():`"
    )
