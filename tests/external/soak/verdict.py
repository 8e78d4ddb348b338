"""Decides from the samples of a soak test whether anything grows.

The first half of a run lets the caches fill. The verdict compares the medians of the first and the last third of the second
half. In a run of two hours, each of these windows covers two periods of the slowest cycle, the trimming of the Raft log.
"""

import json
from collections import defaultdict
from pathlib import Path
from statistics import median
from typing import NamedTuple, TypedDict

Values = dict[str, dict[str, float]]
"""The values of each quantity, by their source: a node, or a kind of call."""

MINUTES_MIN = 120
# A quantity is level if it rises by no more than this share of its earlier value plus this amount.
TOLERANCES = {
    "anonymous memory, MiB": (0.03, 0),
    "open files": (0, 4),
    "threads": (0, 4),
    "tasks": (0, 8),
    "other disk use, MiB": (0.1, 0),
    "Raft log on disk, MiB": (0.2, 0),
    "backups, MiB": (0.05, 0),
    "log entries": (0.1, 0),
    "metric series": (0.02, 0),
    "watches": (0, 3),
    "leases": (0, 5),
    "processor ms per step": (0.2, 0),
    "median latency, ms": (0.25, 0.2),
    "highest latency, ms": (0.5, 5),
}
# These must still rise in the last window, because a cluster that has stopped working is level too.
PROGRESS = ("steps", "log trims", "expired keys", "last backup", "last check")


class Sample(TypedDict):
    minute: float
    values: Values
    failures: list[str]


class Trend(NamedTuple):
    quantity: str
    source: str
    early: float
    late: float
    grows: bool

    def __str__(self) -> str:
        return f"{self.quantity:24}{self.source:20}{self.early:10.1f} ->{self.late:10.1f}{'  GROWS' if self.grows else ''}"


def read(path: Path) -> list[Sample]:
    """Ignores a last line that is still being written."""
    return [json.loads(line) for line in path.read_text().split("\n")[:-1]]


def series(samples: list[Sample], quantity: str) -> dict[str, dict[float, float]]:
    """Returns the values of each source by minute."""
    found: dict[str, dict[float, float]] = defaultdict(dict)
    for sample in samples:
        for source, value in sample["values"].get(quantity, {}).items():
            found[source][sample["minute"]] = value
    return dict(sorted(found.items()))


def windows(samples: list[Sample]) -> list[tuple[float, float]]:
    end = samples[-1]["minute"]
    return [(end * 3 / 6, end * 4 / 6), (end * 5 / 6, end)]


def judge(samples: list[Sample]) -> tuple[list[Trend], list[str]]:
    """Returns the trend of every series, and the reasons why the run has failed."""
    trends, problems = [], []
    if failures := [f"minute {sample['minute']:.0f}, {failure}" for sample in samples for failure in sample["failures"]]:
        problems.append(f"{len(failures)} steps failed, the first in {failures[0]}")
    if samples[-1]["minute"] < MINUTES_MIN:
        problems.append(f"the samples cover {samples[-1]['minute']:.1f} minutes, and a verdict needs {MINUTES_MIN}")
    for quantity in (*TOLERANCES, "load average", *PROGRESS):
        if not (sources := series(samples, quantity)):
            problems.append(f"{quantity}: not measured")
        for source, points in sources.items():
            early, late = ([value for at, value in points.items() if start <= at <= end] for start, end in windows(samples))
            if not early or not late:
                problems.append(f"{quantity} ({source}): samples are missing")
            elif quantity in PROGRESS:
                if late[-1] <= late[0]:
                    problems.append(f"{quantity} ({source}): no progress")
            else:
                share, amount = TOLERANCES.get(quantity, (0, float("inf")))
                before, after = median(early), median(late)
                trends.append(Trend(quantity, source, before, after, grows=after > before * (1 + share) + amount))
    return trends, problems + [f"{trend.quantity} ({trend.source}): grows" for trend in trends if trend.grows]
