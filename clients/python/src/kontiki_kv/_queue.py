"""The stored form of a job that is pushed to a queue of the Rust recipes. `docs/internals/formats/recipes.md` lists the bytes."""

import math
import struct
import zlib
from datetime import datetime, timedelta, timezone

from ._errors import InvalidError
from ._proto import kv_pb2
from ._values import Data, encode, milliseconds

_MARKER = b"/.queue"
_NAME_BYTES_MAX = 1024
_ORDER_KEY_BYTES_MAX = 1024
_BODY_BYTES_MAX = 1020 * 1024
_SHARDS = 64
_PLAIN, _SCHEDULED = 1, 3
_SCHEDULED_BIT = 0x40
_EPOCH = datetime.fromtimestamp(0, timezone.utc)


def push_op(queue: Data, order_key: Data, body: Data, delay: float | None, at: datetime | None) -> kv_pb2.AppendOp:
    name, order_key, body = encode(queue), encode(order_key), encode(body)
    if not 0 < len(name) <= _NAME_BYTES_MAX or _MARKER in name:
        raise InvalidError(f"{name[:64]!r} ({len(name)} bytes) cannot name a queue; give 1 to 1024 bytes without `/.queue`")
    if len(order_key) > _ORDER_KEY_BYTES_MAX:
        raise InvalidError(f"the job's order key has {len(order_key)} bytes; give at most {_ORDER_KEY_BYTES_MAX}")
    if len(body) > _BODY_BYTES_MAX:
        raise InvalidError(f"the job's body has {len(body)} bytes; give at most {_BODY_BYTES_MAX}, or store it in other keys")

    schedule = _schedule(delay, at)
    inbox = b"%s%s/jobs/%02d%s" % (name, _MARKER, zlib.crc32(order_key) % _SHARDS, b"." if schedule else b"/")
    # A new job has no failures, and an empty error message.
    job = struct.pack(">BIH", _PLAIN, 0, len(order_key)) + order_key + bytes(2) + body
    return kv_pb2.AppendOp(prefix=inbox, value=schedule + job)


def job_number(push: kv_pb2.AppendOp, version: int, index: int) -> int:
    """Takes the version of the write, and the position of the push among its operations."""
    shard = int(push.prefix[-3:-1])
    return version << 24 | index << 8 | (_SCHEDULED_BIT if push.prefix.endswith(b".") else 0) | shard


def _schedule(delay: float | None, at: datetime | None) -> bytes:
    """Returns the header of a job that has to wait, and otherwise nothing."""
    if at is None:
        delay_ms = 0 if delay is None else milliseconds("delay", delay)
        # The time of the push is rounded down to a millisecond.
        return struct.pack(">BQQ", _SCHEDULED, delay_ms + 1, 0) if delay_ms else b""

    if delay is not None:
        raise InvalidError("both delay and at are given; give only one")
    if not isinstance(at, datetime):
        raise TypeError(f"at is {at!r}; give a datetime")
    if at.utcoffset() is None:
        raise InvalidError(f"at is {at}, without a time zone; give it one, such as datetime.timezone.utc")
    return struct.pack(">BQQ", _SCHEDULED, 0, max(0, math.ceil((at - _EPOCH) / timedelta(milliseconds=1))))
