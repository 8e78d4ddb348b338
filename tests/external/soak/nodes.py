"""The three servers of a soak test, and the resources that they use."""

import os
import urllib.request
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

from harness import NODES, PATIENCE_SECONDS, PROGRAM, Processes

from .verdict import Values

MIB = 1024 * 1024
# The smallest budget has a block cache of 16 MiB, which the rows exceed, and memtables that fill within minutes.
SETTINGS = (
    "--memory 128MiB --retention 2m --check-period 5m --backup-to backups --backup-every 1m --backup-full-every 5m "
    "--backup-keep 2 --heartbeat 300ms --etcd-compact-after 2m --boundaries row/10000,zone/"
)
GAUGES = {"tasks": "runtime_tasks", "watches": "watches", "leases": "leases", "log entries": "log_entries"}
COUNTERS = {
    "log trims": "raft_log_trims_total",
    "expired keys": "keys_expired_total",
    "last backup": "last_backup_timestamp_seconds",
    "last check": "replica_check_completed_timestamp_seconds",
}
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def disk_mib(folder: Path) -> float:
    """Returns the allocated space, in which hard links count once."""
    blocks = {}
    for parent, folders, files in os.walk(folder):
        for name in folders + files:
            with suppress(FileNotFoundError):
                found = os.stat(Path(parent, name))
                blocks[found.st_ino] = found.st_blocks
    return sum(blocks.values()) * 512 / MIB


class Nodes(Processes):
    """A cluster on loopback."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        (folder / "backups").mkdir(parents=True)
        self.grpc, self.http, self.etcd = ({node: self.reserve_address() for node in NODES} for _ in range(3))

    def start(self) -> None:
        members = ",".join(self.grpc.values())
        for node in NODES:
            args = f"server --data n{node} --listen {self.grpc[node]} --members {members} {SETTINGS}"
            self.spawn(f"n{node}", str(PROGRAM), *args.split(), "--http", self.http[node], "--etcd", self.etcd[node])
        self.environment |= {"KONTIKI_ENDPOINTS": members, "KONTIKI_TIMEOUT": str(PATIENCE_SECONDS)}

    def are_running(self) -> bool:
        return all(process.poll() is None for process in self.processes.values())

    def cpu_seconds(self) -> float:
        stats = (Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split() for process in self.processes.values())
        return sum(int(stat[11]) + int(stat[12]) for stat in stats) / os.sysconf("SC_CLK_TCK")

    def measure(self) -> Values:
        values: Values = defaultdict(dict)
        for node, (name, process) in zip(NODES, self.processes.items(), strict=True):
            proc = Path(f"/proc/{process.pid}")
            with HTTP.open(f"http://{self.http[node]}/metrics", timeout=PATIENCE_SECONDS) as response:
                metrics = dict(line.rsplit(" ", 1) for line in response.read().decode().splitlines() if line[:1].isalpha())
            status = dict(line.split(":", 1) for line in (proc / "status").read_text().splitlines())
            # The rest of the resident memory is the program's code, which the kernel loads and evicts as it likes.
            values["anonymous memory, MiB"][name] = int(status["RssAnon"].split()[0]) / 1024
            values["threads"][name] = int(status["Threads"])
            values["open files"][name] = len(os.listdir(proc / "fd"))
            values["metric series"][name] = len(metrics)
            log_mib = float(metrics["kontiki_log_bytes"]) / MIB
            values["Raft log on disk, MiB"][name] = log_mib
            values["other disk use, MiB"][name] = disk_mib(self.folder / name) - log_mib
            for quantity, metric in (GAUGES | COUNTERS).items():
                if value := metrics.get(f"kontiki_{metric}"):
                    values[quantity][name] = float(value)
        # These move from node to node with the leaders.
        for quantity in ("watches", "leases", "expired keys"):
            values[quantity] = {"all nodes": sum(values[quantity].values())}
        values["backups, MiB"]["location"] = disk_mib(self.folder / "backups")
        values["load average"]["machine"] = os.getloadavg()[0]
        return values
