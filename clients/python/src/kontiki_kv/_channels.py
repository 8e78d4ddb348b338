"""The channels of one process: one for each endpoint, which is replaced when it fails.

An endpoint may stand for many nodes. A new connection lets a load balancer choose again, and tries another address of a DNS name
first. gRPC would keep its connection to a node that is cut off from the others, and always prefers a name's first address.
"""

import ipaddress
import math
import threading
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Generic, TypeVar

from google.protobuf.message import Message

from . import _fork
from ._clock import monotonic
from ._credentials import Credentials
from ._errors import InvalidError, UnavailableError
from ._runtime import Job, Runtime, finish

R = TypeVar("R", bound=Message)

# A channel is kept at least this long, which limits the rate of new connections during an outage.
_AGE_MIN = 0.25
# One that has not yet answered is kept longer, or callers with short timeouts would never let a handshake finish.
_CONNECTING_AGE_MIN = 1.0
_LOOKUP_INTERVAL_MIN = 1.0
# If a name server takes longer than this, the name's previous addresses are used.
_REFRESH_WAIT_MAX = 0.1
_CHANNEL_OPTIONS: dict[str, int | str] = {
    # Every attempt must be known here, to tell whether a write may have been applied.
    "grpc.enable_retries": 0,
    # Like the other clients, ignore `https_proxy` and its relatives.
    "grpc.enable_http_proxy": 0,
    "grpc.use_local_subchannel_pool": 1,
    "grpc.initial_reconnect_backoff_ms": 100,
    "grpc.max_reconnect_backoff_ms": 1000,
    # Only pings detect an idle connection that has failed silently.
    "grpc.keepalive_time_ms": 10_000,
    "grpc.keepalive_timeout_ms": 10_000,
    "grpc.http2.ping_timeout_ms": 10_000,
    "grpc.keepalive_permit_without_calls": 1,
    "grpc.http2.max_pings_without_data": 0,
    "grpc.max_receive_message_length": 16 << 20,
}


@dataclass(eq=False)
class Method(Generic[R]):
    """A gRPC method, with the type of its responses."""

    name: str
    response: type[R]
    streams: bool = False


class Channel:
    """One connection. After it has been replaced, it stays open until its last call ends."""

    def __init__(self, node: int, first_ip: str, grpc_channel: Any) -> None:
        self.node, self.first_ip, self.grpc_channel = node, first_ip, grpc_channel
        self.opened_at, self.has_answered, self.calls = monotonic(), False, 0
        self._stubs: dict[Method[Any], Any] = {}

    def stub(self, method: Method[Any]) -> Any:
        if method not in self._stubs:
            make = self.grpc_channel.unary_stream if method.streams else self.grpc_channel.unary_unary
            self._stubs[method] = make(f"/kontiki.v1.{method.name}", None, method.response.FromString, _registered_method=True)
        return self._stubs[method]


class _Endpoint:
    def __init__(self, address: str) -> None:
        self.address = address
        self._host, _, self._port = address.rpartition(":")
        self.channel: Channel | None = None
        self.failed_at: dict[str, float] = {}
        """The host's IP addresses, each with the time at which it last failed."""
        with suppress(ValueError):
            self.failed_at = {str(ipaddress.ip_address(self._host.strip("[]"))): -math.inf}
        self._next_lookup_at = math.inf if self.failed_at else -math.inf
        self._lookup: Job[None] | None = None
        self._problem = "the name server has not answered"

    async def resolve(self, runtime: Runtime, timeout: float) -> None:
        if monotonic() >= self._next_lookup_at and (not self._lookup or self._lookup.done.is_set):
            self._next_lookup_at = monotonic() + _LOOKUP_INTERVAL_MIN
            self._lookup = runtime.spawn(partial(self._look_up, runtime), is_brief=True)
        if self._lookup:
            await self._lookup.done.wait(min(timeout / 2, _REFRESH_WAIT_MAX) if self.failed_at else timeout)
        if not self.failed_at:
            raise UnavailableError(f"the name {self._host} was not resolved: {self._problem}")

    async def _look_up(self, runtime: Runtime) -> None:
        try:
            ips = [entry[4][0] for entry in await runtime.look_up(self._host, self._port)]
            self.failed_at = {ip: self.failed_at.get(ip, -math.inf) for ip in ips}
        except (OSError, UnicodeError) as error:
            self._problem = str(error)

    def open(self, node: int, runtime: Runtime, credentials: Credentials | None) -> Channel:
        # gRPC tries the addresses in this order, 250 ms apart. A target has only one address family.
        failed_at = self.failed_at
        ips = sorted(failed_at, key=failed_at.__getitem__)
        if any(":" in ip for ip in ips):
            target = "ipv6:" + ",".join(f"[{ip if ':' in ip else '::ffff:' + ip}]:{self._port}" for ip in ips)
        else:
            target = "ipv4:" + ",".join(f"{ip}:{self._port}" for ip in ips)
        # The authority is also the name that the node's certificate must have.
        authority = (credentials and credentials.node_name) or self.address
        options = [*_CHANNEL_OPTIONS.items(), ("grpc.default_authority", authority)]
        if credentials is None:
            return Channel(node, ips[0], runtime.open(lambda grpc: grpc.insecure_channel(target, options)))
        if credentials.node_name:
            options.append(("grpc.ssl_target_name_override", credentials.node_name))
        return Channel(node, ips[0], runtime.open(lambda grpc: grpc.secure_channel(target, credentials.for_grpc, options)))


