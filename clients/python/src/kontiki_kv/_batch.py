"""Builds atomic writes."""

from datetime import datetime

from ._errors import InvalidError
from ._lease import LeaseState
from ._lock import LockState
from ._proto import kv_pb2
from ._queue import push_op
from ._values import Data, encode, integer, milliseconds


def set_put(op: kv_pb2.Op, key: Data, value: Data, ttl: float | None, lease: LeaseState | None, keep_ttl: bool) -> kv_pb2.Op:
    put: kv_pb2.PutOp | kv_pb2.PutForOp
    if (ttl is not None) + (lease is not None) + keep_ttl > 1:
        raise InvalidError("more than one of ttl, lease and keep_ttl is given; give only one")
    if ttl is not None:
        put = op.put_for
        put.life.ttl_ms = milliseconds("ttl", ttl)
    elif lease is not None:
        if not isinstance(lease, LeaseState):
            raise TypeError(f"lease is {lease!r}; give the result of `client.lease`")
        put = op.put_for
        put.life.lease.CopyFrom(lease._share())
    else:
        put = op.put_keeping_ttl if keep_ttl else op.put
    put.key, put.value = encode(key), encode(value)
    return op


class Batch:
    """Operations that are applied atomically and in order, if all conditions hold. Each method returns the batch itself."""

    def __init__(self) -> None:
        self._request = kv_pb2.WriteRequest()

    def if_absent(self, key: Data) -> "Batch":
        """Requires that the key does not exist."""
        self._request.conditions.add(key=encode(key), absent=True)
        return self

    def if_exists(self, key: Data) -> "Batch":
        """Requires that the key exists."""
        self._request.conditions.add(key=encode(key), exists=True)
        return self

    def if_value(self, key: Data, value: Data) -> "Batch":
        """Requires that the key has exactly this value."""
        self._request.conditions.add(key=encode(key), value_is=encode(value))
        return self

    def if_version(self, key: Data, version: int | None) -> "Batch":
        """Requires that the key was last written at this version. With `None` or 0, it must not exist."""
        self._request.conditions.add(key=encode(key), version_is=0 if version is None else integer("version", version))
        return self

    def guard(self, lock: LockState) -> "Batch":
        """Requires that the lock is still held."""
        if not isinstance(lock, LockState):
            raise TypeError(f"lock is {lock!r}; give the result of `client.lock`")
        return self.if_version(lock._key, lock.number)

    def put(
        self, key: Data, value: Data, *, ttl: float | None = None, lease: LeaseState | None = None, keep_ttl: bool = False
    ) -> "Batch":
        """Sets a key, as `Client.put` does."""
        self._request.ops.append(set_put(kv_pb2.Op(), key, value, ttl, lease, keep_ttl))
        return self

    def touch(self, key: Data, ttl: float) -> "Batch":
        """Gives a key a new TTL, as `Client.touch` does. An absent key stays absent."""
        self._request.ops.add(touch=kv_pb2.TouchOp(key=encode(key), ttl_ms=milliseconds("ttl", ttl)))
        return self

    def delete(self, key: Data) -> "Batch":
        """Deletes a key."""
        self._request.ops.add(delete=kv_pb2.DeleteOp(key=encode(key)))
        return self

    def add(
        self, key: Data, delta: int = 1, *, min: int | None = None, max: int | None = None, ttl: float | None = None
    ) -> "Batch":
        """Adds to a counter, as `Client.add` does."""
        add = kv_pb2.AddOp(key=encode(key), delta=integer("delta", delta, signed=True))
        if min is not None:
            add.min = integer("min", min, signed=True)
        if max is not None:
            add.max = integer("max", max, signed=True)
        if ttl is not None:
            add.ttl_ms = milliseconds("ttl", ttl)
        self._request.ops.add(add=add)
        return self

    def push(
        self, queue: Data, order_key: Data, body: Data, *, delay: float | None = None, at: datetime | None = None
    ) -> "Batch":
        """Adds a job to a queue, as `Client.push` does. The delay starts when the batch is written."""
        self._request.ops.add(append=push_op(queue, order_key, body, delay, at))
        return self
