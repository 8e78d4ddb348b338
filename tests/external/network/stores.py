"""Three nodes of either store, with default timers. Both get the same plain gRPC calls, which are never retried."""

import http.client
import json
import os
import re
import shutil
import time
from abc import abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import grpc

from harness import NODES, PATIENCE_SECONDS, PROGRAM, Processes, require
from kontiki_kv._proto import cluster_pb2, kv_pb2

from .links import Network, ip

ETCD = shutil.which(os.environ.get("ETCD", "etcd"))
CALL_SECONDS = 10
MEMORY_BUDGET_MIB = 1024


@dataclass(frozen=True)
class Replica:
    leads: bool
    term: int
    applied: int


def wait(what: str, holds: Callable[[], object], every: float = 0.1) -> None:
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not holds():
        require(time.monotonic() < deadline, f"not within {PATIENCE_SECONDS} s: {what}")
        time.sleep(every)


def fetch(node: int, port: int, path: str, body: str | None = None) -> str:
    connection = http.client.HTTPConnection(ip(node), port, timeout=CALL_SECONDS)
    try:
        connection.request("POST" if body else "GET", path, body)
        return connection.getresponse().read().decode()
    finally:
        connection.close()


class Store(Processes):
    port: int
    metrics_port: int
    put_method: str
    snapshot_metric: str
    # The Raft group that receives the puts.
    group: int

    def __init__(self, folder: Path, network: Network) -> None:
        super().__init__(folder)
        folder.mkdir()
        self.network = network
        self.options: tuple[str, ...] = ()
        settings = [("grpc.enable_http_proxy", 0), ("grpc.enable_retries", 0), ("grpc.max_reconnect_backoff_ms", 200)]
        self.channels = {node: self.enter_context(grpc.insecure_channel(f"{ip(node)}:{self.port}", settings)) for node in NODES}
        for node in NODES:
            self.callback(self.erase, node)

    @abstractmethod
    def command(self, node: int) -> list[str]: ...

    @abstractmethod
    def replicas(self, node: int) -> dict[int, Replica]:
        """Returns the node's replicas by Raft group, or none if it does not answer."""

    def start(self, *options: str, round_trip_ms: int = 0) -> None:
        self.options = options
        self.network.link_all(round_trip_ms)
        for node in NODES:
            self.start_node(node)
        self.settle()

    def settle(self) -> None:
        """Waits until all nodes serve, and until leaders are no longer moved for balance, which would count as elections."""

        def steady() -> bool:
            before = self.terms()
            time.sleep(3)
            return self.terms() == before

        wait("every node accepts a put", lambda: all(self.put(node, seconds=1) for node in NODES))
        wait("the leaders stay", steady)

    def start_node(self, node: int) -> None:
        self.spawn(f"n{node}", *self.network.on(node), *self.command(node), *self.options)

    def stop_node(self, node: int) -> None:
        self.processes[f"n{node}"].terminate()
        self.processes[f"n{node}"].wait(PATIENCE_SECONDS)

    def erase(self, node: int) -> None:
        shutil.rmtree(self.folder / f"n{node}", ignore_errors=True)

    def call(self, node: int, method: str, request: bytes, seconds: float) -> bytes:
        stub: grpc.UnaryUnaryMultiCallable[bytes, bytes] = self.channels[node].unary_unary(method)
        return stub(request, timeout=seconds)

    def put(self, node: int, key: bytes = b"key", value: bytes = b"value", seconds: float = CALL_SECONDS) -> bool:
        # etcd's request has the same field numbers.
        request = kv_pb2.PutRequest(key=key, value=value).SerializeToString()
        try:
            self.call(node, self.put_method, request, seconds)
        except grpc.RpcError as error:
            with (self.folder / "failed-puts.log").open("a") as log:
                print(time.strftime("%T"), f"n{node}", error.code(), error.details(), file=log)
            return False
        return True

    def replica(self, node: int) -> Replica:
        return self.replicas(node).get(self.group, Replica(leads=False, term=0, applied=0))

    def roles(self) -> list[int]:
        """Returns the nodes, from the leader of the puts to the one that leads the fewest groups."""

        def rank(node: int) -> tuple[bool, int]:
            return self.replica(node).leads, sum(replica.leads for replica in self.replicas(node).values())

        wait("one node leads", lambda: sum(self.replica(node).leads for node in NODES) == 1)
        return sorted(NODES, key=rank, reverse=True)

    def terms(self) -> int:
        """Returns the sum of the terms of all groups, which grows with each election."""
        terms: dict[int, int] = {}
        for node in NODES:
            for group, replica in self.replicas(node).items():
                terms[group] = max(terms.get(group, 0), replica.term)
        return sum(terms.values())

    def got_snapshot(self, node: int) -> bool:
        metrics = fetch(node, self.metrics_port, "/metrics")
        return bool(re.search(rf"^{self.snapshot_metric}\S* [1-9]", metrics, re.MULTILINE))

    def peak_memory_mib(self) -> int:
        statuses = "".join(Path(f"/proc/{process.pid}/status").read_text() for process in self.processes.values())
        return max(map(int, re.findall(r"VmHWM:\s*(\d+)", statuses))) // 1024


class Kontiki(Store):
    port = 7601
    metrics_port = 9090
    put_method = "/kontiki.v1.Kv/Put"
    snapshot_metric = "kontiki_snapshot_installs_total"
    group = 2

    def command(self, node: int) -> list[str]:
        members = ",".join(f"{ip(member)}:{self.port}" for member in NODES)
        return [
            str(PROGRAM),
            "server",
            f"--data=n{node}",
            f"--listen={ip(node)}:{self.port}",
            f"--http={ip(node)}:{self.metrics_port}",
            "--insecure",
            f"--members={members}",
            f"--zone=h{node}@z{node}",
            f"--memory={MEMORY_BUDGET_MIB}MiB",
        ]

    def replicas(self, node: int) -> dict[int, Replica]:
        try:
            response = self.call(node, "/kontiki.v1.Cluster/Status", b"", CALL_SECONDS)
        except grpc.RpcError:
            return {}
        status = cluster_pb2.StatusResponse.FromString(response).status
        return {
            replica.partition_id: Replica(replica.leader_node_id == status.node.node_id, replica.term, replica.applied_index)
            for replica in status.partitions
        }


class Etcd(Store):
    port = 2379
    metrics_port = 2379
    put_method = "/etcdserverpb.KV/Put"
    snapshot_metric = "etcd_network_snapshot_receive_success"
    group = 1

    def command(self, node: int) -> list[str]:
        assert ETCD
        members = ",".join(f"n{member}=http://{ip(member)}:2380" for member in NODES)
        return [
            os.path.abspath(ETCD),
            f"--name=n{node}",
            f"--data-dir=n{node}",
            f"--listen-peer-urls=http://{ip(node)}:2380",
            f"--initial-advertise-peer-urls=http://{ip(node)}:2380",
            f"--listen-client-urls=http://{ip(node)}:{self.port}",
            f"--advertise-client-urls=http://{ip(node)}:{self.port}",
            f"--initial-cluster={members}",
        ]

    def replicas(self, node: int) -> dict[int, Replica]:
        try:
            status = json.loads(fetch(node, self.port, "/v3/maintenance/status", "{}"))
            leads = status.get("leader") == status["header"]["member_id"]
            return {self.group: Replica(leads, int(status["raftTerm"]), int(status["raftAppliedIndex"]))}
        except (OSError, KeyError):
            return {}
