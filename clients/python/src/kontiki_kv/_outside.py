"""Notices the calls that a transaction's body makes through the client.

A write of that kind would take effect although the transaction fails, and again in every run. It is refused before it is sent.
A read could be outdated at the commit, and so becomes one of its conditions. Neither happens to a call that is marked as
deliberate.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager
from contextvars import ContextVar

from ._errors import InvalidError
from ._proto import kv_pb2

Span = tuple[bytes, bytes]
"""The keys in `[start, end)`. An empty end means no upper bound."""

_RUNNING: ContextVar[tuple["Outside", ...]] = ContextVar("kontiki_transactions", default=())
_DELIBERATE: ContextVar[tuple["Outside", ...]] = ContextVar("kontiki_deliberate", default=())
"""The running transactions whose bodies use the client on purpose."""


class OutsideReads:
    """What one run has read through the client."""

    def __init__(self) -> None:
        self.keys: dict[bytes, int] = {}
        """The version of each row at its first read."""
        self.ranges: dict[Span, int] = {}
        """The version at which each range was first read."""
        self.versions: set[int] = set()
        """The versions of the run's scans."""

    def forget(self, op: kv_pb2.Op) -> None:
        """Drops the reads of keys that the body changes on purpose. Every run would conflict with itself there."""
        low = first_key(op)
        high = op.delete_range.end if op.HasField("delete_range") else low + (b"\xff" if op.HasField("append") else b"\0")

        def is_apart(start: bytes, end: bytes) -> bool:
            return b"" < end <= low or b"" < high <= start

        self.keys = {key: version for key, version in self.keys.items() if is_apart(key, key + b"\0")}
        self.ranges = {span: since for span, since in self.ranges.items() if is_apart(*span)}

    def conditions(self) -> list[kv_pb2.Condition]:
        conditions = [kv_pb2.Condition(key=key, version_is=version) for key, version in self.keys.items()]
        for (start, end), since in self.ranges.items():
            conditions.append(kv_pb2.Condition(key=start, unchanged=kv_pb2.Unchanged(end=end, since_version=since)))
        return conditions


class Outside:
    """The calls that the body of one transaction makes outside of it, through the same connection."""

    def __init__(self, connection: object, namespace_id: int) -> None:
        self._connection = connection
        self._namespace_id = namespace_id or 1
        self.reads = OutsideReads()
        self._refused: bytes | None = None
        self.is_running = False
        """Whether the body is running. A task that it has started keeps a copy of the context beyond that."""
        self.calls = 0
        """The replies and failures that the body has received through the client."""
        self.has_called = False
        """Whether the body has used the client since the run took its snapshot."""

    def begin(self) -> None:
        self.reads = OutsideReads()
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
    """Marks the calls of the running bodies as deliberate."""
    return _Setting(_DELIBERATE, _RUNNING.get())


def _running(connection: object) -> list[Outside]:
    return [outside for outside in _RUNNING.get() if outside.is_running and outside._connection is connection]


def checking_runs(connection: object, namespace_id: int, level: kv_pb2.ReadLevel) -> Iterator[OutsideReads]:
    """Yields the runs whose commits must check a read.

    A commit cannot change another namespace, and no write can outdate the past. But a snapshot that the run itself has taken
    stands for the latest state, as it does in the later pages of a scan.
    """
    for outside in _running(connection):
        is_history = level.HasField("snapshot_version") and level.snapshot_version not in outside.reads.versions
        if outside._namespace_id == (namespace_id or 1) and not is_history and outside not in _DELIBERATE.get():
            yield outside.reads


def check_write(connection: object, request: kv_pb2.WriteRequest) -> None:
    """Refuses a write that a body makes by mistake. It may grant and revoke leases, and so acquire and release locks."""
    for outside in _running(connection):
        if not request.ops or any(op.WhichOneof("op") in ("grant", "end_lease") for op in request.ops):
            continue
        if outside not in _DELIBERATE.get():
            outside._refused = first_key(request.ops[0])
            raise _mistake(outside._refused)
        if outside._namespace_id == (request.namespace_id or 1):
            for op in request.ops:
                outside.reads.forget(op)


def first_key(op: kv_pb2.Op) -> bytes:
    key = op.put.key or op.put_for.key or op.put_keeping_ttl.key or op.add.key or op.touch.key or op.delete.key
    return key or op.append.prefix or op.delete_range.start or op.grant.lease.at or op.end_lease.at


def note_call(connection: object) -> None:
    """Reports a reply or a failure to the transactions whose bodies have received it."""
    for outside in _running(connection):
        outside.calls += 1
        outside.has_called = True


def _mistake(key: bytes) -> InvalidError:
    return InvalidError(
        f"the body of a transaction tried to write {key[:64]!r} outside of the transaction; write through it instead, with "
        "`tx.put`, `tx.delete` or `tx.push`; if the write must take effect at once and in every run, put it under "
        "`with tx.outside():`"
    )
