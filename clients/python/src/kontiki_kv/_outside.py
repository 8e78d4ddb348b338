"""Notices the calls that a transaction's body makes through the client.

If it writes in this way to a key that it has read, it conflicts with itself. The body runs again, and a repetition of that write
is refused before it is sent. A body whose runs converge succeeds, such as one that creates the keys that it finds missing.
"""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from enum import Enum, auto
from typing import NamedTuple

from ._errors import InvalidError
from ._proto import kv_pb2

Span = tuple[bytes, bytes]
"""The keys in `[start, end)`. An empty end means no upper bound."""

RUNNING: ContextVar[tuple["Outside", ...]] = ContextVar("kontiki_transactions", default=())

# How often a body may create other keys instead of reading the one that it created last. A concurrent write can cause such a
# move, but a body that invents a key in every run would never end.
_MOVES_MAX = 8


def _span(op: kv_pb2.Op) -> Span | None:
    if op.HasField("delete_range"):
        return op.delete_range.start, op.delete_range.end
    key = op.put.key or op.put_for.key or op.put_keeping_ttl.key or op.add.key or op.touch.key or op.delete.key
    return (key, key + b"\0") if key else None


def _is_key(span: Span) -> bool:
    return span[1] == span[0] + b"\0"


def _overlap(a: Span, b: Span) -> bool:
    return (not b[1] or a[0] < b[1]) and (not a[1] or b[0] < a[1])


def _is_delete(op: kv_pb2.Op) -> bool:
    return op.WhichOneof("op") in ("delete", "delete_range")


class _Kind(Enum):
    DELETE = auto()
    CREATE = auto()
    """Part of a write that requires a key to be absent and creates that key, so that it cannot be applied twice."""
    UPDATE = auto()


def _kind_of_puts(request: kv_pb2.WriteRequest) -> _Kind:
    absent = {test.key for test in request.conditions if test.absent or (test.HasField("version_is") and not test.version_is)}
    spans = (_span(op) for op in request.ops if not _is_delete(op))
    return _Kind.CREATE if any(span and span[0] in absent for span in spans) else _Kind.UPDATE


class _Overwrite(NamedTuple):
    """An outside write to `span` that has invalidated `read`."""

    read: Span
    span: Span
    kind: _Kind


class Outside:
    """The calls that the body of one transaction makes outside of it, through the same connection."""

    def __init__(self, connection: object, writer: object, namespace_id: int) -> None:
        self._connection = connection
        self._target = writer, namespace_id or 1
        self._written: list[tuple[Span, int, _Kind]] = []
        self._has_unsettled_write = False
        self._puts: list[_Overwrite] = []
        """The overwrites of earlier runs, without the deletes."""
        self._moves = 0
        self._refused: Span | None = None
        self._partial: Span | None = None
        self._is_running = False
        self.calls = 0
        """The replies and failures that the body has received through the client."""
        self.has_called = False
        """Whether the body has used the client since the run took its snapshot."""

    @property
    def has_writes(self) -> bool:
        return bool(self._written) or self._has_unsettled_write

    @contextmanager
    def run(self) -> Iterator[None]:
        enclosing = RUNNING.get()
        self._written = []
        self._has_unsettled_write = False
        self._is_running = True
        try:
            RUNNING.set((*enclosing, self))
            yield
        finally:
            self._is_running = False  # A task that the body has started keeps a copy of the context.
            RUNNING.set(tuple(other for other in RUNNING.get() if other is not self))

    @contextmanager
    def unwatched(self) -> Iterator[None]:
        """Marks the transaction's own reads. They still count as calls of the bodies that enclose it."""
        running = RUNNING.get()
        try:
            RUNNING.set(tuple(other for other in running if other is not self))
            yield
        finally:
            RUNNING.set(running)

    def _sees(self, writer: object, request: kv_pb2.WriteRequest) -> bool:
        return self._is_running and self._target == (writer, request.namespace_id or 1)

    def check_write(self, writer: object, request: kv_pb2.WriteRequest) -> None:
        """Refuses to repeat a write with which the transaction has conflicted, unless that write is idempotent."""
        if not self._sees(writer, request):
            return
        if not self._puts or _kind_of_puts(request) is _Kind.CREATE:
            return

        spans = [span for op in request.ops if not _is_delete(op) and (span := _span(op))]
        for put in self._puts:
            protected = put.read if put.kind is _Kind.UPDATE else put.span
            if any(_overlap(span, protected) for span in spans):
                self._refused = put.read
                raise _mistake(put.read)

    def note_write(self, writer: object, request: kv_pb2.WriteRequest, response: kv_pb2.WriteResponse) -> None:
        if not self._sees(writer, request):
            return

        kind = _kind_of_puts(request)
        for op, result in zip(request.ops, response.results, strict=False):
            if (span := _span(op)) and (not _is_delete(op) or result.delete.existed or result.delete_range.deleted):
                self._written.append((span, response.version, _Kind.DELETE if _is_delete(op) else kind))

    def note_unsettled_write(self, writer: object, request: kv_pb2.WriteRequest) -> None:
        """Counts a write that may have been applied. Only its updates must not be repeated."""
        if not self._sees(writer, request):
            return

        spans = [(span, op) for op in request.ops if (span := _span(op))]
        self._has_unsettled_write |= bool(spans)
        if _kind_of_puts(request) is _Kind.UPDATE:
            self._written += [(span, request.after_version + 1, _Kind.UPDATE) for span, op in spans if not _is_delete(op)]

    def check_commit(self, has_writes: bool) -> None:
        """Raises if the body has swallowed a refusal, or would report success with only its outside write applied."""
        if self._refused:
            raise _mistake(self._refused)
        if self._partial and not has_writes:
            raise _mistake(self._partial)

    def note_conflict(self, reads: dict[Span, int], buffered: Collection[bytes]) -> None:
        """Takes the version at which each span was read, and raises if further runs would not converge."""
        own = [
            _Overwrite(read, span, kind)
            for read, since in reads.items()
            for span, version, kind in self._written
            if since < version and _overlap(read, span)
        ]

        # An outside write to a key that the transaction writes too plays a rival. It is no misplaced part of the work.
        if own and buffered and not any(_overlap((key, key + b"\0"), one.read) for key in buffered for one in own):
            self._partial = own[0].read

        puts = [one for one in own if one.kind is not _Kind.DELETE]
        earlier = {put.span for put in self._puts}
        for put in puts:
            if put.span in earlier:
                raise _mistake(put.read)

        if puts and self._puts and not any(_overlap(read, self._puts[-1].read) for read in reads):
            self._moves += 1
            if self._moves > _MOVES_MAX or any(put.kind is _Kind.UPDATE for put in puts):
                raise _mistake(puts[0].read)
        self._puts += puts


def note_call(connection: object) -> None:
    """Reports a reply or a failure to the transactions whose bodies have received it."""
    for outside in RUNNING.get():
        if outside._is_running and outside._connection is connection:
            outside.calls += 1
            outside.has_called = True


def _mistake(read: Span) -> InvalidError:
    start = read[0]
    what = "the key" if _is_key(read) else "the range that starts at"
    return InvalidError(
        f"the body of a transaction has read {what} {start[:64]!r}, and then written to it outside of the transaction; "
        "that write was applied, but the transaction was not; use `tx.put` or `tx.delete` instead"
    )
