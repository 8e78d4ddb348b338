"""Receives the traces of three real nodes on loopback, with the official OTLP messages, and checks them.

A write to two partitions is sent to a node that leads neither. Its spans must form one tree below the caller's span, on all
three nodes. The same holds for a call on the shared stream. A call that is not sampled must leave no span, and no span may
contain a key or a value.

Run it with `scripts/python trace-drill`, which installs its packages. KONTIKI_BIN names the program. Needs Linux.
"""

import json
import secrets
import subprocess
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

import grpc
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest, ExportTraceServiceResponse
from opentelemetry.proto.common.v1.common_pb2 import KeyValue
from opentelemetry.proto.trace.v1.trace_pb2 import Span

from harness import NODES, PATIENCE_SECONDS, PROGRAM, Processes, drill_folder, require, until
from kontiki_kv._proto import kv_pb2

# The keys lie on either side of the boundary. They and the value contain a word that no span may contain.
BOUNDARY = "m"
PRIVATE = b"confidential"
KEYS = (b"a/" + PRIVATE, b"z/" + PRIVATE)
VALUE = PRIVATE + b" value"


def texts(attributes: Iterable[KeyValue]) -> dict[str, str]:
    return {attribute.key: attribute.value.string_value for attribute in attributes}


@dataclass
class Caller:
    """The span of an application that calls the cluster."""

    sampled: bool = True
    trace_id: bytes = field(default_factory=lambda: secrets.token_bytes(16))
    span_id: bytes = field(default_factory=lambda: secrets.token_bytes(8))

    def traceparent(self) -> str:
        return f"00-{self.trace_id.hex()}-{self.span_id.hex()}-{self.sampled:02x}"


@dataclass
class Received:
    """A span, with the attributes of the process that has sent it."""

    span: Span
    resource: dict[str, str]

    def took_ms(self) -> float:
        return (self.span.end_time_unix_nano - self.span.start_time_unix_nano) / 1e6


