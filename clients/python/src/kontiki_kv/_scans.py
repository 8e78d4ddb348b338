"""Remembers what one run of a transaction has scanned: the ranges for its commit, and the rows for its later gets."""

from bisect import bisect_left, bisect_right
from collections.abc import Collection

from ._barrier import union
from ._outside import Outside, Span
from ._proto import kv_pb2

# The most keys that one range condition may cover at any cluster level.
_RANGE_KEYS_MAX = 4096
# The size of the pages whose rows a run keeps. It reads any further rows again, if it needs them.
_KEPT_BYTES_MAX = 16 * 1024 * 1024


class Scans:
    def __init__(self, outside: Outside) -> None:
        self.ranges: dict[Span, int] = {}
        """The version at which each range was read."""
        self._outside = outside
        self._keys: set[bytes] = set()
        self._rows: dict[bytes, tuple[kv_pb2.ScanResponse, int]] = {}
        """The page of each kept row, and its position there. A copy of each row would double the time of a scan."""
        self._kept_bytes = 0
        self._calls = outside.calls

    def note_rows(self, page: kv_pb2.ScanResponse, keys: Collection[bytes]) -> None:
        """Takes a page, and the keys of its rows in the same order."""
        self._forget_after_call()
        self._keys.update(keys)
        self._kept_bytes += page.ByteSize()
        if self._kept_bytes <= _KEPT_BYTES_MAX:
            self._rows.update((key, (page, at)) for at, key in enumerate(keys))

    def look_up(self, keys: list[bytes]) -> dict[bytes, kv_pb2.Lookup]:
        """Returns those of the keys whose rows are kept."""
        self._forget_after_call()
        kept = {key: self._rows[key] for key in keys if key in self._rows}
        return {key: kv_pb2.Lookup(row=page.rows[at], clock=page.snapshot_version) for key, (page, at) in kept.items()}

    def _forget_after_call(self) -> None:
        """A body that has called the client may know of newer writes than the kept rows show."""
        if self._calls != self._outside.calls:
            self._calls = self._outside.calls
            self._rows = {}
            self._kept_bytes = 0

    def conditions(self, lookups: dict[bytes, kv_pb2.Lookup]) -> list[kv_pb2.Condition]:
        """Returns the conditions for the scans and for the gets, without those that another one implies."""
        ranges = self._joined(self.ranges)
        conditions = []
        for key, lookup in lookups.items():
            at = bisect_right(ranges, key, key=lambda joined: joined[0]) - 1
            is_in_range = at >= 0 and (not ranges[at][1] or key < ranges[at][1])
            if not is_in_range or ranges[at][2] > lookup.clock:
                conditions.append(kv_pb2.Condition(key=key, version_is=lookup.row.version))

        for start, end, since in ranges:
            conditions.append(kv_pb2.Condition(key=start, unchanged=kv_pb2.Unchanged(end=end, since_version=since)))
        return conditions

    def unjoined(self) -> list[Span]:
        """Returns the scanned spans, if their ranges would be fewer conditions at one version."""
        if len(self._joined(dict.fromkeys(self.ranges, 0))) >= len(self._joined(self.ranges)):
            return []
        return union(self.ranges)

    def advance(self, versions: dict[Span, int], lookups: dict[bytes, kv_pb2.Lookup]) -> None:
        """Records that the reads within each of the sorted spans are still true at its version."""
        spans = list(versions)

        def version_at(key: bytes) -> int:
            at = bisect_right(spans, key, key=lambda span: span[0]) - 1
            return versions[spans[at]] if at >= 0 and (not spans[at][1] or key < spans[at][1]) else 0

        self.ranges = {span: version_at(span[0]) or since for span, since in self.ranges.items()}
        for key, lookup in lookups.items():
            lookup.clock = max(lookup.clock, version_at(key))

    def _joined(self, ranges: dict[Span, int]) -> list[tuple[bytes, bytes, int]]:
        """Joins the ranges that overlap or adjoin, and were read at one version. A lower version could conflict forever."""
        keys = sorted(self._keys)
        joined: list[tuple[bytes, bytes, int]] = []
        for (start, end), since in sorted(ranges.items(), key=lambda item: (item[0][0], item[1])):
            if joined and (not joined[-1][1] or start <= joined[-1][1]):
                first, last, version = joined[-1]
                wider = last and end and max(last, end)
                if wider == last and version <= since:
                    continue

                rows = (bisect_left(keys, wider) if wider else len(keys)) - bisect_left(keys, first)
                if version == since and rows <= _RANGE_KEYS_MAX:
                    joined[-1] = first, wider, version
                    continue
            joined.append((start, end, since))
        return joined
