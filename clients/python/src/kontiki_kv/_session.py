"""Applies each write exactly once, by giving it a request id that all of its attempts share."""

import os
import weakref

from ._clock import monotonic
from ._connection import OPEN_SESSION, WRITE, Connection, backoff
from ._errors import FutureVersionError, SessionExpiredError
from ._outside import check_write, first_key
from ._proto import kv_pb2

# A partition remembers 256 KiB of replies for each session. A write may begin while those ahead of it leave room for the largest.
_WINDOW_BYTES = 127 << 10
# How much longer than the bounds of a range a key in it is taken to be.
_KEY_SUFFIX_BYTES = 128


def _reply_bytes(request: kv_pb2.WriteRequest) -> int:
    """Returns the size of the largest reply to a write: the results of its operations, or the key that made it fail."""
    results = key = 0
    for op in (*request.ops, *request.else_branch.ops):
        kind = op.WhichOneof("op")
        if kind in ("put", "delete"):
            results += 2
        elif kind in ("delete_range", "delete_prefix"):
            results += 16 + op.ByteSize() + _KEY_SUFFIX_BYTES  # A paged delete also returns the key at which to resume.
        else:
            results += 16 if kind == "add" else 2
            keys = (op.add.key, op.put_keeping_ttl.key, op.put_for.life.lease.at, op.append.life.lease.at)
            key = max(key, *map(len, keys))
    for condition in request.conditions:
        key = max(key, len(condition.key) + (_KEY_SUFFIX_BYTES if condition.HasField("unchanged") else 0))
    return 64 + max(results, 4 + key)  # A stored key begins with its namespace.


class _Write:
    """A link in the chain of a session's writes."""

    __slots__ = ("has_ended", "link", "sequence", "total_bytes")

    def __init__(self, sequence: int, total_bytes: int) -> None:
        self.sequence = sequence
        self.total_bytes = total_bytes
        """The size of the replies to this write and all earlier ones."""
        self.has_ended = False
        self.link: dict[str, _Write] = {}


class _Session:
    """Numbers writes without a mutex. `setdefault` lets only one thread extend the chain at each link, and the session's two
    positions in the chain may lag. If an interruption keeps a write from ending, the session fills up and is replaced.
    """

    def __init__(self, opened: kv_pb2.OpenSessionResponse) -> None:
        self._id, self._window = opened.session, opened.limits.replies_max
        # A write whose retry meets an expired session is ambiguous, so a session is replaced long before it can be idle.
        self.usable_until = monotonic() + opened.limits.idle_ms_max / 2000
        self._pid = os.getpid()
        self._newest = self._acknowledged = _Write(0, 0)

    def begin(self, request_id: kv_pb2.RequestId, reply_bytes: int) -> _Write | None:
        """Fills in a request id. Returns `None` if the session is inherited, too old or full."""
        if self._pid != os.getpid() or monotonic() > self.usable_until:
            return None  # A child's write could be mistaken for a retry of its parent's.

        acknowledged = self._acknowledged
        while (following := acknowledged.link.get("next")) and following.has_ended:
            acknowledged = following
        self._acknowledged = acknowledged

        newest, mine = self._newest, None
        while newest is not mine:
            if newest.sequence - acknowledged.sequence >= self._window:
                return None
            if newest.total_bytes - acknowledged.total_bytes >= _WINDOW_BYTES:
                return None
            mine = _Write(newest.sequence + 1, newest.total_bytes + reply_bytes)
            newest = newest.link.setdefault("next", mine)
        self._newest = newest

        request_id.session.CopyFrom(self._id)
        request_id.sequence, request_id.acknowledged_below = newest.sequence, acknowledged.sequence + 1
        return newest


def _anchor(request: kv_pb2.WriteRequest) -> bytes:
    """Returns the key whose partition remembers the reply."""
    return min([first_key(op) for op in request.ops] or [condition.key for condition in request.conditions], default=b"")


class EarlyWrites:
    """The lowest version that the client has written in a namespace since it created a watch, which has not started yet."""

    def __init__(self, namespace_id: int) -> None:
        self.namespace_id = namespace_id
        self.lowest: int | None = None


class Writer:
    """Sends the writes of one connection. When a session is full it opens another, so one slow write delays no other."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._session: _Session | None = None
        # A weak collection would run a callback, in which an exception such as `KeyboardInterrupt` is lost.
        self._followed: set[weakref.ref[EarlyWrites]] = set()
        self._prune_above = 0

    def follow(self, namespace_id: int) -> EarlyWrites:
        """Reports the writes that are sent from now on to the result, for as long as it is referenced."""
        early = EarlyWrites(namespace_id)
        self._followed.add(weakref.ref(early))
        if len(self._followed) > self._prune_above:
            self._prune_above = 2 * len(self._followers())
        return early

    def _followers(self) -> list[weakref.ref[EarlyWrites]]:
        """Returns the followers that are still referenced, and forgets the others."""
        self._followed.difference_update([follower for follower in list(self._followed) if follower() is None])
        return list(self._followed)

    async def write(self, request: kv_pb2.WriteRequest, deadline: float) -> kv_pb2.WriteResponse:
        connection, expiries = self._connection, 0
        check_write(connection, request)
        request.after_version = connection.highest_seen
        followers = self._followers() if self._followed else []
        reply_bytes = _reply_bytes(request)
        while True:
            session = self._session
            if session is None or not (begun := session.begin(request.request_id, reply_bytes)):
                await self._replace(session, request, deadline)
                continue
            # If an attempt may have been applied, `call` raises `AmbiguousError` instead of the two errors below.
            try:
                response = await connection.call(WRITE, request, deadline)
                connection.observe(response.version)
                for follower in followers:
                    if (early := follower()) and early.namespace_id == request.namespace_id:
                        early.lowest = min(early.lowest or response.version, response.version)
                return response
            except SessionExpiredError:
                session.usable_until = 0
                await connection.runtime.sleep(backoff(expiries))
                expiries += 1
            except FutureVersionError:
                if not request.after_version:
                    raise
                # A clock that is far ahead in one partition must not block the writes to all others.
                request.after_version = 0
            finally:
                begun.has_ended = True

    async def _replace(self, old: _Session | None, write: kv_pb2.WriteRequest, deadline: float) -> None:
        async def open_session() -> None:
            if self._session is old:
                request = kv_pb2.OpenSessionRequest(key=_anchor(write), namespace_id=write.namespace_id)
                self._session = _Session(await self._connection.call(OPEN_SESSION, request, deadline))

        await self._connection.share("open a session", open_session, deadline)
