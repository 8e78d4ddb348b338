"""Channels to the nodes, and the retry loop. Any node serves any call, so a client stays with one node until it fails."""

import asyncio
import os
import random
import re
import threading
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from time import monotonic
from typing import Any, Generic, TypeVar

import grpc
from google.protobuf.message import Message

from . import _errors as errors
from ._proto import cluster_pb2, kv_pb2, lease_pb2, namespace_pb2, watch_pb2
from ._runtime import Metadata, Runtime, Signal
from ._values import Tls

R = TypeVar("R", bound=Message)

ATTEMPT_TIMEOUT = 2.0
# A node that has been silent for this long when its caller gives up may be frozen.
_SUSPECT_AFTER = 0.05
_REQUEST_BYTES_MAX = 5 << 20
_CHANNEL_OPTIONS: dict[str, int | str] = {
    # Every attempt must be known here, to tell whether a write may have been applied.
    "grpc.enable_retries": 0,
    # Like the other clients, ignore `https_proxy` and its relatives.
    "grpc.enable_http_proxy": 0,
    "grpc.use_local_subchannel_pool": 1,
    "grpc.initial_reconnect_backoff_ms": 100,
    "grpc.max_reconnect_backoff_ms": 1000,
    "grpc.dns_min_time_between_resolutions_ms": 1000,
    # Only pings detect a connection that has failed silently.
    "grpc.keepalive_time_ms": 10_000,
    "grpc.keepalive_timeout_ms": 10_000,
    "grpc.http2.ping_timeout_ms": 10_000,
    "grpc.keepalive_permit_without_calls": 1,
    "grpc.http2.max_pings_without_data": 0,
    "grpc.max_receive_message_length": 16 << 20,
}
# A host of only digits is a port that lacks its host, but the resolver would read it as an IPv4 address.
_ENDPOINT = re.compile(r"(?:https?://)?((?![0-9]+(?:[:/]|$))[\w.-]+|\[[0-9a-f:.]+\])(?::([0-9]{1,5}))?/?", re.IGNORECASE)
# The application may have seeded the module's own generator, and must not see it advance.
_random = random.SystemRandom()


@dataclass(eq=False)
class Method(Generic[R]):
    """A gRPC method, with the type of its responses."""

    name: str
    response: type[R]
    streams: bool = False


BATCH_GET = Method("Kv/BatchGet", kv_pb2.BatchGetResponse)
GET = Method("Kv/Get", kv_pb2.GetResponse)
IDENTIFY = Method("Cluster/Partitions", cluster_pb2.PartitionsResponse)
NAMESPACES = Method("Namespaces/List", namespace_pb2.ListNamespacesResponse)
OPEN_SESSION = Method("Kv/OpenSession", kv_pb2.OpenSessionResponse)
PARTITIONS = Method("Cluster/Partitions", cluster_pb2.PartitionsResponse)
RENEW = Method("Leases/Renew", lease_pb2.RenewResponse)
SCAN = Method("Kv/Scan", kv_pb2.ScanResponse, streams=True)
VALIDATE = Method("Kv/Validate", kv_pb2.ValidateResponse)
WATCH = Method("Watch/Stream", watch_pb2.WatchResponse, streams=True)
WRITE = Method("Kv/Write", kv_pb2.WriteResponse)


def backoff(failures: int) -> float:
    return min(0.005 * (1 << min(failures, 6)), 0.25) * _random.uniform(0.5, 1)


