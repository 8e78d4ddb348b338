"""Leases, each of which is granted, renewed and revoked in the background, where an interruption cannot lose track of it.

A program may hold a lock for its lifetime without keeping the handle, so a lost handle alone ends nothing. It ends the lease only
if the program has never received it, if a `with` statement has owned it, or if the program has asked for that.
"""

import logging
import math
import os
import secrets
import weakref
from functools import partial
from typing import TypeVar

from ._clock import monotonic
from ._connection import ATTEMPT_TIMEOUT, RENEW
from ._errors import AmbiguousError, HistoryChangedError, InvalidError, KontikiError, NoNamespaceError
from ._proto import kv_pb2, lease_pb2
from ._runtime import POLL_INTERVAL, Job, Work
from ._scope import Scope
from ._values import deadline_after, milliseconds

L = TypeVar("L", bound="LeaseState")

_log = logging.getLogger("kontiki_kv")
# How long a cancelled or interrupted holder waits for its lease to be revoked.
_INTERRUPTED_WAIT_MAX = 2.0


class _Renewal:
    """The background's side of a lease. It must not keep the handle alive."""

    def __init__(self, handle: "LeaseState", ttl: float) -> None:
        self._handle, self._scope, self._ref = weakref.ref(handle), handle._scope, handle._ref
        self._ttl, self._ttl_ms = ttl, milliseconds("ttl", ttl)
        self._process, self.pid = self._scope.connection.process, os.getpid()
        self.stopped = self._process.runtime.Signal()
        self.valid_until = 0.0
        self.granting: Job[int] | None = None
        self.outlives_handle = False
        self.warns_of_drop = True
        self.is_abandoned = False
        """Set as soon as the holder lets go. If it is interrupted before it revokes the lease, the renewal does so."""
        self.entries: list[bytes] = []
        """The key of a held lock, until the first revocation takes it. That revocation sets `was_lost`, and then `checked`."""
        self.checked = self._process.runtime.Signal()
        self.is_lock = self.was_lost = False

    async def grant(self, *ops: kv_pb2.Op) -> int:
        sent = monotonic()
        try:
            written = await self._scope.apply(*ops, kv_pb2.Op(grant=kv_pb2.GrantOp(lease=self._ref, ttl_ms=self._ttl_ms)))
        except KontikiError as error:
            if not isinstance(error, AmbiguousError):
                self.stopped.set()
            raise
        self._confirm(sent)
        self._process.on_close.add(self.stopped)
        self._process.runtime.spawn(partial(self._run, sent))
        return written.version

    def _confirm(self, sent: float) -> None:
        self.valid_until = sent + 0.99 * self._ttl  # One percent allows for clock drift.

    async def _run(self, sent: float) -> None:
        try:
            while not self._scope.connection.is_closed:
                due = sent + self._ttl / 3
                # Unlike a thread, a greenlet continues in a forked child.
                if await self.stopped.wait(min(due - monotonic(), POLL_INTERVAL)) or self.pid != os.getpid():
                    break

                if self._handle() is None:
                    self._note_drop()
                if self.is_abandoned:
                    await self.revoke_or_log()
                elif monotonic() >= due:
                    sent = monotonic()
                    await self._renew(sent)
            self.stopped.set()
        finally:
            self._process.on_close.discard(self.stopped)

    def _note_drop(self) -> None:
        if not self.outlives_handle:
            self.is_abandoned = True
        elif self.warns_of_drop and not self.is_abandoned:
            self.warns_of_drop = False
            _log.warning(
                "nothing refers to the lock or lease at %r any more, so it is renewed until its client is closed; "
                "keep a reference to it, use `with`, or pass release_when_dropped=True",
                self._ref.at,
            )

    async def _renew(self, sent: float) -> None:
        request = lease_pb2.RenewRequest(leases=[self._ref], namespace_id=self._scope.namespace_id)
        attempt_timeout = min(max(self._ttl / 6, 0.75), ATTEMPT_TIMEOUT)
        try:
            if (await self._scope.connection.call(RENEW, request, sent + max(self._ttl / 3, 3), attempt_timeout)).ttl_ms[0]:
                self._confirm(sent)
            else:
                self.stopped.set()
        except HistoryChangedError:
            self.stopped.set()
        except KontikiError as error:
            if isinstance(error, NoNamespaceError):
                self.valid_until = 0.0  # Its successor can have another holder at once, but a deletion may also be undone.
            # Nothing expires during an outage, and a missing right may be restored in time.
            if not self.stopped.is_set:
                _log.warning("lease %016x was not renewed: %s", self._ref.id, error)

    async def revoke(self) -> None:
        try:
            entry = self.entries.pop()
        except IndexError:
            if self.is_lock:
                await self.checked.wait(math.inf)
        else:
            await self._release(entry)
            return

        self.stopped.set()
        if self.granting:
            await self.granting.done.wait(math.inf)  # A revocation that overtook the grant would have no effect.
        await self._scope.apply(kv_pb2.Op(end_lease=self._ref))

    async def _release(self, entry: bytes) -> None:
        """Revokes the lease of a held lock, and finds out whether the lock had been lost."""
        try:
            self.was_lost = was_in_doubt = self.stopped.is_set or monotonic() >= self.valid_until
            self.stopped.set()
            written = await self._scope.apply(kv_pb2.Op(delete=kv_pb2.DeleteOp(key=entry)), kv_pb2.Op(end_lease=self._ref))
            # A call that an outage has delayed finds no entry, although it began in time.
            self.was_lost = not written.results[0].delete.existed and (was_in_doubt or monotonic() < self.valid_until)
        except (HistoryChangedError, NoNamespaceError):
            self.was_lost = True
            raise
        finally:
            self.checked.set()

    async def revoke_or_log(self) -> None:
        try:
            await self.revoke()
        except KontikiError as error:
            _log.warning("lease %016x was not revoked, and expires after its TTL: %s", self._ref.id, error)