class Drill(Processes):
    """A collector and three nodes."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.addresses = {node: self.reserve_address() for node in NODES}
        self.servers: list[subprocess.Popen[bytes]] = []
        self.received: list[Received] = []
        self.environment["KONTIKI_ENDPOINTS"] = ",".join(self.addresses.values())

    def export(self, request: ExportTraceServiceRequest, _: grpc.ServicerContext) -> ExportTraceServiceResponse:
        for sent in request.resource_spans:
            resource = texts(sent.resource.attributes)
            self.received.extend([Received(span, resource) for scope in sent.scope_spans for span in scope.spans])
        return ExportTraceServiceResponse()

    def start(self) -> None:
        export = grpc.unary_unary_rpc_method_handler(
            self.export, ExportTraceServiceRequest.FromString, ExportTraceServiceResponse.SerializeToString
        )
        service = grpc.method_handlers_generic_handler("opentelemetry.proto.collector.trace.v1.TraceService", {"Export": export})
        collector = grpc.server(ThreadPoolExecutor(1), [service])
        port = collector.add_insecure_port("127.0.0.1:0")
        collector.start()
        self.callback(collector.stop, None)
        members = ",".join(f"{node}={address}" for node, address in self.addresses.items())
        for node, address in self.addresses.items():
            args = f"server --data n{node} --node-id {node} --listen {address} --members {members} --boundaries {BOUNDARY}"
            args += f" --otlp http://127.0.0.1:{port} --trace-ratio 0"
            self.servers.append(self.spawn(f"n{node}", str(PROGRAM), *args.split()))
        until("the cluster serves", lambda: self.run("status", check=False).returncode)

    def stop_nodes(self) -> None:
        """Stops the nodes, which export their last spans before they exit."""
        for server in self.servers:
            server.terminate()
        for server in self.servers:
            require(server.wait(PATIENCE_SECONDS) == 0, f"a node has exited with {server.returncode}")

    def run(self, *args: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        require(all(server.poll() is None for server in self.servers), "a node has exited")
        return super().run(*args, check=check)

    def place_leaders(self) -> bool:
        """Returns whether n1 leads the first partition and n2 the second. If not, asks for that."""
        listed = self.run("partitions", "--output", "json", check=False)
        partitions = [one for one in json.loads(listed.stdout)["partitions"] if not one["system"]] if listed.stdout else []
        wrong = [(one["partition"], node) for one, node in zip(partitions, NODES, strict=False) if one["leader"] != node]
        for partition, node in wrong:
            self.run("transfer-leader", str(partition), str(node), check=False)
        return len(partitions) == len(KEYS) and not wrong


def transaction() -> kv_pb2.WriteRequest:
    return kv_pb2.WriteRequest(ops=[kv_pb2.Op(put=kv_pb2.PutOp(key=key, value=VALUE)) for key in KEYS])


def write(channel: grpc.Channel, caller: Caller) -> None:
    call = channel.unary_unary("/kontiki.v1.Kv/Write", kv_pb2.WriteRequest.SerializeToString, kv_pb2.WriteResponse.FromString)
    call(transaction(), timeout=PATIENCE_SECONDS, metadata=(("traceparent", caller.traceparent()),))


def stream(channel: grpc.Channel, writer: Caller, reader: Caller) -> None:
    """Sends the calls of two callers in one message."""
    call = channel.stream_stream(
        "/kontiki.v1.Kv/Stream", kv_pb2.StreamRequest.SerializeToString, kv_pb2.StreamResponse.FromString
    )
    calls = [
        kv_pb2.StreamCall(id=1, write=transaction(), traceparent=writer.traceparent()),
        kv_pb2.StreamCall(id=2, get=kv_pb2.GetRequest(key=KEYS[0]), traceparent=reader.traceparent()),
    ]
    responses = call(iter([kv_pb2.StreamRequest(calls=calls)]), timeout=PATIENCE_SECONDS)
    answers = {answer.id: answer.WhichOneof("response") for response in responses for answer in response.answers}
    require(answers == {1: "write", 2: "get"}, f"the answers on the stream are {answers}")


def descendants(spans: list[Received], parent: bytes, depth: int = 0) -> Iterator[tuple[int, Received]]:
    children = [one for one in spans if one.span.parent_span_id == parent]
    for child in sorted(children, key=lambda one: one.span.start_time_unix_nano):
        yield depth, child
        yield from descendants(spans, child.span.span_id, depth + 1)


def check_tree(drill: Drill, what: str, caller: Caller) -> None:
    spans = [one for one in drill.received if one.span.trace_id == caller.trace_id]
    tree = list(descendants(spans, caller.span_id))
    names = {address: f"n{node}" for node, address in drill.addresses.items()}
    print(f"{what}:")
    for depth, one in tree:
        details = " ".join(f"{key}={value}" for key, value in texts(one.span.attributes).items() if key != "traceparent")
        node = names.get(one.resource.get("service.instance.id", ""), "?")
        print(f"  {node} {one.took_ms():8.2f} ms  {'  ' * depth}{one.span.name} {details}".rstrip())
    require(len(tree) == len(spans), f"{what}: {len(spans) - len(tree)} spans are not below the caller's span")
    roots = [one.span.name for depth, one in tree if depth == 0]
    require(roots == ["request"], f"{what}: the caller's span has the children {roots}")
    instances = {one.resource.get("service.instance.id") for one in spans}
    require(instances == set(names), f"{what}: the spans come from {instances}")
    missing = {"request", "call", "attempt", "serve", "coordinate"} - {one.span.name for one in spans}
    require(not missing, f"{what}: the spans {missing} are missing")
    servers = [one.span for one in spans if one.span.kind == Span.SPAN_KIND_SERVER]
    require(servers == [one.span for one in spans if one.span.name == "request"], f"{what}: the server spans are {servers}")
    clients = {one.span.span_id for one in spans if one.span.kind == Span.SPAN_KIND_CLIENT}
    require(clients and clients <= {one.parent_span_id for one in servers}, f"{what}: a client span has no server span")
    for call in (one for one in spans if one.span.name == "call"):
        attempts_ms = sum(one.took_ms() for one in spans if one.span.parent_span_id == call.span.span_id)
        require(call.took_ms() >= attempts_ms / 2, f"{what}: the span of a call ends long before its attempts")


def check_all_spans(drill: Drill, sampled: list[Caller]) -> None:
    for one in drill.received:
        require(one.span.trace_id in [caller.trace_id for caller in sampled], f"a call that is not sampled has a span: {one}")
        require(PRIVATE not in one.span.SerializeToString(), f"a span contains a key or a value: {one}")
        require(not one.span.events, f"a span has events: {one}")
        require(one.resource.get("service.name") == "kontiki" and one.resource.get("service.version"), f"wrong resource: {one}")
    print(f"all {len(drill.received)} spans belong to sampled calls, and none contains a key or a value")


def main() -> None:
    alone, streamed = Caller(), Caller()
    with drill_folder("traces", grpc.RpcError) as folder, Drill(folder) as drill:
        drill.start()
        until("n1 and n2 each lead one partition", lambda: not drill.place_leaders())
        with grpc.insecure_channel(drill.addresses[3], options=[("grpc.enable_http_proxy", 0)]) as channel:
            # This write also teaches n3 who the leaders are.
            write(channel, Caller(sampled=False))
            write(channel, alone)
            stream(channel, streamed, Caller(sampled=False))
        drill.stop_nodes()
        check_tree(drill, "a forwarded transaction", alone)
        check_tree(drill, "the same on the shared stream", streamed)
        check_all_spans(drill, [alone, streamed])


if __name__ == "__main__":
    main()