def parse_endpoints(endpoints: str | Iterable[str], has_tls: bool) -> list[str]:
    entries = [endpoints] if isinstance(endpoints, str) or not isinstance(endpoints, Iterable) else list(endpoints)
    if not all(isinstance(entry, str) for entry in entries):
        raise TypeError(f"endpoints is {endpoints!r}; give 'HOST:PORT', or a list of such strings")
    addresses = []
    for endpoint in " ".join(entries).replace(",", " ").split():
        match = _ENDPOINT.fullmatch(endpoint)
        if not match or not 0 < (port := int(match[2] or 7601)) < 65536:
            raise errors.InvalidError(f"the endpoint {endpoint!r} is not an address; give HOST:PORT with a port from 1 to 65535")
        if endpoint.lower().startswith("https://") and not has_tls:
            raise errors.InvalidError(f"the endpoint {endpoint!r} requires TLS; pass tls=Tls(...)")
        addresses.append(f"{match[1]}:{port}")
    if not addresses:
        raise errors.InvalidError("no endpoint is given; give at least one HOST:PORT")
    return addresses


def _credentials(tls: Tls) -> grpc.ChannelCredentials:
    if not isinstance(tls, Tls):
        raise TypeError(f"tls is {tls!r}; give Tls(ca, cert, key) with the paths of PEM files")
    if (tls.cert is None) != (tls.key is None):
        raise errors.InvalidError("only one of cert and key is given; give both or neither")

    def read(path: str | os.PathLike[str] | None, label: str) -> bytes | None:
        pem = None if path is None else Path(path).read_bytes()
        if pem is not None and f"{label}-----".encode() not in pem:
            raise errors.InvalidError(f"{path} contains no {label.lower()}; give a PEM file that has one")
        return pem

    return grpc.ssl_channel_credentials(read(tls.ca, "CERTIFICATE"), read(tls.key, "PRIVATE KEY"), read(tls.cert, "CERTIFICATE"))


class Retries:
    """What the failed attempts of one call have shown so far."""

    def __init__(self, nodes: int, is_write: bool = False) -> None:
        self.count = 0
        self._nodes, self._is_write, self._may_have_applied = nodes, is_write, False
        self._last: errors.KontikiError | None = None
        self._wrong_node: errors.KontikiError | None = None
        self._absent = 0
        self._longest_overload: float | None = None

    def note(self, failure: errors.Failure, waited: float = 0) -> float:
        """Returns the delay before the next attempt, or raises the call's error if none can succeed."""
        self.count += 1
        if isinstance(failure.error, errors.OverloadedError):
            self._longest_overload = max(self._longest_overload or 0, waited)
        self._may_have_applied |= self._is_write and failure.may_have_applied
        self._last = error = failure.error
        if isinstance(error, errors.HistoryChangedError) or (isinstance(error, errors.DeniedError) and failure.is_unsent):
            self._wrong_node = error
        elif not isinstance(error, errors.UnavailableError):
            raise self.final(error)
        # One address may have passed to another cluster, or have a bad certificate. That is final only if no address serves.
        self._absent = self._absent + 1 if failure.is_unsent or error is self._wrong_node else 0
        if self._wrong_node and self._absent >= self._nodes:
            raise self.final(self._wrong_node)
        return max(failure.retry_after, backoff(self.count))

    def time_needed(self, call_timeout: float, allowance: float = 0) -> float:
        """The least time that must be left for another attempt. With less, a definite failure could become ambiguous."""
        if self._is_write and not self._may_have_applied and self._longest_overload is not None:
            return min(max(min(ATTEMPT_TIMEOUT, call_timeout / 4) + allowance, self._longest_overload), call_timeout / 2)
        return 0.05

    def final(self, error: errors.KontikiError) -> errors.KontikiError:
        # The session remembers these rejections, so they are the outcome of all attempts. Others concern only the last one.
        remembered = (errors.ConditionFailedError, errors.CounterError, errors.LeaseEndedError)
        if self._may_have_applied and not isinstance(error, remembered):
            return errors.AmbiguousError(f"the write may have been applied, so read its keys before you repeat it: {error}")
        return error

    def timed_out(self) -> errors.KontikiError:
        if not self.count:
            return errors.UnavailableError("the timeout passed before the request could be sent; allow more time")
        kind = errors.OverloadedError if isinstance(self._last, errors.OverloadedError) else errors.UnavailableError
        return self.final(kind(f"the timeout passed after {self.count} attempts: {self._wrong_node or self._last}"))


