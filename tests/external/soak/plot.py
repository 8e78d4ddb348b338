"""Draws the samples of a soak test, with one panel for each quantity."""

from importlib import import_module
from pathlib import Path

from .verdict import TOLERANCES, Sample, Trend, series, windows


def plot(samples: list[Sample], trends: list[Trend], path: Path) -> None:
    # Only this drill installs matplotlib, so the type checker must not look for it.
    figure = import_module("matplotlib.figure").Figure(figsize=(15, 13), layout="constrained")
    figure.supxlabel("minutes (the verdict compares the shaded windows)")
    for quantity, panel in zip((*TOLERANCES, "load average"), figure.subplots(5, 3, sharex=True).flat, strict=True):
        grows = any(trend.grows for trend in trends if trend.quantity == quantity)
        panel.set_title(f"{quantity}: grows" if grows else quantity, color="red" if grows else "black")
        if not (sources := series(samples, quantity)):
            panel.text(0.5, 0.5, "not measured", ha="center", transform=panel.transAxes)
            continue
        for source, points in sources.items():
            panel.plot(list(points), list(points.values()), label=source, linewidth=0.8)
        for window in windows(samples):
            panel.axvspan(*window, color="0.93")
        if "latency" in quantity:
            panel.set_yscale("log")
        else:
            panel.set_ylim(0, 1.1 * panel.get_ylim()[1])
        panel.legend(fontsize="x-small", ncols=4)
    figure.savefig(path, dpi=90)
