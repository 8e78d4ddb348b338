"""The blocking client, which runs the coroutines of `aio` on a runtime that never suspends them."""

import dis
import inspect
import json
import sys
from collections.abc import Callable, Coroutine, Iterable
from functools import wraps
from types import MethodType
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar, cast, overload

from . import aio
from ._lease import L, LeaseState
from ._lock import LockState
from ._runtime import Threads, finish
from ._values import Data, Row, TableRow, Tls, Update, deadline_after, encode
from .keys import Key

P = ParamSpec("P")
T = TypeVar("T")
U = TypeVar("U")
F = TypeVar("F", bound=Callable[..., None])

# The instructions with which a `with` statement looks up `__exit__`: in Python 3.10, up to 3.13, and since 3.14.
_WITH_OPCODES = {dis.opmap.get(name) for name in ("SETUP_WITH", "BEFORE_WITH", "LOAD_SPECIAL")}


def _delegate(method: Callable[Concatenate[Any, P], T], convert: Callable[[T], U]) -> Callable[Concatenate[Any, P], U]:
    """Makes a method that calls `method` of `self._core`, and has its parameters and documentation."""

    @wraps(method)
    def delegated(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> U:
        return convert(method(self._core, *args, **kwargs))

    return delegated


def _blocking(method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]) -> Callable[Concatenate[Any, P], T]:
    return _delegate(method, finish)


def _plain(method: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], T]:
    return _delegate(method, lambda result: result)


def _noting_lookup(method: F) -> F:
    """Makes `__exit__` record that a `with` statement has looked it up on a handle, which it does before it enters.

    An `ExitStack` may look it up in the same way, but can be dropped while the program relies on the lock.
    """

    class Descriptor:
        def __get__(self, handle: LeaseState | None, _owner: object = None) -> Callable[..., None]:
            if handle is None:
                return method
            caller = sys._getframe(1)
            if caller.f_code.co_code[caller.f_lasti] in _WITH_OPCODES:
                handle._is_exit_bound = True
            return MethodType(method, handle)

    return cast(F, Descriptor())


class Scan:
    """An iterator over rows. After an error, iterating again continues where it stopped."""

    def __init__(self, core: aio.Scan) -> None:
        self._core, self._rows = core, core._rows

    @property
    def version(self) -> int | None:
        """The version at which the scan reads. `None` before the first page, and with `max_staleness`."""
        return self._core.version

    def __iter__(self) -> "Scan":
        return self

    def __next__(self) -> Row:
        if not self._rows and not finish(self._core._fill()):
            raise StopIteration
        row = self._rows[0]
        del self._rows[0]  # A signal handler could run after `popleft`, and the row would be lost.
        return row


class TableScan(Generic[T]):
    """An iterator over the rows of a table. After an error, iterating again continues where it stopped."""

    def __init__(self, core: aio.TableScan[T]) -> None:
        self._core, self._source = core, core._source

    @property
    def version(self) -> int | None:
        """The version at which the scan reads. `None` before the first page."""
        return self._core.version

    def __iter__(self) -> "TableScan[T]":
        return self

    def __next__(self) -> TableRow[T]:
        if not self._source._rows and not finish(self._source._fill()):
            raise StopIteration
        return self._core._take()


class Table(Generic[T]):
    """Reads a table. A key or an indexed value is one element or a tuple, as in `kontiki_kv.keys`."""

    def __init__(self, core: aio.Table[T]) -> None:
        self._core = core

    def get(self, key: Key) -> TableRow[T] | None:
        """Reads a row, or returns `None`."""
        return finish(self._core.get(key))

    def batch_get(self, row_keys: Iterable[Key], /) -> list[TableRow[T] | None]:
        """Reads up to 4096 rows, and returns them in the same order."""
        return finish(self._core.batch_get(row_keys))

    def scan(
        self, prefix: Key = (), *, start: Key = (), end: Key = (), limit: int | None = None, reverse: bool = False
    ) -> TableScan[T]:
        """Iterates at one version over the rows whose keys begin with the elements of `prefix`, or lie in `[start, end)`."""
        return TableScan(self._core.scan(prefix, start=start, end=end, limit=limit, reverse=reverse))

    def find(
        self, index: str, value: Key = (), *, start: Key = (), end: Key = (), limit: int | None = None, reverse: bool = False
    ) -> TableScan[T]:
        """Like `scan`, but selects and orders the rows by their values in an index. Each row appears once.

        Unless `value` is a whole indexed value, the iterator remembers the keys of the rows that it has returned.
        """
        return TableScan(self._core.find(index, value, start=start, end=end, limit=limit, reverse=reverse))


class Watch:
    """An iterator that yields an update about once a second or more often."""

    def __init__(self, core: aio.Watch) -> None:
        self._core = core
        # Any other watch has a snapshot or a position, and so misses nothing however late it starts.
        if core._starts_now:
            finish(core.__aenter__())

    close = _plain(aio.Watch.close)

    def __iter__(self) -> "Watch":
        return self

    def __next__(self) -> Update:
        try:
            return finish(self._core.__anext__())
        except StopAsyncIteration:
            raise StopIteration from None

    def __enter__(self) -> "Watch":
        finish(self._core.__aenter__())
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Lease(LeaseState):
    """A lease that is renewed until it is revoked or its client is closed. Leaving `with` revokes it."""

    def wait_lost(self, timeout: float | None = None) -> bool:
        """Waits until the lease or lock may be lost, and returns false if the timeout passes first."""
        return finish(self._wait_lost(deadline_after("timeout", timeout)))

    def revoke(self) -> None:
        """Deletes the lease and its keys. If this fails, they expire after the TTL."""
        self._renewal.is_abandoned = True
        finish(self._revoke())

    def __enter__(self: L) -> L:
        return self._enter()

    @_noting_lookup
    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        self._renewal.is_abandoned = True
        finish(self._exit(error))