class LeaseState:
    """What the holder knows of a lease. The blocking and the asyncio handle share this part."""

    _is_exit_bound = False
    """Whether a `with` statement has looked up `__exit__`. An `ExitStack` or a plain call of `__enter__` does not."""

    def __init__(self, scope: Scope, at: bytes, ttl: float) -> None:
        self._scope, self._ref = scope, kv_pb2.LeaseRef(id=secrets.randbits(64), at=at)
        self._renewal = _Renewal(self, ttl)

    @property
    def id(self) -> int:
        """The id, which `kontiki lease list` shows in hexadecimal."""
        return self._ref.id

    @property
    def has_ended(self) -> bool:
        """Whether the lease is no longer renewed, because it has expired or was revoked, or its client is closed."""
        return self._renewal.stopped.is_set

    @property
    def in_doubt(self) -> bool:
        """Whether the lease may have expired. A later renewal can make this false again."""
        return self.has_ended or monotonic() >= self._renewal.valid_until

    def _share(self) -> kv_pb2.LeaseRef:
        """Returns the reference with which keys are attached. `put(..., lease=client.lease(...))` keeps no handle."""
        self._renewal.warns_of_drop = False
        return self._ref

    def _enter(self: L) -> L:
        # The statement keeps the handle until its block has ended, even if an interruption then prevents `__exit__`.
        if self._is_exit_bound:
            self._renewal.outlives_handle = False
        return self

    async def _grant(self, *ops: kv_pb2.Op) -> int:
        """Grants the lease in one write with `ops`, starts its renewal, and returns the write's version."""
        self._renewal.granting = self._scope.connection.runtime.spawn(partial(self._renewal.grant, *ops))
        return await self._renewal.granting.result()

    async def _open(self) -> None:
        try:
            await self._grant()
        except KontikiError:
            raise  # If the lease exists, it has no keys and is not renewed.
        except BaseException as error:
            await self._give_up(error)
            raise

    async def _wait_lost(self, deadline: float) -> bool:
        while not self.in_doubt:
            if monotonic() >= deadline:
                return False
            await self._renewal.stopped.wait(min(min(deadline, self._renewal.valid_until) - monotonic(), POLL_INTERVAL))
        return True

    async def _revoke(self) -> None:
        if self._renewal.pid != os.getpid():
            raise InvalidError("the lock or lease was acquired before this process was forked; end it in the parent")
        await self._await_revocation(self._renewal.revoke)

    async def _give_up(self, cause: BaseException) -> None:
        """Revokes a lease that the application has not received."""
        self._renewal.is_abandoned = True
        # Without a job to wait for, a revocation might overtake the grant. A discarded coroutine can no longer wait.
        if self._renewal.granting and not isinstance(cause, GeneratorExit):
            await self._leave(is_interrupted=not isinstance(cause, KontikiError))

    async def _exit(self, cause: BaseException | None) -> None:
        await self._leave(is_interrupted=not isinstance(cause, Exception | None))

    async def _leave(self, *, is_interrupted: bool) -> None:
        """Revokes the lease at the end of a block. An error here would look like a failure of the block's own writes."""
        if not self.has_ended and self._renewal.pid == os.getpid():
            await self._await_revocation(self._renewal.revoke_or_log, is_interrupted=is_interrupted)

    async def _await_revocation(self, revoke: Work[None], *, is_interrupted: bool = False) -> None:
        runtime = self._scope.connection.runtime
        job = runtime.spawn(revoke, is_brief=True)
        try:
            if not is_interrupted:
                await job.result()
        finally:
            # An interrupted program may be about to close its client or exit, but an outage must not delay it for long.
            if not job.done.is_set:
                with runtime.cleanup():
                    await job.done.wait(_INTERRUPTED_WAIT_MAX)


class Lease(LeaseState):
    """A lease that is renewed until it is revoked or its client is closed. Leaving `async with` revokes it."""

    async def wait_lost(self, timeout: float | None = None) -> bool:
        """Waits until the lease or lock may be lost, and returns false if the timeout passes first."""
        return await self._wait_lost(deadline_after("timeout", timeout))

    async def revoke(self) -> None:
        """Deletes the lease and its keys. If this fails, they expire after the TTL."""
        await self._revoke()

    async def __aenter__(self: L) -> L:
        return self._enter()

    async def __aexit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        self._renewal.is_abandoned = True
        await self._exit(error)
