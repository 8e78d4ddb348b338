"""The retry loop. Any node serves any call, so a client stays with one node until it fails."""

import asyncio
import os
import random
import re
from collections.abc import Awaitable, Callable, Iterable
from copy import copy
from dataclasses import dataclass, field
from functools import partial
from typing import Any, cast

import grpc
from google.protobuf.message import Message

from . import _errors as errors
from ._channels import Channels, Method, R
from ._clock import Timeout, monotonic
from ._credentials import read_credentials
from ._outside import note_call
from ._places import Places
from ._proto import cluster_pb2, kv_pb2, lease_pb2, namespace_pb2, watch_pb2
from ._runtime import CallCancelledError, Metadata, Runtime, Signal, Tasks
from ._values import Tls

ATTEMPT_TIMEOUT = 2.0
# A balancer may choose a failed node again, so the first few connections that replace one get only a short trial.
TRIALS, TRIAL_TIMEOUT = 2, 0.3
ATTEMPT_ERRORS = (grpc.RpcError, grpc.aio.UsageError, CallCancelledError, errors.UnavailableError, ValueError)
# A node that has been silent for this long when its caller gives up may be frozen.
_SUSPECT_AFTER = 0.05
# The bounds of the wait for the other endpoints' clusters, which is twice what the first endpoint has taken.
_OTHERS_WAIT_MIN, _OTHERS_WAIT_MAX = 0.25, 1.0
_REQUEST_BYTES_MAX = 5 << 20
# A host of only digits is a port that lacks its host, but the resolver would read it as an IPv4 address.
_ENDPOINT = re.compile(r"(?:https?://)?((?![0-9]+(?:[:/]|$))[\w.-]+|\[[0-9a-f:.]+\])(?::([0-9]{1,5}))?/?", re.IGNORECASE)
# The application may have seeded the module's own generator, and must not see it advance.
_random = random.SystemRandom()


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
_READS = (BATCH_GET, GET, SCAN)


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


def _canonical(address: str) -> str:
    return address.lower().replace("localhost:", "127.0.0.1:")


@dataclass
class Cluster:
    """The answer to `IDENTIFY`."""

    id: str
    addresses: set[str]
    """Those of its present and former members."""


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

    @property
    def is_free_to_abandon(self) -> bool:
        """Whether an unanswered attempt would add no doubt about the call's outcome."""
        return not self._is_write or self._may_have_applied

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
        # The frames of its traceback refer to the original. That cycle would keep a lock alive that the caller has dropped.
        return copy(error)

    def timed_out(self) -> errors.KontikiError:
        if not self.count:
            return errors.UnavailableError("the timeout passed before the request could be sent; allow more time")
        kind = errors.OverloadedError if isinstance(self._last, errors.OverloadedError) else errors.UnavailableError
        return self.final(kind(f"the timeout passed after {self.count} attempts: {self._wrong_node or self._last}"))


@dataclass
class Process:
    """The part of a connection that a forked child must neither use nor close."""

    runtime: Runtime
    channels: Channels
    running: dict[str, Signal] = field(default_factory=dict)
    on_close: set[Signal] = field(default_factory=set)
    reads: Places = field(default_factory=Places)


# The finalizers of a parent's channels could hang in the child, so they stay referenced.
_inherited: list[Process] = []