class Channels:
    """Lends out channels. A blocking client calls these methods only in its workers."""

    def __init__(self, runtime: Runtime, addresses: list[str], credentials: Credentials | None) -> None:
        self._runtime, self._credentials = runtime, credentials
        self._endpoints = [_Endpoint(address) for address in addresses]
        self._mutex = threading.Lock()
        self._open: set[Channel] = set()
        self._is_closed = False
        self._attempts = 0
        """The number of calls in progress, other than watches."""
        if runtime.survives_fork:
            _fork.enrol(self)

    async def acquire(self, node: int, timeout: float, *, is_watch: bool = False) -> Channel:
        endpoint = self._endpoints[node]
        if endpoint.channel is None:
            await endpoint.resolve(self._runtime, timeout)
        while True:
            with self._mutex:
                if self._is_closed:
                    raise InvalidError("the client is closed; create a new one")
                if not (forks := list(_fork.in_progress.values())) or not self._runtime.survives_fork:
                    if endpoint.channel is None:
                        endpoint.channel = endpoint.open(node, self._runtime, self._credentials)
                        self._open.add(endpoint.channel)
                        if self._runtime.survives_fork:
                            _fork.note_grpc_started()
                    endpoint.channel.calls += 1
                    self._attempts += not is_watch
                    return endpoint.channel
            if not await forks[0].wait(timeout):
                raise UnavailableError("the process is forking")

    def suspect(self, channel: Channel, *, is_trial: bool = False) -> None:
        """Makes later calls use a new connection. The caller has not yet released the channel."""
        endpoint, now = self._endpoints[channel.node], monotonic()
        with self._mutex:
            if endpoint.channel is channel and now - channel.opened_at >= (
                _AGE_MIN if channel.has_answered or is_trial else _CONNECTING_AGE_MIN
            ):
                endpoint.channel, endpoint.failed_at[channel.first_ip] = None, now

    async def release(self, channel: Channel, *, is_watch: bool = False) -> None:
        with self._mutex:
            self._attempts -= not is_watch
            channel.calls -= 1
            if channel.calls or self._endpoints[channel.node].channel is channel or channel not in self._open:
                return
            self._open.remove(channel)
        await self._runtime.close(channel.grpc_channel)

    async def close(self) -> None:
        self._is_closed = True
        await self._disconnect()

    async def _disconnect(self) -> None:
        with self._mutex:
            channels, self._open = self._open, set()
            for endpoint in self._endpoints:
                endpoint.channel = None
        for channel in channels:
            await self._runtime.close(channel.grpc_channel)

    def prepare_fork(self, deadline: float) -> None:
        async def drain(until: float) -> None:
            while self._attempts and monotonic() < until:
                await self._runtime.sleep(0.001)

        async def prepare() -> None:
            await drain(deadline)
            await self._disconnect()
            await drain(monotonic() + _fork.WAIT_MAX)

        # This is the application's thread. Whoever takes the mutex from now on sees the fork, and opens no channel.
        if self._mutex.locked() or self._open:
            finish(self._runtime.in_worker(prepare))
