"""The command line of the soak test. KONTIKI_BIN names the program."""

import argparse
import json
import shutil
import signal
import sys
import time
from pathlib import Path

from harness import require_program

from .nodes import Nodes
from .plot import plot
from .verdict import MINUTES_MIN, judge, read
from .workload import Workload

SAMPLE_SECONDS = 15


def run(folder: Path, minutes: float, rate: float) -> None:
    # The nodes are stopped while the stack unwinds.
    signal.signal(signal.SIGTERM, lambda number, _frame: sys.exit(128 + number))
    with Nodes(folder / "cluster") as nodes, (folder / "samples.jsonl").open("x") as samples:
        nodes.start()
        workload = nodes.enter_context(Workload(nodes, rate))
        started, cpu_seconds = time.monotonic(), nodes.cpu_seconds()
        for number in range(1, round(minutes * 60 / SAMPLE_SECONDS) + 1):
            time.sleep(max(0, started + number * SAMPLE_SECONDS - time.monotonic()))
            values, steps, failures = workload.drain()
            try:
                values |= nodes.measure()
                before, cpu_seconds = cpu_seconds, nodes.cpu_seconds()
                values["processor ms per step"] = {"all nodes": 1000 * (cpu_seconds - before) / max(1, steps)}
            except OSError as error:
                failures.append(f"a node cannot be measured: {error}")
            sample = {"minute": (time.monotonic() - started) / 60, "values": values, "failures": failures}
            print(json.dumps(sample), file=samples, flush=True)
            if failures or number % 20 == 0:
                print(f"minute {sample['minute']:.0f} of {minutes:g}", *failures, sep="\n  ", flush=True)
            if not nodes.are_running():
                return


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/python soak")
    parser.add_argument("verb", choices=["run", "report"], help="`report` judges and plots the samples so far, also during a run")
    parser.add_argument("folder", type=Path, help="holds the data (2 GB), the logs, samples.jsonl and soak.png")
    parser.add_argument("--minutes", type=float, default=MINUTES_MIN, help="the length of a run (default: %(default)s)")
    parser.add_argument("--rate", type=float, default=1, help="multiplies the rate of calls (default: %(default)s)")
    args = parser.parse_args()
    if not (args.minutes >= 1 and args.rate >= 0.2):
        parser.error("give --minutes of at least 1, and a --rate of at least 0.2, which still fills the caches in time")
    folder = args.folder.resolve()
    if args.verb == "run":
        require_program()
        if folder.exists() and any(folder.iterdir()):
            parser.error(f"{folder} is not empty; name a new folder")
        print(f"The samples and logs go to {folder}", flush=True)
        run(folder, args.minutes, args.rate)
    if not (folder / "samples.jsonl").is_file() or not (samples := read(folder / "samples.jsonl")):
        parser.error(f"{folder} has no samples; a run writes one every {SAMPLE_SECONDS} s")
    trends, problems = judge(samples)
    print(*trends, *(f"FAILED: {problem}" for problem in problems), sep="\n", flush=True)
    plot(samples, trends, folder / "soak.png")
    print(f"The plot is {folder / 'soak.png'}")
    if problems:
        sys.exit(1)
    if args.verb == "run":
        shutil.rmtree(folder / "cluster")
    print("passed")


main()