class Connection:
    """The state that a client shares with the clients derived from it. Channels are opened on first use."""

    def __init__(self, runtime: type[Runtime], endpoints: str | Iterable[str], tls: Tls | None, token: str | None) -> None:
        self.addresses = parse_endpoints(endpoints, tls is not None or token is not None)
        self.node = _random.randrange(len(self.addresses))
        self.metadata: Metadata = ()
        self._seen = {0}
        self.is_closed = False
        self._new_runtime, self._credentials = runtime, read_credentials(tls, token)
        self._processes: dict[int, Process] = {}

    @property
    def process(self) -> Process:
        # Servers that fork in C do not always run the hooks of `os.register_at_fork`.
        if process := self._processes.get(os.getpid()):
            return process
        _inherited.extend(process for pid, process in self._processes.copy().items() if pid != os.getpid())
        runtime = self._new_runtime()
        process = Process(runtime, Channels(runtime, self.addresses, self._credentials))
        return self._processes.setdefault(os.getpid(), process)

    @property
    def runtime(self) -> Runtime:
        return self.process.runtime

    @property
    def highest_seen(self) -> int:
        return max(self._seen.copy())

    def observe(self, version: int) -> None:
        """Notes a version that later writes must exceed, so that no snapshot has an effect without its cause."""
        if version > self.highest_seen:
            # Each step is atomic, and no thread ever removes the highest version.
            self._seen.add(version)
            self._seen.difference_update(sorted(self._seen.copy())[:-1])

    def check_usable(self, runtime: Runtime) -> None:
        if self.is_closed:
            raise errors.InvalidError("the client is closed; create a new one")
        if not runtime.survives_fork and len(self._processes) > 1:
            raise errors.InvalidError("the asyncio client was used before this process was forked; first use it after the fork")
        if not runtime.is_at_home():
            raise errors.InvalidError("the client was first used in another event loop; create one in each loop")

    async def call(self, method: Method[R], request: Message, deadline: float, attempt_timeout: float | None = None) -> R:
        """Sends a request to one node after another until the deadline. Of a stream, it returns the first response."""
        if len(payload := request.SerializeToString()) > _REQUEST_BYTES_MAX:
            raise errors.InvalidError(f"the request has {len(payload)} bytes; send at most 4 MiB, and 1 MiB in one value")
        if not self.metadata and method is not IDENTIFY:
            await self.identify(deadline)
        node, retries, call_timeout = self.node, None, deadline - monotonic()
        allowance = len(payload) >> 18  # Large writes take longer to replicate.
        timeout = (attempt_timeout or ATTEMPT_TIMEOUT) + allowance
        process, trials, is_trial = self.process, 0, False
        places = process.reads if isinstance(process.runtime, Tasks) and method in _READS else None
        while monotonic() < deadline and (places is None or await places.take(deadline)):
            started, node = monotonic(), node if retries else self.node
            until = min(started + (TRIAL_TIMEOUT if is_trial else timeout), deadline)
            try:
                outcome = await process.runtime.in_worker(partial(self._attempt, process, node, method, payload, until, is_trial))
            finally:
                if places:
                    places.free()
            note_call(self)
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
            # A trial must neither make the outcome of a write unknown, nor take the time of a full attempt.
            is_harmless = retries.is_free_to_abandon and not allowance and left > timeout + 2 * TRIAL_TIMEOUT
            is_trial = is_harmless and outcome.blames_node and len(self.addresses) == 1 and trials < TRIALS
            trials += is_trial
            await self.runtime.sleep(delay if delay + retries.time_needed(call_timeout, allowance) < left else left + 0.002)
        raise (retries or Retries(0)).timed_out()

    async def _attempt(
        self, process: Process, node: int, method: Method[R], payload: bytes, deadline: float, is_trial: bool
    ) -> R | errors.Failure:
        channel, is_suspect, started = None, False, monotonic()
        try:
            self.check_usable(process.runtime)
            channel = await process.channels.acquire(node, deadline - started)
            response = await self._send(process.runtime, channel.stub(method), method, payload, Timeout(deadline - monotonic()))
            channel.has_answered = True
            return response
        except ATTEMPT_ERRORS as error:
            failure = self.classify(error, node)
            is_suspect = failure.blames_node
            if channel and not failure.is_unsent and not failure.may_have_applied:
                channel.has_answered = True  # A node that is cut off answers only with errors.
            return failure
        except asyncio.CancelledError:
            # Callers whose own timeout is shorter than an attempt would otherwise never leave a frozen node.
            is_suspect = monotonic() - started > _SUSPECT_AFTER
            raise
        finally:
            if is_suspect:
                self._move_on(node)
            if channel:
                if is_suspect:
                    process.channels.suspect(channel, is_trial=is_trial)
                await process.channels.release(channel)

    async def _send(self, runtime: Runtime, stub: Any, method: Method[R], payload: bytes, timeout: float) -> R:
        response: R
        if method is IDENTIFY:
            partitions, headers = await runtime.with_headers(stub, payload, timeout)
            if not (cluster := headers.get("kontiki-cluster")):
                raise errors.UnavailableError("the cluster is being created")
            response = cast(R, Cluster(cluster, {_canonical(node.addr) for node in partitions.nodes}))
        elif method.streams:
            call = stub(payload, timeout=timeout, metadata=self.metadata)
            try:
                response = await runtime.read(call) or method.response()
            finally:
                call.cancel()
        else:
            response = await runtime.unary(stub, payload, timeout, self.metadata)
        return response

    def classify(self, error: Exception, node: int) -> errors.Failure:
        """Converts one of `ATTEMPT_ERRORS`."""
        if isinstance(error, grpc.RpcError):
            return errors.from_rpc(error, self.addresses[node])
        if isinstance(error, errors.UnavailableError):
            return errors.Failure(copy(error), is_unsent=True)
        if isinstance(error, CallCancelledError):
            return errors.Failure(
                errors.UnavailableError(f"the call to {self.addresses[node]} was cancelled"), may_have_applied=True
            )
        if type(error) is ValueError and not self.is_closed:  # A fork has closed the channel before the call began.
            return errors.Failure(errors.UnavailableError(f"{self.addresses[node]}: {error}"), may_have_applied=True)
        return errors.Failure(errors.InvalidError(str(error)))  # The client is closed, or belongs to another process or loop.

    def _move_on(self, node: int) -> int:
        following = (node + 1) % len(self.addresses)
        if self.node == node:
            self.node = following
        return following

    async def identify(self, deadline: float) -> None:
        """Learns the cluster's id. Every later call carries it, so that a restored cluster rejects this client."""

        async def ask() -> None:
            if not self.metadata:
                began = monotonic()
                first = cast(Cluster, await self.call(IDENTIFY, cluster_pb2.PartitionsRequest(), deadline))
                now = monotonic()
                wait = min(max(2 * (now - began), _OTHERS_WAIT_MIN), _OTHERS_WAIT_MAX, (deadline - now) / 2)
                self.metadata = (("kontiki-cluster", (await self._meant_cluster(first, now + wait)).id),)

        while not self.metadata:
            await self.share("connect", ask, deadline)

    async def _meant_cluster(self, first: Cluster, deadline: float) -> Cluster:
        """Asks the endpoints that `first` does not list. If they lead to other clusters, one of those must list all endpoints."""
        process, given = self.process, [_canonical(address) for address in self.addresses]
        asking = {
            node: process.runtime.spawn(partial(self._attempt, process, node, IDENTIFY, b"", deadline, False), is_brief=True)
            for node, address in enumerate(given)
            if node != self.node and address not in first.addresses
        }
        answers: dict[int, object] = {node: await job.result() for node, job in asking.items()}
        others = {node: other for node, other in answers.items() if isinstance(other, Cluster) and other.id != first.id}
        for node, other in others.items():
            if other.addresses.issuperset(given):
                self.node = node
                return other
        for node, other in others.items():
            raise errors.InvalidError(
                f"the endpoints {', '.join(self.addresses)} lead to different clusters: {self.addresses[node]} is in {other.id}, "
                f"and another in {first.id}; give the addresses of one cluster"
            )
        return first

    async def share(self, purpose: str, work: Callable[[], Awaitable[None]], deadline: float) -> None:
        """Does the work, or waits for the caller that is already doing it. That caller may fail, so check the effect."""
        process = self.process

        async def work_or_wait() -> None:
            mine = process.runtime.Signal()
            running = process.running.setdefault(purpose, mine)
            if running is mine:
                try:
                    await work()
                finally:
                    del process.running[purpose]
                    mine.set()
            elif not await running.wait(deadline - monotonic()):
                raise errors.UnavailableError(
                    f"the timeout passed while waiting to {purpose}; check the nodes at {self.addresses}"
                )

        await process.runtime.in_worker(work_or_wait)

    async def close(self) -> None:
        process = self.process

        async def close() -> None:
            self.is_closed = True
            for signal in process.on_close.copy():
                signal.set()
            await process.channels.close()
            await process.runtime.stop()

        await process.runtime.in_worker(close)
