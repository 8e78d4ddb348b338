"""Notices the calls that a transaction's body makes through the client.

A write of that kind would take effect although the transaction fails, and again in every run. It is refused before it is sent,
unless it is marked as deliberate.
"""

from contextlib import AbstractContextManager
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
        self.is_running = False
        """Whether the body is running. A task that it has started keeps a copy of the context beyond that."""
        self.calls = 0
        """The replies and failures that the body has received through the client."""
        self.has_called = False
        """Whether the body has used the client since the run took its snapshot."""

    def begin(self) -> None:
        self.is_running = True
        _RUNNING.set((*self._others(), self))

    def end(self) -> None:
        """The caller first clears `is_running`, because a signal's exception can strike at the start of any function."""
        _RUNNING.set(self._others())

    def unwatched(self) -> AbstractContextManager[None]:
        """Marks the transaction's own reads. They still count as calls of the bodies that enclose it."""
        return _Setting(_RUNNING, self._others())

    def _others(self) -> tuple["Outside", ...]:
        return tuple(other for other in _RUNNING.get() if other is not self and other.is_running)

    def check(self) -> None:
        """Raises if a write was refused. A body that has ignored this would otherwise commit only a part of its work."""
        if self._refused is not None:
            raise _mistake(self._refused)


class _Setting:
    """Sets a variable within a `with` block. An interrupted generator would reset it whenever it is collected."""

    def __init__(self, variable: ContextVar[tuple[Outside, ...]], value: tuple[Outside, ...]) -> None:
        self._variable = variable
        self._value = value

    def __enter__(self) -> None:
        self._earlier = self._variable.get()
        self._variable.set(self._value)

    def __exit__(self, *_: object) -> None:
        self._variable.set(self._earlier)


def deliberately() -> AbstractContextManager[None]:
    """Lets the running bodies write through the client."""
    return _Setting(_DELIBERATE, _RUNNING.get())


def check_write(connection: object, request: kv_pb2.WriteRequest) -> None:
    """Refuses a write that a body makes by mistake. It may grant and revoke leases, and so acquire and release locks."""
    for outside in _RUNNING.get():
        if not outside.is_running or outside._connection is not connection or outside in _DELIBERATE.get():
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
        if outside.is_running and outside._connection is connection:
            outside.calls += 1
            outside.has_called = True


def _mistake(key: bytes) -> InvalidError:
    return InvalidError(
        f"the body of a transaction tried to write {key[:64]!r} outside of the transaction; write through it instead, with "
        "`tx.put`, `tx.delete` or `tx.push`; if the write must take effect at once and in every run, put it under "
        "`with tx.outside():`"
    )