class Lock(LockState, Lease):
    """A held lock. Pass it to `guard` to make a write depend on it. Leaving `with` releases it."""

    def release(self) -> None:
        """Lets the next waiter in. Raises `LeaseEndedError` if the lock was lost. After other errors, its TTL ends it."""
        self._renewal.is_abandoned = True
        finish(self._revoke())


class Transaction:
    """One run of the function passed to `transact`. Reads see the transaction's own writes, as rows with version 0."""

    def __init__(self, core: aio.Transaction) -> None:
        self._core = core

    get = _blocking(aio.Transaction.get)
    batch_get = _blocking(aio.Transaction.batch_get)
    scan = _blocking(aio.Transaction.scan)
    put = _plain(aio.Transaction.put)
    delete = _plain(aio.Transaction.delete)
    guard = _plain(aio.Transaction.guard)
    push = _plain(aio.Transaction.push)
    outside = _plain(aio.Transaction.outside)


class _Core(aio.Client):
    _runtime = Threads


def _around(core: aio.Client) -> "Client":
    client = Client.__new__(Client)
    client._core = core
    return client


class Client:
    """A client that threads, greenlets and forked processes can share. It connects on its first call.

    All times are in seconds. `timeout` covers one call with all its retries.
    `token` is the line that `kontiki user add` prints, and needs the extra `kontiki-kv[token]`.
    """

    def __init__(
        self, endpoints: str | Iterable[str], *, timeout: float = 10.0, tls: Tls | None = None, token: str | None = None
    ) -> None:
        self._core: aio.Client = _Core(endpoints, timeout=timeout, tls=tls, token=token)

    def __enter__(self) -> "Client":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    close = _blocking(aio.Client.close)
    with_timeout = _delegate(aio.Client.with_timeout, _around)
    namespace = _delegate(aio.Client.namespace, lambda lookup: _around(finish(lookup)))
    get = _blocking(aio.Client.get)
    batch_get = _blocking(aio.Client.batch_get)
    scan = _delegate(aio.Client.scan, Scan)
    put = _blocking(aio.Client.put)
    delete = _blocking(aio.Client.delete)
    add = _blocking(aio.Client.add)
    touch = _blocking(aio.Client.touch)
    write = _blocking(aio.Client.write)
    push = _blocking(aio.Client.push)
    delete_prefix = _blocking(aio.Client.delete_prefix)
    delete_range = _blocking(aio.Client.delete_range)
    delete_from = _blocking(aio.Client.delete_from)
    delete_all = _blocking(aio.Client.delete_all)
    watch = _delegate(aio.Client.watch, Watch)

    @overload
    def table(self, name: str) -> Table[Any]: ...
    @overload
    def table(self, name: str, *, decode: Callable[[bytes], T]) -> Table[T]: ...
    def table(self, name: str, *, decode: Callable[[bytes], Any] = json.loads) -> Table[Any]:
        """Returns a reader of a table that Rust programs write. `decode` parses a value, or raises `ValueError`."""
        return Table(self._core.table(name, decode=decode))

    def transact(self, body: Callable[[Transaction], T]) -> T:
        """Runs `body` as a strictly serializable transaction, and returns its result. If it raises, nothing is written.

        After a conflict `body` runs again, so it should have no other side effects. The timeout covers all runs.
        """

        async def run(tx: aio.Transaction) -> T:
            result = body(Transaction(tx))
            if inspect.iscoroutine(result):
                result.close()
                raise TypeError("the transaction's body is async; use kontiki_kv.aio.Client, or a plain function")
            return result

        return finish(self._core.transact(run))

    def lease(self, at: Data, *, ttl: float = 10.0, release_when_dropped: bool = False) -> Lease:
        """Grants a lease. Its home key `at` selects its partition and permissions, and is not read or written.

        With `release_when_dropped`, the lease is revoked once nothing refers to it.
        """
        lease = Lease(self._core._scope, encode(at), ttl)
        finish(lease._open())
        lease._renewal.outlives_handle = not release_when_dropped  # No interruption can come between this and the return.
        return lease

    def lock(
        self,
        name: Data,
        *,
        ttl: float = 10.0,
        wait: float | None = None,
        label: str | None = None,
        release_when_dropped: bool = False,
    ) -> Lock:
        """Acquires a lock in FIFO order, or raises `LockBusyError` after `wait` seconds. It is not reentrant.

        Operators see the `label`, which is by default the host's name and the process id.
        With `release_when_dropped`, the lock is released once nothing refers to it.
        """
        lock = Lock(self._core._scope, encode(name), ttl, label)
        finish(lock._acquire(wait))
        lock._renewal.outlives_handle = not release_when_dropped  # No interruption can come between this and the return.
        return lock
