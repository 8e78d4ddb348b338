"""Reads the tables that Rust programs write. `docs/internals/formats/tables.md` describes their keys.

Only the Rust program has the functions that compute indexed values. So nothing is written here, and an index entry is trusted if
its row exists.
"""

import json
from collections import deque
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Any, Generic, TypeVar

from . import keys
from ._errors import InvalidError, UnavailableError, UndecodableError
from ._proto import kv_pb2
from ._scan import Scan, rows_wanted
from ._scope import Scope
from ._values import Row, TableRow, row_of
from .keys import Key

V = TypeVar("V")

_NAME_BYTES_MAX = 1024
_KEY_BYTES_MAX = 16 * 1024
_PAGE_ENTRIES_MAX = 1024
_RESTORING = b'{"a restore of this table has not finished":true}'


class _Layout:
    """The keys of one table."""

    def __init__(self, name: str) -> None:
        if not isinstance(name, str):
            raise TypeError(f"the table's name is {name!r}; give a str")
        stem = name.encode()
        if not 0 < len(stem) <= _NAME_BYTES_MAX or b"/." in stem:
            raise InvalidError(f"{name[:64]!r} ({len(stem)} bytes) cannot name a table; give 1 to 1024 bytes without `/.`")
        self.name = name
        self.rows = stem + b"/.rows/"
        self.schema = stem + b"/.schema"

    def entries(self, index: str) -> bytes:
        if not isinstance(index, str):
            raise TypeError(f"the index's name is {index!r}; give a str")
        return f"{self.name}/.index/{index}/".encode()


def _select(base: bytes, prefix: Key, start: Key, end: Key, reverse: bool) -> kv_pb2.ScanRequest:
    """Selects the keys that continue `base` with the elements of `prefix`, or with elements in `[start, end)`."""
    low, high = keys.bounds(prefix, prefix=base)
    first, stop = (b"" if bound is None else keys.pack(bound) for bound in (start, end))
    if low != base and (first or stop):
        raise InvalidError("both a prefix or value and a range are given; give only one")

    low += first
    return kv_pb2.ScanRequest(start=low, end=max(low, base + stop) if stop else high, reverse=reverse)


class _IndexScan:
    """Follows index entries to their rows, all at one version. It can take the place of a `Scan`."""

    def __init__(self, scope: Scope, layout: _Layout, index: str, request: kv_pb2.ScanRequest, limit: int | None) -> None:
        self._scope, self._layout, self._index, self._request = scope, layout, index, request
        self._left = rows_wanted(limit)
        self._entries: Scan | None = None
        self._batch_rows = _PAGE_ENTRIES_MAX
        self._returned: set[bytes] = set()
        """The rows that could have another entry in the range."""
        self._rows: deque[Row] = deque()
        self.version: int | None = None

    async def _fill(self) -> bool:
        if self._entries is None:
            self._entries = await self._open()
        while self._left and not self._rows and await self._entries._fill():
            await self._follow(self._entries._rows)
        return bool(self._rows)

    async def _open(self) -> Scan:
        # A row can change while its entries stay, so the version must cover the rows and the schema record, which follow them.
        everything = kv_pb2.ScanRequest(start=self._request.start, end=self._layout.schema + b"\0", keys_only=True, limit=1)
        self.version = (await self._scope.page(everything, self._scope.deadline())).snapshot_version
        self._request.level.snapshot_version = self.version
        await self._check_finished()

        entries = Scan(self._scope, self._request, 0 if self._request.start == self._request.end else None)
        entries._page_rows = min(self._left, _PAGE_ENTRIES_MAX)
        return entries

    async def _check_finished(self) -> None:
        layout = self._layout
        [record] = await self._get([layout.schema])
        if record is None:
            start, end = keys.bounds((), prefix=layout.rows)
            first_row = kv_pb2.ScanRequest(start=start, end=end, keys_only=True, level=self._request.level)
            if not await Scan(self._scope, first_row, limit=1)._fill():
                return  # Nothing has been written yet.
        elif record.value == _RESTORING:
            raise UnavailableError(f"the table {layout.name!r} is being restored from a backup; wait until that has finished")

        try:
            listed = json.loads(record.value)["indexes"] if record else {}
            finished = sorted(name for name, index in listed.items() if index["finished"])
        except (ValueError, TypeError, KeyError, AttributeError):
            raise InvalidError(f"the key {layout.schema!r} is no schema record that this client can read; upgrade it") from None
        if self._index not in finished:
            raise InvalidError(
                f"the table {layout.name!r} has no finished index {self._index[:64]!r}, so a lookup could miss rows; "
                f"use one of {finished}, or have the program that declares the index call `Table::upgrade`"
            )

    async def _follow(self, entries: deque[Row]) -> None:
        """Replaces some entries with their rows."""
        batch = list(islice(entries, min(self._batch_rows, self._left)))
        try:
            rows = await self._get([(self._layout.rows + entry.value)[:_KEY_BYTES_MAX] for entry in batch])
        except InvalidError:
            if len(batch) == 1:
                raise
            self._batch_rows = (len(batch) + 3) // 4  # The rows do not fit in one response.
            return

        for entry, row in zip(batch, rows, strict=True):
            is_exact = self._has_whole_value(entry)
            new = [row] if row and row.key not in self._returned else []
            remembered, left = {row.key for row in new if not is_exact}, self._left - len(new)
            # No call separates these assignments, so an interruption neither skips nor repeats a row.
            self._rows += new
            self._returned |= remembered
            self._left = left
            del entries[0]

    def _has_whole_value(self, entry: Row) -> bool:
        """Whether the scan selects exactly this entry's value, for which a row has only one entry."""
        start, end = self._request.start, self._request.end
        return end == start + b"\xff" and entry.key in (start, start + entry.value)

    async def _get(self, stored_keys: list[bytes]) -> list[Row | None]:
        lookups = await self._scope.look_up(stored_keys, self._request.level, self._scope.deadline())
        return [row_of(lookup.row) for lookup in lookups]


