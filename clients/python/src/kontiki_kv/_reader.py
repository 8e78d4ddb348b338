"""The reads of one run of a transaction. A quorum confirms the first read of each partition, and any replica that is no older
serves the others. Correctness does not depend on that choice, because the run's end validates all reads.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Awaitable, Callable
from copy import copy
from typing import TypeVar

from ._barrier import Snapshot
from ._errors import InvalidError, VersionError
from ._outside import Outside, Span, note_seen
from ._proto import kv_pb2
from ._scan import covered
from ._scope import Scope

R = TypeVar("R", kv_pb2.BatchGetResponse, kv_pb2.ScanResponse)


class Reader:
    def __init__(self, scope: Scope, deadline: float, outside: Outside, snapshot: Snapshot | None) -> None:
        self.snapshot = snapshot
        self.has_lost_snapshot = False
        self.has_left_snapshot = False
        self._scope = scope
        self._deadline = deadline
        self._outside = outside
        self._split_keys = scope.split_keys.get(scope.namespace_id, [])
        self._positions: set[int] = set()
        """The confirmed partitions, as positions among the split keys. Those may be outdated."""
        self._clocks: dict[int, int] = {}
        """The version at which each partition was confirmed, by its id."""
        self._has_missed = False

    async def look_up(self, keys: list[bytes]) -> list[kv_pb2.Lookup]:
        if not keys:
            return []
        spans = [(key, key + b"\0") for key in keys]
        await self._catch_up(spans)

        positions = {bisect_right(self._split_keys, key) for key in keys}
        response = await self._read(positions, lambda level: self._scope.batch_get(keys, level, self._deadline))
        for span, lookup in zip(spans, response.lookups, strict=True):
            self._tell_enclosing(span, lookup.row.version or lookup.clock)
        return list(response.lookups)

    async def page(self, start: bytes, end: bytes, limit: int, reverse: bool, is_short: bool) -> kv_pb2.ScanResponse:
        async def send(level: kv_pb2.ReadLevel | None) -> kv_pb2.ScanResponse:
            request = kv_pb2.ScanRequest(start=start, end=end, limit=limit, reverse=reverse, level=level, not_resumable=is_short)
            page = await self._scope.page(copy(request), self._deadline)
            self._tell_enclosing(covered(request, page), page.snapshot_version)
            return page

        await self._catch_up([(start, end)])
        first = bisect_right(self._split_keys, start)
        last = bisect_left(self._split_keys, end) if end else len(self._split_keys)
        return await self._read({first} if first == last else set(), send)

    def _tell_enclosing(self, span: Span, newest: int) -> None:
        """Reports a read to the transactions in whose bodies this one runs."""
        note_seen(self._scope.connection, self._scope.namespace_id, span, newest, reader=self._outside)

    async def _catch_up(self, spans: list[Span]) -> None:
        """Leaves the snapshot if it would hide what the body has written, or has read of these keys, through the client."""
        if not self.snapshot or self.has_left_snapshot:
            return
        if self._outside.has_writes:
            self.has_left_snapshot = True
            return

        since = self.snapshot.version
        doubtful = [kv_pb2.ReadRange(start=start, end=end, since_version=since) for start, end in self._outside.doubtful(spans)]
        try:
            is_unchanged = await self._scope.is_unchanged(doubtful, self._deadline)
        except (InvalidError, VersionError):
            is_unchanged = False  # Reading the latest state is always correct.
        self.has_left_snapshot |= not is_unchanged

    async def _read(self, positions: set[int], send: Callable[[kv_pb2.ReadLevel | None], Awaitable[R]]) -> R:
        if self.snapshot and not self.has_left_snapshot:
            try:
                return await send(kv_pb2.ReadLevel(snapshot_version=self.snapshot.version))
            except VersionError:
                self.has_lost_snapshot = True
                raise

        is_confirmed = len(positions) == 1 and positions <= self._positions
        if is_confirmed and not self._has_missed and not self._outside.has_observed:
            # With an empty token, a replica that lags answers at once.
            response = await send(kv_pb2.ReadLevel(at_least=kv_pb2.Token()))
            seen = response.header.token.seen
            if any(partition not in self._clocks for partition in seen):
                await self._scope.fetch_split_keys(self._deadline)
            elif seen and all(clock >= self._clocks[partition] for partition, clock in seen.items()):
                return response
            self._has_missed = True

        response = await send(None)
        self._positions |= positions
        self._clocks.update(response.header.token.seen)
        return response
