"""Limits the reads that an asyncio client has in flight. If a burst were sent at once, all its reads would finish late, and
most would time out. A blocking client is limited by its threads.
"""

from collections import OrderedDict

from ._clock import monotonic
from ._runtime import Tasks

PLACES = 128
# The reads that hold the places may be waiting for something else. While none ends for this long, the places double.
_STUCK_AFTER = 0.2


class Places:
    """Hands out places in order of arrival."""

    def __init__(self) -> None:
        self._taken, self._limit, self._moved_at = 0, PLACES, 0.0
        self._waiting: OrderedDict[Tasks.Signal, None] = OrderedDict()

    async def take(self, deadline: float) -> bool:
        """Returns whether the caller has got a place before the deadline. If so, it must call `free`."""
        if self._taken < self._limit:
            self._taken, self._moved_at = self._taken + 1, monotonic()
            return True

        granted, look_after = Tasks.Signal(), _STUCK_AFTER
        self._waiting[granted] = None
        try:
            while not await granted.wait(min(look_after, deadline - monotonic())) and monotonic() < deadline:
                look_after = _STUCK_AFTER if self._widen_if_stuck() else 2 * look_after
        except BaseException:
            if granted.is_set:
                self.free()
            raise
        finally:
            self._waiting.pop(granted, None)
        return granted.is_set

    def free(self) -> None:
        self._taken, self._limit = self._taken - 1, max(PLACES, self._limit - 1)
        self._grant()

    def _widen_if_stuck(self) -> bool:
        if is_stuck := monotonic() - self._moved_at >= _STUCK_AFTER:
            self._limit *= 2
            self._grant()
        return is_stuck

    def _grant(self) -> None:
        self._moved_at = monotonic()
        while self._waiting and self._taken < self._limit:
            self._taken += 1
            self._waiting.popitem(last=False)[0].set()
