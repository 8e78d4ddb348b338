"""Time limits that only a failing test reaches."""

import time

HOUR = 3600
PATIENCE = 120


def until(check):
    deadline = time.monotonic() + PATIENCE
    while not (result := check()):
        assert time.monotonic() < deadline
        time.sleep(0.01)
    return result
