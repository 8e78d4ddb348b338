"""Notices a transaction's body that writes through the client to a key that it has read, and so conflicts with itself.

The body gets one more run, in which that write is refused before it is sent. A body that writes only in its first run succeeds.
"""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from ._errors import InvalidError
from ._proto import kv_pb2

Span = tuple[bytes, bytes]
"""The keys in `[start, end)`. An empty end means no upper bound."""

RUNNING: ContextVar[tuple["Outside", ...]] = ContextVar("kontiki_transactions", default=())


def _span(op: kv_pb2.Op) -> Span | None:
    if op.HasField("delete_range"):
        return op.delete_range.start, op.delete_range.end
    key = op.put.key or op.put_for.key or op.put_keeping_ttl.key or op.add.key or op.delete.key
    return (key, key + b"\0") if key else None


def _overlap(a: Span, b: Span) -> bool:
    return (not b[1] or a[0] < b[1]) and (not a[1] or b[0] < a[1])


def _is_delete(op: kv_pb2.Op) -> bool:
    return op.WhichOneof("op") in ("delete", "delete_range")


class Outside:
    """The writes that the body of one transaction makes outside of it, through the same connection."""

    def __init__(self, writer: object, namespace_id: int) -> None:
        self._target = writer, namespace_id or 1
        self._written: list[tuple[Span, int]] = []
        self._overwritten: list[Span] = []
        self._is_running = self._has_refused = self._is_partial = False

    @contextmanager
    def run(self) -> Iterator[None]:
        enclosing, self._written, self._is_running = RUNNING.get(), [], True
        try:
            RUNNING.set((*enclosing, self))
            yield
        finally:
            self._is_running = False  # A task that the body has started keeps a copy of the context.
            RUNNING.set(tuple(other for other in RUNNING.get() if other is not self))

    def _sees(self, writer: object, request: kv_pb2.WriteRequest) -> bool:
        return self._is_running and self._target == (writer, request.namespace_id or 1)

    def check_write(self, writer: object, request: kv_pb2.WriteRequest) -> None:
        """Refuses to repeat a write with which the transaction has conflicted, unless that write is idempotent."""
        if self._overwritten and self._sees(writer, request):
            absent = {condition.key for condition in request.conditions if condition.absent}
            for span in (_span(op) for op in request.ops if not _is_delete(op)):
                if span and span[0] not in absent and any(_overlap(span, read) for read in self._overwritten):
                    self._has_refused = True
                    raise self._mistake()

    def note_write(self, writer: object, request: kv_pb2.WriteRequest, response: kv_pb2.WriteResponse) -> None:
        if self._sees(writer, request):
            for op, result in zip(request.ops, response.results, strict=False):
                if (span := _span(op)) and (not _is_delete(op) or result.delete.existed or result.delete_range.deleted):
                    self._written.append((span, response.version))

    def check_commit(self, has_writes: bool) -> None:
        """Raises if the body has swallowed a refusal, or would report success with only its outside write applied."""
        if self._has_refused or (self._is_partial and not has_writes):
            raise self._mistake()

    def note_conflict(self, reads: dict[Span, int], buffered: Collection[bytes]) -> None:
        """Takes the version at which each span was read, and raises if the body must not run again."""
        own = [read for read, since in reads.items() if any(since < at and _overlap(read, span) for span, at in self._written)]
        if own and self._overwritten:
            raise self._mistake()
        if own:
            # An outside write to a key that the transaction writes too plays a rival. It is no misplaced part of the work.
            is_rival = any(_overlap((key, key + b"\0"), read) for key in buffered for read in own)
            self._overwritten, self._is_partial = own, bool(buffered) and not is_rival

    def _mistake(self) -> InvalidError:
        start, end = self._overwritten[0]
        what = "the key" if end == start + b"\0" else "the range that starts at"
        return InvalidError(
            f"the body of a transaction has read {what} {start[:64]!r}, and then written to it outside of the transaction; "
            "that write was applied, but the transaction was not; use `tx.put` or `tx.delete` instead"
        )