class TableScan(Generic[V]):
    """An iterator over the rows of a table. After an error, iterating again continues where it stopped."""

    def __init__(self, source: Scan | _IndexScan, convert: Callable[[Row], TableRow[V]]) -> None:
        self._source, self._convert = source, convert

    @property
    def version(self) -> int | None:
        """The version at which the scan reads. `None` before the first page."""
        return self._source.version

    def __aiter__(self) -> "TableScan[V]":
        return self

    async def __anext__(self) -> TableRow[V]:
        if self._source._rows or await self._source._fill():
            return self._take()
        raise StopAsyncIteration

    def _take(self) -> TableRow[V]:
        rows = self._source._rows
        try:
            row = self._convert(rows[0])
        except UndecodableError:
            del rows[0]
            raise
        del rows[0]  # Until here, an interruption leaves the row for the next call.
        return row


class Table(Generic[V]):
    """Reads a table. A key or an indexed value is one element or a tuple, as in `kontiki_kv.keys`."""

    def __init__(self, scope: Scope, name: str, decode: Callable[[bytes], V]) -> None:
        self._scope, self._layout, self._decode = scope, _Layout(name), decode

    async def get(self, key: Key) -> TableRow[V] | None:
        """Reads a row, or returns `None`."""
        return (await self.batch_get([key]))[0]

    async def batch_get(self, row_keys: Iterable[Key], /) -> list[TableRow[V] | None]:
        """Reads up to 4096 rows, and returns them in the same order."""
        if isinstance(row_keys, (str, bytes, tuple)):
            raise TypeError(f"a {type(row_keys).__name__} is a single key, where several are expected; give a list")
        stored_keys = [keys.pack(key, prefix=self._layout.rows) for key in row_keys]
        rows = [row_of(lookup.row) for lookup in await self._scope.look_up(stored_keys, None, self._scope.deadline())]
        return [self._convert(row) if row else None for row in rows]

    def scan(
        self, prefix: Key = (), *, start: Key = (), end: Key = (), limit: int | None = None, reverse: bool = False
    ) -> TableScan[V]:
        """Iterates at one version over the rows whose keys begin with the elements of `prefix`, or lie in `[start, end)`.

        A bound of `None` is no bound. The key that is null is `(None,)`.
        """
        request = _select(self._layout.rows, prefix, start, end, reverse)
        request.not_resumable = True
        return TableScan(Scan(self._scope, request, 0 if request.start == request.end else limit), self._convert)

    def find(
        self, index: str, value: Key = (), *, start: Key = (), end: Key = (), limit: int | None = None, reverse: bool = False
    ) -> TableScan[V]:
        """Like `scan`, but selects and orders the rows by their values in an index. Each row appears once.

        Unless `value` is a whole indexed value, the iterator remembers the keys of the rows that it has returned.
        """
        request = _select(self._layout.entries(index), value, start, end, reverse)
        return TableScan(_IndexScan(self._scope, self._layout, index, request, limit), self._convert)

    def _convert(self, row: Row) -> TableRow[V]:
        key: Any = row.key
        try:
            elements = keys.unpack(row.key, prefix=self._layout.rows)
            key = elements[0] if len(elements) == 1 else elements
            return TableRow(key, self._decode(row.value), row.version)
        except (ValueError, RecursionError) as error:
            why = f"the row {key!r:.200} of the table {self._layout.name!r} cannot be decoded: {error}"
            raise UndecodableError(f"{why}; pass a matching `decode`, or correct the row", row.key) from error
