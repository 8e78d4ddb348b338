#!/usr/bin/env python3
"""Runs the tests of all test programs side by side, each in a process of its own.

Most tests wait for timers, so several can share a processor. tests/schedule.txt names those that cannot. `make test` builds the
workspace and then calls this script. nextest could do most of this, but Debian 12 does not package it, so every
newcomer would have to compile it first.
"""

import argparse
import io
import json
import os
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from collections import deque
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path
from typing import IO

ROOT = Path(__file__).resolve().parent.parent
SCHEDULE = ROOT / "tests/schedule.txt"
CARGO = shlex.split(os.environ.pop("CARGO", "cargo --config .cargo/optimised.toml"))
PROCESSORS = len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count() or 1

# The share of a processor, in thirds, that a test of each class is given. tests/schedule.txt explains the classes.
THIRDS = {"alone": 3 * PROCESSORS, "timed": 3, "idle": 1, "heavy": 3, "waiting": 1, "background": 3}
# A phase ends before the next begins. Each is a list of queues, and each queue is given all processors.
PHASES = [[["heavy", "waiting"], ["background"]], [["idle", "timed"]], [["alone"]]]

POLL_S = 0.005
REPORT_AFTER_S = 180
KILL_AFTER_S = 1200


@dataclass
class Test:
    """One test of a test program, or a whole suite that has its own runner."""

    name: str
    command: list[str]
    folder: Path = ROOT
    # What the output must contain. A test program also succeeds if it has no test of the given name.
    proof: str = ""
    kind: str = "waiting"
    rank: int = sys.maxsize


@dataclass
class Running:
    test: Test
    process: subprocess.Popen[bytes]
    output: IO[bytes]
    started: float
    is_reported: bool = False


@dataclass
class Result:
    test: Test
    passed: bool
    wall_s: float
    cpu_s: float


@dataclass
class Queue:
    waiting: deque[Test]
    running: list[Running] = field(default_factory=list)

    def fill(self) -> None:
        """Starts tests in order, as long as the next one fits."""
        while self.waiting:
            used = sum(THIRDS[running.test.kind] for running in self.running)
            if used + THIRDS[self.waiting[0].kind] > 3 * PROCESSORS:
                return
            self.running.append(start(self.waiting.popleft()))


def listed(program: str, *options: str) -> list[str]:
    lines = subprocess.check_output([program, "--list", "--format", "terse", *options], text=True).splitlines()
    return [line.removesuffix(": test") for line in lines if line.endswith(": test")]


def discover() -> list[Test]:
    """Returns every test that is not ignored. Its name begins with the name of its program."""
    build = [*CARGO, "build", "--locked", "--workspace", "--all-targets", "--quiet", "--message-format=json-render-diagnostics"]
    tests = [
        Test("doc", [*CARGO, "test", "--locked", "--workspace", "--doc", "--no-fail-fast"]),
        Test("python", [str(ROOT / "scripts/python"), "test"]),
    ]
    for message in map(json.loads, subprocess.check_output(build, cwd=ROOT).splitlines()):
        if message["reason"] != "compiler-artifact" or not message["profile"]["test"]:
            continue
        program, target, folder = message["executable"], message["target"], Path(message["manifest_path"]).parent
        prefix = target["name"] if target["kind"] == ["test"] else folder.name.removeprefix("kontiki-") + "-" + target["kind"][0]
        ignored = set(listed(program, "--ignored"))
        names = [name for name in listed(program) if name not in ignored]
        tests += [Test(f"{prefix}::{name}", [program, "--exact", name], folder, " 1 passed;") for name in names]
    return sorted(tests, key=lambda test: test.name)


def read_schedule() -> list[tuple[str, str]]:
    """Returns the section and the pattern of each line."""
    rules, section = [], ""
    for line in SCHEDULE.read_text().splitlines():
        line = line.partition("#")[0].strip()
        if line.startswith("["):
            section = line.strip("[]")
        elif line and section not in THIRDS:
            sys.exit(f"{SCHEDULE}: `{line}` is in the unknown section [{section}]")
        elif line:
            rules.append((section, line))
    return rules


def classify(tests: list[Test], rules: list[tuple[str, str]]) -> None:
    """Gives each test the class of the first pattern that matches it."""
    for rank, (section, pattern) in reversed(list(enumerate(rules))):
        matching = [test for test in tests if fnmatchcase(test.name, pattern)]
        # Otherwise a renamed test would lose its class unnoticed.
        if not matching:
            sys.exit(f"{SCHEDULE}: `{pattern}` matches no test; correct or remove it")
        for test in matching:
            test.kind, test.rank = section, rank


