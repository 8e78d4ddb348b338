"""Leases, each of which is renewed by its own thread or task."""

import asyncio
import logging
import secrets
from time import monotonic
from typing import TypeVar

from ._connection import ATTEMPT_TIMEOUT, RENEW
from ._errors import HistoryChangedError, KontikiError
from ._proto import kv_pb2, lease_pb2
from ._scope import Scope
from ._values import deadline_after, milliseconds

L = TypeVar("L", bound="LeaseState")

_log = logging.getLogger("kontiki_kv")
# How long a cancelled or interrupted holder waits for its lease to be revoked.
_INTERRUPTED_WAIT_MAX = 2.0


class LeaseState:
    """What the holder knows of a lease. The blocking and the asyncio handle share this part."""

    def __init__(self, scope: Scope, at: bytes, ttl: float) -> None:
        self._scope, self._ttl, self._ttl_ms = scope, ttl, milliseconds("ttl", ttl)
        self._ref = kv_pb2.LeaseRef(id=secrets.randbits(64), at=at)
        self._stopped = scope.connection.runtime.Signal()
        self._valid_until = 0.0

    @property
    def id(self) -> int:
        """The id, which `kontiki lease list` shows in hexadecimal."""
        return self._ref.id

    @property
    def has_ended(self) -> bool:
        """Whether the lease is no longer renewed, because it has expired or was revoked, or its client is closed."""
        return self._stopped.is_set()

    @property
    def in_doubt(self) -> bool:
        """Whether the lease may have expired. A later renewal can make this false again."""
        return self.has_ended or monotonic() >= self._valid_until

    async def _grant(self, *ops: kv_pb2.Op) -> int:
        """Grants the lease in one write with `ops`, starts its renewal, and returns the write's version."""
        sent = monotonic()
        written = await self._scope.apply(*ops, kv_pb2.Op(grant=kv_pb2.GrantOp(lease=self._ref, ttl_ms=self._ttl_ms)))
        self._confirm(sent)
        self._scope.connection.on_close.add(self._stop)
        self._scope.connection.runtime.spawn(self._renew(sent))
        return written.version

    def _confirm(self, sent: float) -> None:
        self._valid_until = sent + 0.99 * self._ttl  # One percent allows for clock drift.

    def _stop(self) -> None:
        self._stopped.set()
        self._scope.connection.on_close.discard(self._stop)

    async def _renew(self, sent: float) -> None:
        connection = self._scope.connection
        request = lease_pb2.RenewRequest(leases=[self._ref], namespace_id=self._scope.namespace_id)
        attempt_timeout = min(max(self._ttl / 6, 0.5), ATTEMPT_TIMEOUT)
        while not connection.is_closed and not await self._stopped.wait(sent + self._ttl / 3 - monotonic()):
            sent = monotonic()
            try:
                if not (await connection.call(RENEW, request, sent + max(self._ttl / 3, 3), attempt_timeout)).ttl_ms[0]:
                    break
                self._confirm(sent)
            except HistoryChangedError:
                break
            except KontikiError as error:
                # Nothing expires during an outage, and a missing right may be restored in time.
                if not self.has_ended:
                    _log.warning("lease %016x was not renewed: %s", self.id, error)
        self._stop()

    async def _wait_lost(self, deadline: float) -> bool:
        while not self.in_doubt:
            if monotonic() >= deadline:
                return False
            await self._stopped.wait(min(deadline, self._valid_until) - monotonic())
        return True

    async def _revoke(self) -> None:
        self._stop()
        await self._scope.apply(kv_pb2.Op(end_lease=self._ref))

    async def _leave(self, cause: BaseException | None) -> None:
        """Revokes the lease at the end of a block. An error here would look like a failure of the block's own writes."""
        if self.has_ended:
            return
        self._stop()
        runtime = self._scope.connection.runtime
        done = runtime.Signal()

        async def revoke() -> None:
            try:
                await self._revoke()
            except KontikiError as error:
                _log.warning("lease %016x was not revoked, and expires after its TTL: %s", self.id, error)
            finally:
                done.set()

        if isinstance(cause, (asyncio.CancelledError, KeyboardInterrupt)):
            # An outage must not delay the interruption, and a second interruption must not prevent the revocation.
            runtime.spawn(revoke())
            await done.wait(_INTERRUPTED_WAIT_MAX)
        else:
            await revoke()


class Lease(LeaseState):
    """A lease that is renewed until it is revoked or its client is closed. Leaving `async with` revokes it."""

    async def wait_lost(self, timeout: float | None = None) -> bool:
        """Waits until the lease or lock may be lost, and returns false if the timeout passes first."""
        return await self._wait_lost(deadline_after("timeout", timeout))

    async def revoke(self) -> None:
        """Deletes the lease and its keys. If this fails, they expire after the TTL."""
        await self._revoke()

    async def __aenter__(self: L) -> L:
        return self

    async def __aexit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        await self._leave(error)