class Connection:
    """The state that a client shares with the clients derived from it. Channels are opened on first use."""

    def __init__(self, runtime: Runtime, endpoints: str | Iterable[str], tls: Tls | None) -> None:
        self.runtime = runtime
        self.addresses = parse_endpoints(endpoints, tls is not None)
        self.node = _random.randrange(len(self.addresses))
        self.metadata: Metadata = ()
        self.highest_seen = 0
        self.is_closed = False
        self.on_close: set[Callable[[], None]] = set()
        self._credentials = None if tls is None else _credentials(tls)
        self._options = _CHANNEL_OPTIONS | ({"grpc.ssl_target_name_override": tls.node_name} if tls and tls.node_name else {})
        self._mutex = threading.Lock()
        self._channels: dict[int, Any] = {}
        self._abandoned: list[Any] = []
        self._stubs: dict[tuple[int, Method[Any]], Any] = {}
        self._running: dict[str, Signal] = {}
        self._pid, self._loop = 0, object()

    def observe(self, version: int) -> None:
        """Notes a version that later writes must exceed, so that no snapshot has an effect without its cause."""
        if version > self.highest_seen:
            with self._mutex:
                self.highest_seen = max(version, self.highest_seen)

    def is_inherited(self) -> bool:
        """Whether this process was forked from the one that uses the channels. Closing them here could hang."""
        return self._pid not in (os.getpid(), 0)

    def stub(self, node: int, method: Method[Any]) -> Any:
        if self.is_inherited():
            # Parent and child would share a session, and one's write could be mistaken for a retry of the other's.
            raise errors.InvalidError("the client was used before this process was forked; create one in each process")
        if self._loop is not self.runtime.loop() and self._pid and not self.is_closed:
            raise errors.InvalidError("the client was first used in another event loop; create one in each loop")
        if stub := self._stubs.get((node, method)):
            return stub
        with self._mutex:
            if self.is_closed:
                raise errors.InvalidError("the client is closed; create a new one")
            if node not in self._channels:
                self._pid, self._loop = os.getpid(), self.runtime.loop()
                target, options = f"dns:///{self.addresses[node]}", list(self._options.items())
                if self._credentials is None:
                    self._channels[node] = self.runtime.channels.insecure_channel(target, options)
                else:
                    self._channels[node] = self.runtime.channels.secure_channel(target, self._credentials, options)
            make = self._channels[node].unary_stream if method.streams else self._channels[node].unary_unary
            stub = make(f"/kontiki.v1.{method.name}", None, method.response.FromString, _registered_method=True)
            self._stubs[node, method] = stub
            return stub

    async def call(self, method: Method[R], request: Message, deadline: float, attempt_timeout: float | None = None) -> R:
        """Sends a request to one node after another until the deadline. Of a stream, it returns the first response."""
        if len(payload := request.SerializeToString()) > _REQUEST_BYTES_MAX:
            raise errors.InvalidError(f"the request has {len(payload)} bytes; send at most 4 MiB, and 1 MiB in one value")
        if not self.metadata and method is not IDENTIFY:
            await self.identify(deadline)
        node, retries, call_timeout = self.node, None, deadline - monotonic()
        allowance = len(payload) >> 18  # Large writes take longer to replicate.
        timeout = (attempt_timeout or ATTEMPT_TIMEOUT) + allowance
        while (started := monotonic()) < deadline:
            try:
                outcome = await self._attempt(node, method, payload, min(timeout, deadline - started))
            except asyncio.CancelledError:
                # Callers whose own timeout is shorter than an attempt would otherwise never leave a frozen node.
                if monotonic() - started > _SUSPECT_AFTER:
                    self._move_on(node)
                raise
            if not isinstance(outcome, errors.Failure):
                if retries:
                    self.node = node
                return outcome
            # If the cluster is merely slow, attempts of the same length would never succeed. An overloaded leader queues a
            # write for only half of an attempt.
            growth = 3 if isinstance(outcome.error, errors.OverloadedError) else 1.5
            timeout = max(timeout, growth * (waited := monotonic() - started))
            retries = retries or Retries(len(self.addresses), method is WRITE)
            delay, node, left = retries.note(outcome, waited), self._move_on(node), max(0, deadline - monotonic())
            await self.runtime.sleep(delay if delay + retries.time_needed(call_timeout, allowance) < left else left + 0.002)
        raise (retries or Retries(0)).timed_out()

    async def _attempt(self, node: int, method: Method[R], payload: bytes, timeout: float) -> R | errors.Failure:
        response: R
        try:
            stub = self.stub(node, method)
            if method is IDENTIFY:
                if not (cluster := (await self.runtime.headers(stub, payload, timeout)).get("kontiki-cluster")):
                    return errors.Failure(errors.UnavailableError("the cluster is being created"))
                self.metadata, response = (("kontiki-cluster", cluster),), method.response()
            elif method.streams:
                call = stub(payload, timeout=timeout, metadata=self.metadata)
                try:
                    response = await self.runtime.first(call) or method.response()
                finally:
                    call.cancel()
            else:
                response = await self.runtime.resolve(stub(payload, timeout=timeout, metadata=self.metadata))
            return response
        except grpc.RpcError as error:
            return errors.from_rpc(error, self.addresses[node])
        except (ValueError, grpc.aio.UsageError) as error:  # The client is closed, or belongs to another process or loop.
            return errors.Failure(errors.InvalidError(str(error)))
        except asyncio.CancelledError:
            # Closing a channel cancels its calls, which must not end the tasks that made them. Python 3.10 cannot tell.
            if not self.is_closed or getattr(asyncio.current_task(), "cancelling", int)():
                raise
            return errors.Failure(errors.InvalidError("the client was closed"), may_have_applied=True)
        except (KeyboardInterrupt, SystemExit):
            self.abandon_channels()
            raise

    def abandon_channels(self) -> None:
        """Makes later calls use new channels, after a signal handler has raised an exception inside gRPC.

        The exception can leave a channel's mutex locked. That would block the renewal of leases, and closing the channel.
        """
        with self._mutex:
            self._abandoned += self._channels.values()
            self._channels, self._stubs = {}, {}

    def _move_on(self, node: int) -> int:
        following = (node + 1) % len(self.addresses)
        if self.node == node:
            self.node = following
        return following

    async def identify(self, deadline: float) -> None:
        """Learns the cluster's id. Every later call carries it, so that a restored cluster rejects this client."""

        async def ask() -> None:
            if not self.metadata:
                await self.call(IDENTIFY, cluster_pb2.PartitionsRequest(), deadline)

        while not self.metadata:
            await self.share("connect", ask, deadline)

    async def share(self, purpose: str, work: Callable[[], Awaitable[None]], deadline: float) -> None:
        """Does the work, or waits for the caller that is already doing it. That caller may fail, so check the effect."""
        mine = self.runtime.Signal()
        running = self._running.setdefault(purpose, mine)
        if running is mine:
            try:
                await work()
            finally:
                del self._running[purpose]
                mine.set()
        elif not await running.wait(deadline - monotonic()):
            raise errors.UnavailableError(f"the timeout passed while waiting to {purpose}; check the nodes at {self.addresses}")

    async def close(self) -> None:
        if self.is_inherited():
            return
        with self._mutex:
            self.is_closed = True
            channels, self._channels, self._stubs = self._channels, {}, {}
        for stop in self.on_close.copy():
            stop()
        await self.runtime.stop()
        for channel in channels.values():
            await self.runtime.resolve(channel.close())
