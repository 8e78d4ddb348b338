"""Reads a range page by page at one version."""

import sys
from collections import deque
from copy import copy

from ._proto import kv_pb2
from ._scope import Scope
from ._values import Row, integer

_PAGE_ROWS_MAX = 4096
PAGE_BYTES_MAX = 1 << 20


def rows_wanted(limit: int | None) -> int:
    return sys.maxsize if limit is None else integer("limit", limit)


class Scan:
    """An iterator over rows. After an error, iterating again continues where it stopped."""

    def __init__(self, scope: Scope, request: kv_pb2.ScanRequest, limit: int | None) -> None:
        self._scope, self._request, self._left, self._page_rows = scope, request, rows_wanted(limit), _PAGE_ROWS_MAX
        self._rows: deque[Row] = deque()
        self.version: int | None = None
        """The version at which the scan reads. `None` before the first page, and with `max_staleness`."""

    def __aiter__(self) -> "Scan":
        return self

    async def __anext__(self) -> Row:
        if self._rows or await self._fill():
            return self._rows.popleft()
        raise StopAsyncIteration

    async def _fill(self) -> bool:
        while self._left and not self._rows:
            request = copy(self._request)
            request.limit = min(self._left, self._page_rows)
            page = await self._scope.page(request, self._scope.deadline())
            if not request.level.HasField("bounded_stale_ms"):
                self.version = request.level.snapshot_version = page.snapshot_version
            rows = [Row(row.key, row.value, row.version) for row in page.rows]
            # No call separates these assignments, so an interruption neither skips nor repeats a page.
            self._request, self._left = request, self._left - len(rows) if page.HasField("resume") else 0
            self._rows += rows
            # If the rows asked for do not fit in one page, the node reads further pages ahead in vain.
            fitting = len(page.rows) * PAGE_BYTES_MAX // (page.ByteSize() + 1) if page.rows else self._page_rows
            self._page_rows = min(max(fitting, 1), _PAGE_ROWS_MAX)
        return bool(self._rows)
