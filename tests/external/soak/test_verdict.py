"""Tests the verdict on made-up samples. They run before each soak test, which would otherwise pass with a broken verdict."""

import pytest

from .verdict import PROGRESS, TOLERANCES, Sample, judge


def level() -> list[Sample]:
    """Returns a run in which everything rises for 40 minutes, and then follows a sawtooth."""
    samples = []
    for minute in (number / 4 for number in range(1, 481)):
        values = {quantity: {"n1": 2 * min(minute, 40) + minute % 10} for quantity in (*TOLERANCES, "load average")}
        samples.append(Sample(minute=minute, values=values | {quantity: {"n1": minute} for quantity in PROGRESS}, failures=[]))
    return samples


def test_a_level_run_passes_only_if_it_is_complete_and_correct() -> None:
    samples = level()
    assert judge(samples)[1] == []
    assert "the samples cover 100.0 minutes, and a verdict needs 120" in judge(samples[:400])[1]
    samples[3]["failures"].append("a wrong value")
    assert judge(samples)[1] == ["1 steps failed, the first in minute 1, a wrong value"]


@pytest.mark.parametrize("quantity", TOLERANCES)
def test_growth_fails(quantity: str) -> None:
    samples = level()
    for sample in samples:
        sample["values"][quantity]["n2"] = 2 * sample["minute"]
    assert judge(samples)[1] == [f"{quantity} (n2): grows"]


def test_a_leak_of_six_mib_an_hour_fails() -> None:
    samples = level()
    for sample in samples:
        sample["values"]["anonymous memory, MiB"]["n1"] += sample["minute"] / 10
    assert judge(samples)[1] == ["anonymous memory, MiB (n1): grows"]


def test_work_that_stops_and_missing_samples_fail() -> None:
    samples = level()
    for sample in samples[360:]:
        sample["values"]["last backup"]["n1"] = 90
        del sample["values"]["tasks"]
    assert judge(samples)[1] == ["tasks (n1): samples are missing", "last backup (n1): no progress"]
