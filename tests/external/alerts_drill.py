#!/usr/bin/env python3
"""Lets a real Prometheus scrape three real nodes on loopback, injects faults, and checks the files in deploy/.

Each fault must raise the expected alerts and no others, and each repair must clear them. Every query of the dashboard must
return data. The rules run with shortened delays and ranges, but with their real thresholds. The cluster is closed, so the
scrapes use TLS and a user's certificate.

KONTIKI_BIN names the program (default: the one of the dev profile). `prometheus` must be in PATH. Needs Linux.
"""

import json
import math
import random
import re
import resource
import shutil
import signal
import subprocess
import sys
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path
from typing import Any

from harness import NODES, PATIENCE_SECONDS, PROGRAM, ROOT, DrillError, Processes, drill_folder, until

ZONES = {1: "a", 2: "b", 3: "c"}
RANGE = "10s"

NODE_MISSING = {"KontikiNodeDown", "node-down", "under-replicated"}
# These depend on the disk of the machine that runs the drill.
IGNORED = {"KontikiDiskSlow"}
# All nodes share a host, and the drill kills one leader after another.
IGNORED |= {"KontikiProblemNote", "KontikiProblemWarning", "KontikiElectionsRepeated"}
# The problems that the drill causes. Each counts as an alert of its own, unless it is only a note.
CODES = {"node-down", "node-fault", "under-replicated", "check-failed", "zone-risk", "certificate-expires"}


