"""The real time. An application's tests may freeze Python's clocks, but gRPC's deadlines and the nodes' leases still pass."""

import sys
import time
from functools import partial
from types import BuiltinFunctionType

if sys.platform == "linux":
    _CLOCK_REALTIME_COARSE = 5  # Neither freezegun nor time-machine replaces this clock.
    monotonic = partial(time.clock_gettime, time.CLOCK_MONOTONIC)
    _wall_clock = partial(time.clock_gettime, _CLOCK_REALTIME_COARSE)
else:
    # freezegun replaces these functions in every module, but does not look into a `partial`.
    monotonic = partial(time.monotonic)
    _wall_clock = partial(time.time)

_COARSE_ERROR_MAX = 0.02


def is_event_loop_clock_real() -> bool:
    return isinstance(time.monotonic, BuiltinFunctionType)


class Timeout(float):
    """A timeout for gRPC, which computes `time.time() + timeout` and compares that deadline with the real time."""

    def __radd__(self, now: float) -> float:
        real = _wall_clock()
        return (now if abs(now - real) < _COARSE_ERROR_MAX else real) + float(self)
