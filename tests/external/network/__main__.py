"""Measures Kontiki beside etcd over slow links, and fails if Kontiki exceeds a limit. Needs root, cc, ip and nsenter.

KONTIKI or KONTIKI_BIN names the program. ETCD names an etcd 3.5, which is left out if there is none.
"""

import argparse
import signal
import sys
from pathlib import Path

from harness import DrillError, drill_folder, require

from .links import Network
from .rows import ROWS, Result
from .stores import ETCD, Etcd, Kontiki

STORES: dict[str, type[Kontiki] | type[Etcd]] = {"kontiki": Kontiki, "etcd": Etcd}
MISSED = "MISSED"


def measure(row: str, name: str, folder: Path, network: Network) -> Result:
    with STORES[name](folder / f"{row}-{name}", network) as store:
        try:
            result = ROWS[row].measure(store)
        except DrillError as error:
            result = Result(str(error), met=False)
    print(f"{row:9} {name:8} {result.text}", flush=True)
    return result


def verdict(results: dict[str, Result]) -> str:
    ours = results.get("kontiki")
    if ours is None:
        return "not judged"
    if not ours.met:
        return MISSED
    if ours.rate is None:
        return "met"

    theirs = results.get("etcd")
    if theirs is None or theirs.rate is None:
        return "not compared"
    # A rate depends on the build and the machine, so it is reported and fails no run, as in the benchmarks.
    return "met" if ours.rate >= theirs.rate else f"only {ours.rate / theirs.rate:.2f} times etcd"


def print_table(stores: list[str], table: dict[str, dict[str, Result]]) -> None:
    lines = [["case", "target", *stores, "verdict"], ["---"] * (len(stores) + 3)]
    for row, results in table.items():
        lines.append([ROWS[row].case, ROWS[row].target, *(results[store].text for store in stores), verdict(results)])

    print()
    for cells in lines:
        print("|", " | ".join(cells), "|", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/python network-drill", description=__doc__)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS))
    parser.add_argument("--stores", nargs="+", choices=STORES, default=list(STORES) if ETCD else ["kontiki"])
    args = parser.parse_args()
    if "etcd" in args.stores and not ETCD:
        parser.error("there is no etcd; install it, or set ETCD")

    # The nodes are stopped while the stack unwinds.
    signal.signal(signal.SIGTERM, lambda number, _frame: sys.exit(128 + number))
    with drill_folder("network") as folder:
        network = Network(folder)
        table = {row: {store: measure(row, store, folder, network) for store in args.stores} for row in args.rows}
        print_table(args.stores, table)

        missed = [row for row, results in table.items() if verdict(results) == MISSED]
        require(not missed, f"Kontiki missed the targets of: {', '.join(missed)}")


if __name__ == "__main__":
    main()
