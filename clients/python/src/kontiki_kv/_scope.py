"""A connection together with a namespace and a timeout, and the requests that several features share."""

from dataclasses import dataclass, field

from ._clock import monotonic
from ._connection import BATCH_GET, SCAN, Connection
from ._errors import InvalidError
from ._proto import kv_pb2
from ._session import Writer
from ._values import milliseconds


@dataclass(frozen=True)
class Scope:
    connection: Connection
    writer: Writer
    timeout: float
    namespace_id: int = 0
    lock_heads: dict[tuple[int, bytes], bytes] = field(default_factory=dict)
    """For recently held locks, a key before which the wait queue has only tombstones, which a scan need not step over."""

    def __post_init__(self) -> None:
        if not milliseconds("timeout", self.timeout):
            raise InvalidError("timeout is 0; give a positive number of seconds")

    def deadline(self) -> float:
        return monotonic() + self.timeout

    async def apply(self, *ops: kv_pb2.Op) -> kv_pb2.WriteResponse:
        return await self.writer.write(kv_pb2.WriteRequest(ops=ops, namespace_id=self.namespace_id), self.deadline())

    async def look_up(self, keys: list[bytes], level: kv_pb2.ReadLevel | None, deadline: float) -> list[kv_pb2.Lookup]:
        if not keys:
            return []
        request = kv_pb2.BatchGetRequest(keys=keys, level=level, namespace_id=self.namespace_id)
        response = await self.connection.call(BATCH_GET, request, deadline)
        lookups, clocks = list(response.lookups), response.header.token.seen.values()
        self.connection.observe(max(clocks, default=0))
        for lookup in lookups:
            if not lookup.clock:  # An older node omits it, and a lower bound is safe.
                lookup.clock = max(lookup.row.version, min(clocks, default=0))
        return lookups

    async def page(self, request: kv_pb2.ScanRequest, deadline: float) -> kv_pb2.ScanResponse:
        """Reads one page, and narrows the request to the rest of its range.

        Each page is a separate call, so a caller that stops reading holds nothing on a node.
        """
        request.namespace_id = self.namespace_id
        page = await self.connection.call(SCAN, request, deadline)
        self.connection.observe(page.snapshot_version)
        if page.HasField("resume"):
            setattr(request, "end" if request.reverse else "start", page.resume)
        return page