class Drill(Processes):
    """Three nodes of a closed cluster, and Prometheus."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.grpc = {node: self.reserve_address() for node in NODES}
        self.http = {node: self.reserve_address() for node in NODES}
        self.prometheus = self.reserve_address()
        self.servers: dict[int, subprocess.Popen[bytes]] = {}
        self.opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        self.environment["KONTIKI_ENDPOINTS"] = ",".join(self.grpc.values())
        self.environment["KONTIKI_SECRET"] = self.run("secret").stdout.strip()

    def start(self, node: int, *options: str, zone: str | None = None) -> None:
        members = ",".join(f"{member}={address}" for member, address in self.grpc.items())
        args = f"server --data n{node} --node-id {node} --listen {self.grpc[node]} --http {self.http[node]} --members {members}"
        self.servers[node] = self.spawn(f"n{node}", str(PROGRAM), *args.split(), "--zone", zone or ZONES[node], *options)

    def kill(self, node: int) -> None:
        self.servers[node].kill()
        self.servers.pop(node).wait()

    def stop(self, node: int) -> None:
        """Stops a node cleanly, which makes it write its newest data to a table file."""
        self.servers[node].terminate()
        until(f"n{node} has stopped", lambda: self.servers[node].poll() is None)
        if code := self.servers.pop(node).returncode:
            raise DrillError(f"n{node} has exited with {code}")

    def flip_bit(self, node: int, value: bytes) -> str:
        """Flips a bit of a value in the newest table file that holds it, and returns the name of that file."""
        middle = value[len(value) // 2 :][:32]
        for table in sorted((self.folder / f"n{node}/data").glob("*.sst"), reverse=True):
            content = bytearray(table.read_bytes())
            if (at := content.find(middle)) >= 0:
                content[at] ^= 1
                table.write_bytes(content)
                return table.name
        raise DrillError(f"no table file of n{node} holds the value")

    def replicas(self) -> dict[int, list[dict[str, Any]]]:
        """Returns the replicas of each partition."""
        partitions = json.loads(self.run("partitions", "--output", "json").stdout)["partitions"]
        return {partition["partition"]: partition["replicas"] for partition in partitions}

    def break_disk(self, node: int) -> None:
        """Makes every write of the node to a file fail."""
        resource.prlimit(self.servers[node].pid, resource.RLIMIT_FSIZE, (0, 0))

    def start_prometheus(self) -> None:
        self.run("cert", "user", "prometheus")
        self.run("user", "grant", "prometheus", "observe")
        rules = (ROOT / "deploy/prometheus/alerts.yml").read_text()
        rules = re.sub(r"\[\d+[mh]\]", f"[{RANGE}]", re.sub(r"for: \d+[mh]", "for: 4s", rules))
        (self.folder / "alerts.yml").write_text(rules)
        job: dict[str, Any] = {
            "job_name": "kontiki",
            "static_configs": [{"targets": list(self.http.values())}],
            "scheme": "https",
            "tls_config": {"ca_file": "ca.crt", "cert_file": "prometheus.crt", "key_file": "prometheus.key"},
        }
        self.scrape(job)

    def scrape(self, job: dict[str, Any]) -> None:
        """Starts Prometheus with one job, and with the rules in alerts.yml."""
        intervals = {"scrape_interval": "1s", "evaluation_interval": "1s"}
        config = {"global": intervals, "rule_files": ["alerts.yml"], "scrape_configs": [job]}
        (self.folder / "prometheus.yml").write_text(json.dumps(config))
        options = ["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", f"--web.listen-address={self.prometheus}"]
        self.spawn("prometheus", "prometheus", *options)
        until("Prometheus scrapes all nodes", self.unscraped)

    def unscraped(self) -> object:
        try:
            targets = self.ask("targets")["activeTargets"]
        except (OSError, DrillError) as error:
            return error
        return [(target["scrapeUrl"], target["lastError"]) for target in targets if target["health"] != "up"] or not targets

    def ask(self, path: str, **parameters: str) -> Any:
        url = f"http://{self.prometheus}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        try:
            with self.opener.open(url, timeout=PATIENCE_SECONDS) as response:
                return json.load(response)["data"]
        except urllib.error.HTTPError as error:
            raise DrillError(f"Prometheus refuses {path} {parameters}: {error.read().decode()}") from error

    def has_data(self, query: str) -> bool:
        return any(math.isfinite(float(series["value"][1])) for series in self.ask("query", query=query)["result"])

    def expect(self, what: str, firing: set[str], possible: tuple[str, ...] = ()) -> None:
        """Waits until exactly these alerts fire, and no other is pending. Those in `possible` may fire or not."""

        def difference() -> object:
            rules = [rule for group in self.ask("rules")["groups"] for rule in group["rules"]]
            if failed := [(rule["name"], rule["lastError"]) for rule in rules if rule["health"] == "err"]:
                raise DrillError(f"rules cannot be evaluated: {failed}")
            active = {rule["name"]: rule["state"] for rule in rules if rule["state"] != "inactive"}
            serious = [rule for rule in rules if rule["name"] in ("KontikiProblemCritical", "KontikiProblemWarning")]
            problems = {alert["labels"]["code"]: alert["state"] for rule in serious for alert in rule["alerts"]}
            active |= {code: state for code, state in problems.items() if code in CODES}
            states = {name: state for name, state in active.items() if name not in IGNORED and name not in possible}
            return states != dict.fromkeys(firing, "firing") and f"the alerts are {states}"

        until(f"{what}: {', '.join(sorted(firing)) or 'no alerts'}", difference)


def check_dashboard(drill: Drill) -> None:
    dashboard = json.loads((ROOT / "deploy/grafana/kontiki.json").read_text())
    queries = [target["expr"] for panel in dashboard["panels"] for target in panel.get("targets", [])]
    for variable in dashboard["templating"]["list"]:
        if found := re.fullmatch(r"label_values\((.*), \w+\)", variable["query"]):
            queries.append(found[1])
    for name, value in {"$job": "kontiki", "$instance": ".*", "$__rate_interval": RANGE}.items():
        queries = [query.replace(name, value) for query in queries]

    def without_data() -> list[str]:
        drill.run("put", "key", "value")
        drill.run("get", "key")
        return [query for query in queries if not drill.has_data(query)]

    until(f"all {len(queries)} queries of the dashboard return data", without_data)


def check_flipped_bit(drill: Drill) -> None:
    # Random values cannot be compressed, so they can be found in a table file. Each is larger than a block, so the one in the
    # middle shares its block with nothing that the node reads when it starts.
    values = [random.Random(seed).randbytes(20_000) for seed in range(3)]
    for number, value in enumerate(values):
        drill.run("--encoding", "hex", "put", f"row/{number}".encode().hex(), value.hex())
    # A check also waits until every replica has applied the rows.
    until("a replica check passes", lambda: drill.run("check", check=False).returncode)
    old = {(partition, one["replica"]) for partition, held in drill.replicas().items() for one in held if one["node"] == 3}
    drill.stop(3)
    table = drill.flip_bit(3, values[1])
    drill.start(3)
    until("n3 serves again", lambda: drill.run("status", check=False).returncode)
    drill.expect(f"a bit is flipped in {table} of n3, and not read yet", set())

    checked = drill.run("check", "--output", "json", check=False)
    results = json.loads(checked.stdout)["partitions"] if checked.returncode == 1 else []
    findings = [finding for result in results for finding in result["findings"]]
    blamed = {one["node"] for finding in findings for one in finding["replaced"]}
    if blamed != {3} or not all(table in finding["detail"] for finding in findings):
        raise DrillError(f"`kontiki check` does not blame {table} of n3: {checked.stdout}{checked.stderr}")
    repairing = ("node-fault", "under-replicated", "KontikiProblemCritical", "KontikiCallsFailing")
    drill.expect("a check finds it", {"check-failed"}, possible=repairing)

    def unrepaired() -> list[int]:
        return [
            partition
            for partition, held in drill.replicas().items()
            if sum(one["role"] == "voter" and (partition, one["replica"]) not in old for one in held) != len(NODES)
        ]

    until("n3 has new replicas of all partitions", unrepaired)
    drill.expect("the finding outlasts the repair", {"check-failed"})
    drill.run("check")
    drill.expect("a second check passes", set())


def check_lost_nodes(drill: Drill) -> None:
    until("all replicas are idle", lambda: not drill.has_data("sum(kontiki_partitions_resting) == sum(kontiki_partitions)"))
    drill.kill(3)
    drill.expect("n3 is killed", NODE_MISSING)
    drill.kill(2)
    outage = {"KontikiPartitionsWithoutLeader", "KontikiProblemCritical", "KontikiNodeDown", "node-down"}
    drill.expect("n2 is killed too", outage, possible=("under-replicated", "KontikiCallsFailing"))
    drill.kill(1)
    drill.expect("all are killed", {"KontikiNodeDown", "KontikiClusterDown"})
    for node in NODES:
        drill.start(node)
    drill.expect("all are started again", set())

    drill.servers[1].send_signal(signal.SIGSTOP)
    drill.expect("n1 is frozen", NODE_MISSING)
    drill.servers[1].send_signal(signal.SIGCONT)
    drill.expect("n1 continues", set())


def check_broken_disk(drill: Drill) -> None:
    drill.break_disk(3)
    drill.run("put", "key", "value")
    faulty = {"node-fault", "under-replicated", "KontikiProblemCritical"}
    drill.expect("the disk of n3 fails", faulty, possible=("KontikiCallsFailing",))
    drill.kill(3)
    drill.start(3)
    drill.expect("n3 is restarted with a working disk", set())


def check_overload(drill: Drill) -> None:
    drill.run("namespace", "create", "limited", "--writes", "1")
    # A large write is let through, and uses up the quota for a long time.
    drill.run("--namespace", "limited", "put", "key", "v" * 100_000)
    put = [str(PROGRAM), "--namespace", "limited", "--timeout", f"{PATIENCE_SECONDS}s", "put", "key", "value"]
    writers = [drill.spawn("writers", *put) for _ in range(4)]
    drill.expect("clients exceed a quota", {"KontikiCallsFailing"})
    for writer in writers:
        writer.kill()
    drill.expect("they stop", set())


def check_settings(drill: Drill) -> None:
    drill.run("cert", "node", "n3", "--host", "127.0.0.1", "--valid", "2m", "--dir", ".", "--force")
    drill.kill(3)
    drill.start(3, "--tls-cert", "n3.crt", "--tls-key", "n3.key", "--tls-ca", "ca.crt", zone=ZONES[1])
    drill.expect("n3 has the zone of n1 and a new certificate", {"zone-risk"})
    until("the certificate is half used", lambda: not drill.has_data("kontiki_certificate_expires_seconds < 70"))
    drill.expect("the certificate nears its end", {"zone-risk", "certificate-expires"})
    if f"zone {ZONES[1]} holds a majority" not in (warnings := drill.run("status").stderr):
        raise DrillError(f"`kontiki status` does not warn of the zone: {warnings}")
    drill.kill(3)
    drill.start(3)
    drill.expect("n3 has its usual settings again", set())


def main() -> None:
    if not shutil.which("prometheus"):
        sys.exit("prometheus is not in PATH; on Debian, run 'apt install prometheus' as root")
    with drill_folder("alerts") as folder, Drill(folder) as drill:
        for node in NODES:
            drill.start(node)
        until("the cluster serves", lambda: drill.run("status", check=False).returncode)
        drill.start_prometheus()
        check_dashboard(drill)
        drill.expect("the cluster is healthy", set())
        # Each restart adds a table file. With more of them, a compaction would find the flipped bit before the check does.
        check_flipped_bit(drill)
        check_lost_nodes(drill)
        check_broken_disk(drill)
        check_overload(drill)
        check_settings(drill)


if __name__ == "__main__":
    main()
