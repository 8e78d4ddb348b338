#!/usr/bin/env python3
"""Runs etcd's own alerting rules and dashboard queries in a real Prometheus, against the etcd ports of three nodes on loopback.

The rules must be silent while the cluster is healthy, fire when it loses members and its leader, and clear afterwards. They run
with shortened delays and ranges, but with their real thresholds.

ETCD_MIXIN names the folder contrib/mixin in the source of etcd 3.5, which `apt source etcd` fetches on Debian 13. KONTIKI_BIN
names the program (default: the one of the dev profile). `prometheus` and `jsonnet` must be in PATH. Needs Linux.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import urllib.request
from pathlib import Path
from typing import Any

from alerts_drill import RANGE, Drill
from harness import NODES, drill_folder, until

# Kontiki has no such series, because its storage engine has no commits that wait for the disk.
WITHOUT_MEANING = "etcd_disk_backend_commit_duration_seconds"
ELECTIONS = "etcdHighNumberOfLeaderChanges"
FAILING = "etcdHighNumberOfFailedGRPCRequests"
# These depend on the speed of the machine that runs the drill, and on the elections of its earlier steps.
POSSIBLE = ("etcdHighFsyncDurations", "etcdGRPCRequestsSlow", "etcdMemberCommunicationSlow", ELECTIONS)


def load_mixin(folder: str) -> Any:
    """Evaluates etcd's mixin, and returns its rules and its dashboards."""
    code = 'local mixin = import "mixin.libsonnet"; {rules: mixin.prometheusAlerts, dashboards: mixin.grafanaDashboards}'
    done = subprocess.run(["jsonnet", "-J", folder, "-e", code], capture_output=True, text=True)
    if done.returncode:
        sys.exit(f"ETCD_MIXIN is {folder}, which is not the mixin of etcd 3.5: {done.stderr}")
    return json.loads(done.stdout)


def shortened(text: str) -> str:
    """Shortens the ranges, the subqueries and the delays in rules or in a query."""
    text = re.sub(r"\[\d+[smhd]:\d+[sm]\]", "[60s:1s]", re.sub(r"\[\d+[smhd]\]", f"[{RANGE}]", text))
    return re.sub(r'"for": "\d+[smh]"', '"for": "4s"', text)


class EtcdDrill(Drill):
    """An open cluster whose nodes serve etcd's API."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        del self.environment["KONTIKI_SECRET"]
        self.etcd = {node: self.reserve_address() for node in NODES}

    def start_member(self, node: int) -> None:
        self.start(node, "--etcd", self.etcd[node])

    def call(self, node: int, path: str, **request: object) -> Any:
        """Calls the JSON gateway. Returns an empty response after a failure, which is immediate if there is no leader."""
        url, headers = f"http://{self.etcd[node]}/v3/{path}", {"Grpc-Metadata-hasleader": "true"}
        try:
            with self.opener.open(urllib.request.Request(url, json.dumps(request).encode(), headers), timeout=10) as response:
                return json.load(response)
        except OSError:
            return {}

    def agreed_leader(self) -> tuple[int, dict[int, str]]:
        """Waits until all running nodes name the same one of them as leader. Returns it, and the member id of each node."""
        found: list[tuple[int, dict[int, str]]] = []

        def disagreement() -> object:
            statuses = {node: self.call(node, "maintenance/status") for node in self.servers}
            ids = {node: status.get("header", {}).get("member_id", "") for node, status in statuses.items()}
            found.extend((node, ids) for node in ids if all(status.get("leader") == ids[node] for status in statuses.values()))
            return not found and statuses

        until("the members agree on a leader", disagreement)
        return found[0]

    def is_firing(self, alert: str) -> bool:
        return self.has_data(f'ALERTS{{alertname="{alert}",alertstate="firing"}}')


def check_dashboard(drill: EtcdDrill, dashboards: Any) -> None:
    panels = [panel for dashboard in dashboards.values() for row in dashboard["rows"] for panel in row["panels"]]
    queries = [shortened(target["expr"]).replace("$cluster", "etcd") for panel in panels for target in panel["targets"]]
    queries = [query for query in queries if WITHOUT_MEANING not in query]

    def without_data() -> list[str]:
        drill.call(1, "kv/put", key="YQ==")
        return [query for query in queries if not drill.has_data(query)]

    until(f"{len(queries)} queries of the dashboard return data", without_data)


def check_lost_leader(drill: EtcdDrill) -> None:
    first, _ = drill.agreed_leader()
    drill.kill(first)
    second, _ = drill.agreed_leader()
    drill.expect(f"the leader n{first} is killed", {"etcdMembersDown"}, POSSIBLE)
    drill.kill(second)
    without_quorum = {"etcdMembersDown", "etcdInsufficientMembers", "etcdNoLeader"}
    drill.expect(f"its successor n{second} is killed too", without_quorum, POSSIBLE)
    (last,) = drill.servers
    until(f"puts fail: {FAILING}", lambda: drill.call(last, "kv/put", key="YQ==") or not drill.is_firing(FAILING))
    drill.start_member(first)
    drill.start_member(second)
    drill.expect("both are started again", set(), POSSIBLE)


def check_elections(drill: EtcdDrill) -> None:
    until(f"the earlier elections are forgotten: no {ELECTIONS}", lambda: drill.is_firing(ELECTIONS))

    def is_silent() -> bool:
        leader, ids = drill.agreed_leader()
        drill.call(leader, "maintenance/transfer-leadership", targetID=ids[leader % len(NODES) + 1])
        return not drill.is_firing(ELECTIONS)

    until(f"the leader keeps changing: {ELECTIONS}", is_silent)


def main() -> None:
    for tool in ("prometheus", "jsonnet"):
        if not shutil.which(tool):
            sys.exit(f"{tool} is not in PATH; on Debian, run 'apt install {tool}' as root")
    if not os.environ.get("ETCD_MIXIN"):
        sys.exit("set ETCD_MIXIN to the folder contrib/mixin in the source of etcd 3.5")
    mixin = load_mixin(os.environ["ETCD_MIXIN"])
    with drill_folder("etcd-alerts") as folder, EtcdDrill(folder) as drill:
        for node in NODES:
            drill.start_member(node)
        drill.agreed_leader()
        (folder / "alerts.yml").write_text(shortened(json.dumps(mixin["rules"])))
        drill.scrape({"job_name": "etcd", "static_configs": [{"targets": list(drill.etcd.values())}]})
        check_dashboard(drill, mixin["dashboards"])
        drill.expect("the cluster is healthy", set(), POSSIBLE)
        check_lost_leader(drill)
        check_elections(drill)


if __name__ == "__main__":
    main()