def yield_to_others() -> None:
    if sys.platform == "linux":
        os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
    else:
        os.nice(19)


def start(test: Test) -> Running:
    # With a pipe, a process that the test leaves behind would keep the runner waiting.
    output = tempfile.TemporaryFile()  # noqa: SIM115
    process = subprocess.Popen(
        test.command,
        cwd=test.folder,
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=output,
        preexec_fn=yield_to_others if test.kind == "background" else None,
    )
    return Running(test, process, output, time.monotonic())


def poll(running: Running, show: bool) -> Result | None:
    """Prints and returns the result of a test if it has ended."""
    test, wall_s = running.test, time.monotonic() - running.started
    pid, status, usage = os.wait4(running.process.pid, os.WNOHANG)
    if pid == 0:
        if wall_s > KILL_AFTER_S:
            os.kill(running.process.pid, signal.SIGKILL)
        elif wall_s > REPORT_AFTER_S and not running.is_reported:
            running.is_reported = True
            print(f"still running after {REPORT_AFTER_S} s: {test.name}")
        return None
    code = running.process.returncode = os.waitstatus_to_exitcode(status)
    with running.output as output:
        output.seek(0)
        text = output.read().decode(errors="replace")
    passed = code == 0 and test.proof in text
    print(f"{'ok' if passed else 'FAILED':6} {wall_s:6.1f} s  {test.name}")
    if not passed:
        print(f"{text}\n{test.name} {'did not end in time' if wall_s > KILL_AFTER_S else f'ended with status {code}'}\n")
    elif show:
        print(text)
    else:
        sys.stdout.writelines(line for line in text.splitlines(keepends=True) if line.startswith("SKIPPED"))
    return Result(test, passed, wall_s, usage.ru_utime + usage.ru_stime)


def run(queues: list[Queue], show: bool) -> list[Result]:
    """Runs one phase."""
    results = []
    try:
        while any(queue.waiting or queue.running for queue in queues):
            for queue in queues:
                queue.fill()
                for running in list(queue.running):
                    if result := poll(running, show):
                        queue.running.remove(running)
                        results.append(result)
            time.sleep(POLL_S)
    finally:
        for queue in queues:
            for running in queue.running:
                running.process.terminate()
    return results


def summarise(results: list[Result], wall_s: float) -> bool:
    """Records the times, lists the failures, and returns whether all tests passed."""
    times = ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "test-times.tsv"
    slowest_first = sorted(results, key=lambda result: -result.wall_s)
    rows = [f"{result.wall_s:.2f}\t{result.cpu_s:.2f}\t{result.test.kind}\t{result.test.name}\n" for result in slowest_first]
    times.write_text("".join(["wall_s\tcpu_s\tclass\ttest\n", *rows]))
    failed = [result.test.name for result in results if not result.passed]
    print(f"\n{len(results) - len(failed)} passed and {len(failed)} failed in {wall_s:.0f} s. Their times are in {times}.")
    for name in failed:
        print(f"FAILED, to repeat it: make test ARGS={name}")
    return not failed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("words", nargs="*", help="run only the tests whose names contain one of these")
    parser.add_argument("--show", action="store_true", help="also print the output of tests that pass")
    parser.add_argument("--list", action="store_true", help="print each test with its class, and run none")
    args = parser.parse_args()

    began, tests, rules = time.monotonic(), discover(), read_schedule()
    classify(tests, rules)
    tests = [test for test in tests if any(word in test.name for word in args.words or [""])]
    if not tests:
        sys.exit(f"no test has {' or '.join(args.words)} in its name; --list prints the names")
    if args.list:
        print("\n".join(f"{test.kind:10} {test.name}" for test in tests))
        return 0
    for test in tests if args.show else []:
        test.command += ["--nocapture"] if test.proof else []

    tests.sort(key=lambda test: test.rank)
    results = []
    for phase in PHASES:
        results += run([Queue(deque(test for test in tests if test.kind in kinds)) for kinds in phase], args.show)
    assert len(results) == len(tests), "every class belongs to a phase"
    return 0 if summarise(results, time.monotonic() - began) else 1


if __name__ == "__main__":
    assert isinstance(sys.stdout, io.TextIOWrapper)
    sys.stdout.reconfigure(line_buffering=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        sys.exit(main())
    except subprocess.CalledProcessError as error:
        sys.exit(str(error))
    except KeyboardInterrupt:
        sys.exit(130)
