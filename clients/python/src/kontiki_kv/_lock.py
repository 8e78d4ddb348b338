"""The lock that the Rust recipes and `kontiki lock` also use.

Each candidate appends one key under `NAME/.lock/`, attached to its own lease. The first key is the holder's, and each waiter
watches only its predecessor.
"""

import math
from time import monotonic

from ._errors import InvalidError, KontikiError, LeaseEndedError, LockBusyError, UnavailableError, VersionError
from ._lease import LeaseState
from ._proto import kv_pb2, watch_pb2
from ._scan import Scan
from ._scope import Scope
from ._values import milliseconds
from ._watch import Watch

_NAME_BYTES_MAX = 1024
_HEADS_MAX = 1024
_RETRY_DELAY = 0.2


def _deadline(name: str, seconds: float | None) -> float:
    return math.inf if seconds is None else monotonic() + milliseconds(name, seconds) / 1000


class LockState:
    """One entry in a wait queue. The blocking and the asyncio handle share this part."""

    def __init__(self, scope: Scope, name: bytes, ttl: float) -> None:
        if not 0 < len(name) <= _NAME_BYTES_MAX or b"/.lock" in name:
            raise InvalidError(f"{name[:64]!r} ({len(name)} bytes) cannot name a lock; give 1 to 1024 bytes without `/.lock`")
        self._scope, self._prefix, self._key = scope, name + b"/.lock/", b""
        self._lease = LeaseState(scope, self._prefix, ttl)
        self.number = 0
        """The fencing token, which increases with each new holder."""

    @property
    def in_doubt(self) -> bool:
        """Whether the lock's lease may have expired."""
        return self._lease.in_doubt

    async def _acquire(self, wait: float | None) -> None:
        deadline = _deadline("wait", wait)
        try:
            append = kv_pb2.AppendOp(prefix=self._prefix, life=kv_pb2.Life(lease=self._lease._ref))
            self.number = await self._lease._grant(kv_pb2.Op(append=append))
            self._key = self._prefix + self.number.to_bytes(8, "big") + bytes(2)
            await self._await_turn(deadline)
        except BaseException as error:
            # A cancelled or interrupted waiter must not block the others. A discarded coroutine can no longer wait.
            was_rejected = isinstance(error, KontikiError) and error.kind != "ambiguous" and not self.number
            if not was_rejected and not isinstance(error, GeneratorExit):
                await self._lease._leave()
            raise

    async def _await_turn(self, deadline: float) -> None:
        while True:
            is_last_look = monotonic() >= deadline
            try:
                ahead, version = await self._predecessor()
                # If this process was paused, the read is outdated. The next renewal shows whether the lease is still valid.
                if ahead is None and not self.in_doubt:
                    return
                if is_last_look:
                    raise LockBusyError(f"the lock at {self._prefix!r} was not free in time; wait longer, or try again later")
                if ahead is not None:
                    await self._await_removal(ahead, version, deadline)
                    continue
            except (UnavailableError, VersionError):
                if monotonic() >= deadline:
                    raise
            await self._scope.connection.runtime.sleep(_RETRY_DELAY)

    async def _predecessor(self) -> tuple[bytes | None, int]:
        """Returns the key before this entry, if there is one, and the version at which it was read."""
        heads, queue = self._scope.lock_heads, (self._scope.namespace_id, self._prefix)
        start = min(heads.get(queue, self._prefix), self._key)
        request = kv_pb2.ScanRequest(start=start, end=self._key + b"\0", reverse=True, keys_only=True)
        scan = Scan(self._scope, request, limit=2)
        rows = [row async for row in scan]
        if not rows or (rows[0].key, rows[0].version) != (self._key, self.number):
            raise LeaseEndedError(f"the entry in the wait queue {self._prefix!r} expired before its turn came; ask again")
        if len(rows) == 1:
            if len(heads) >= _HEADS_MAX:
                heads.clear()
            heads[queue] = self._key
        return rows[1].key if len(rows) > 1 else None, scan.version or self.number

    async def _await_removal(self, key: bytes, version: int, deadline: float) -> None:
        create = watch_pb2.CreateWatch(start=key, end=key + b"\0", after_version=version, without_puts=True)
        async with Watch(self._scope, create) as watch:
            while not self._lease._stopped.is_set() and monotonic() < deadline:
                if (update := await watch._poll(min(deadline, monotonic() + 1))) and update.events:
                    return

    async def _wait_lost(self, timeout: float | None) -> bool:
        deadline = _deadline("timeout", timeout)
        create = watch_pb2.CreateWatch(start=self._key, end=self._key + b"\0", rows_first=True, keys_only=True)
        async with Watch(self._scope, create) as watch:
            while not self.in_doubt and monotonic() < deadline:
                until = min(deadline, self._lease._valid_until, monotonic() + 1)
                try:
                    update = await watch._poll(until)
                except KontikiError:
                    # Even without a watch, the lease reports a possible expiry in time.
                    await self._lease._stopped.wait(until - monotonic())
                    continue
                if update and (update.restarts or update.events) and [e.version for e in update.events] != [self.number]:
                    return True
        return self.in_doubt


class Lock(LockState):
    """A held lock. Pass it to `guard` to make a write depend on it. Leaving `async with` releases it."""

    async def wait_lost(self, timeout: float | None = None) -> bool:
        """Waits until the lock may be lost, and returns false if the timeout passes first."""
        return await self._wait_lost(timeout)

    async def release(self) -> None:
        """Lets the next waiter acquire the lock. If this fails, the lock expires after its TTL."""
        await self._lease._revoke()

    async def __aenter__(self) -> "Lock":
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._lease._leave()
