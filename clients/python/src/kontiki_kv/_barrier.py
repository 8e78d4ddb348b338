"""Lets a read-only transaction end although others keep writing what it reads.

A read barrier is a write without operations, whose conditions lock keys. The snapshot at its version shows those keys as they
were at the moment of its commit, so a run that reads no other keys needs no validation.
"""

from bisect import bisect_right
from collections.abc import Iterable
from contextlib import suppress
from itertools import pairwise
from typing import NamedTuple

from ._clock import monotonic
from ._errors import DeniedError, InvalidError, KontikiError
from ._outside import Span
from ._proto import kv_pb2
from ._scope import Scope

# A barrier delays writers, so it is used only after this many conflicts.
_CONFLICTS_MIN = 2
# After this many barriers, the next locks whole partitions. Its snapshot hides more writes, so it is the last resort.
_NARROW_BARRIERS_MAX = 2
_VERSION_MAX = 2**64 - 1


def union(spans: Iterable[Span]) -> list[Span]:
    """Returns the same keys as sorted spans that do not touch."""
    merged: list[Span] = []
    for start, end in sorted(spans):
        if merged and (not merged[-1][1] or start <= merged[-1][1]):
            first, last = merged.pop()
            merged.append((first, last and end and max(last, end)))
        elif start < end or not end:
            merged.append((start, end))
    return merged


class Snapshot(NamedTuple):
    """A version, and the keys for which it shows the state of one moment."""

    version: int
    spans: list[Span]

    def covers(self, reads: Iterable[Span]) -> bool:
        return all(self._covers(*read) for read in reads)

    def _covers(self, start: bytes, end: bytes) -> bool:
        at = bisect_right(self.spans, start, key=lambda span: span[0])
        return bool(end and start >= end) or (at > 0 and union([self.spans[at - 1], (start, end)]) == [self.spans[at - 1]])


class Barriers:
    """The consecutive runs of one transaction that have conflicted without writing."""

    def __init__(self, scope: Scope) -> None:
        self._scope = scope
        self._reads: list[Span] = []
        self._conflicts = 0
        self._committed = 0
        self._is_late = False
        self._timeout = 0.0
        self._refused_with: list[bytes] | None = None
        """The split keys with which the caller's rights or the limits of a write allowed no barrier."""

    @property
    def is_due(self) -> bool:
        return self._conflicts >= _CONFLICTS_MIN or self._is_late

    @property
    def is_promising(self) -> bool:
        return self.is_due and self._refused_with is None

    def note_conflict(self, reads: Iterable[Span], is_late: bool, timeout: float) -> None:
        """Records a run. `is_late` says that the transaction has no time for many more, and `timeout` limits the next barrier."""
        self._reads = union([*self._reads, *reads])
        self._conflicts += 1
        self._is_late = is_late
        self._timeout = timeout

    async def commit(self) -> Snapshot | None:
        """Commits a barrier. After a failure, the run reads the latest state as usual."""
        deadline = monotonic() + self._timeout
        with suppress(KontikiError):
            split_keys = await self._scope.fetch_split_keys(deadline)
            for spans in self._choices(split_keys) if split_keys != self._refused_with else []:
                with suppress(InvalidError, DeniedError):
                    return await self._commit(spans, deadline)
            self._refused_with = split_keys
        return None

    def _choices(self, split_keys: list[bytes]) -> list[list[Span]]:
        """Returns the sets of spans to try. Each span lies in one partition."""
        by_partition: dict[int, list[Span]] = {}
        for start, end in self._reads:
            inner = (key for key in split_keys if start < key and (not end or key < end))
            for piece in pairwise([start, *inner, end]):
                by_partition.setdefault(bisect_right(split_keys, piece[0]), []).append(piece)

        bounds = [b"", *split_keys, b""]
        whole = [(bounds[at], bounds[at + 1]) for at in by_partition]
        exact = [piece for pieces in by_partition.values() for piece in pieces]
        hulls = [(pieces[0][0], pieces[-1][1]) for pieces in by_partition.values()]
        # Conflicts after barriers show that the body reads other keys in each run.
        is_wide = self._committed >= (1 if self._is_late else _NARROW_BARRIERS_MAX)
        return [whole, exact, hulls] if is_wide else [exact, hulls]

    async def _commit(self, spans: list[Span], deadline: float) -> Snapshot:
        # A partition evaluates no condition after one that fails, but locks them all for the else branch. A span may therefore
        # have any number of rows.
        request = kv_pb2.WriteRequest(namespace_id=self._scope.namespace_id, else_branch=kv_pb2.ElseBranch())
        for start, end in spans:
            request.conditions.add(key=start or b"\0", version_below=0)
            if end != start + b"\0":
                request.conditions.add(key=start, unchanged=kv_pb2.Unchanged(end=end, since_version=_VERSION_MAX))

        response = await self._scope.writer.write(request, deadline)
        self._committed += 1
        return Snapshot(response.version, union(spans))
