"""The plain values that calls take and return, and the checks of arguments that protobuf would misread."""

import math
from collections.abc import Iterable
from dataclasses import dataclass
from numbers import Integral, Real
from os import PathLike
from typing import Any, Generic, NamedTuple, TypeVar

from ._clock import monotonic
from ._errors import InvalidError
from ._proto import kv_pb2

V = TypeVar("V")

Data = bytes | str | bytearray | memoryview
"""A key or a value. Text is encoded as UTF-8. Results always have bytes."""


class Row(NamedTuple):
    """A key with its value, and the version of the write that set it."""

    key: bytes
    value: bytes
    version: int


@dataclass(slots=True)
class TableRow(Generic[V]):
    """A decoded row of a table. A key of several elements is a tuple."""

    key: Any
    value: V
    version: int


@dataclass(slots=True)
class Written:
    """The version of a batch, and one result for each of its operations.

    A result is `None` for a put, whether the key existed for a delete, the new value for an add, and the job's number for a push.
    """

    version: int
    results: list[int | None]


@dataclass(slots=True)
class Event:
    """One write. `value` is `None` for a deletion, and `expired` says that a TTL or a lease caused the deletion."""

    key: bytes
    value: bytes | None
    version: int
    expired: bool


@dataclass(slots=True)
class Update:
    """One item of a watch."""

    events: list[Event]
    mark: bytes
    """The resume token, which covers all events so far."""
    age: float | None
    """Every write acknowledged more than this many seconds ago has been delivered. `None` until the watch has caught up."""
    restarts: bool
    """Whether a snapshot of all rows starts here. Discard the state built from earlier events."""


@dataclass(frozen=True)
class Tls:
    """The paths of PEM files, such as those of `kontiki cert user`.

    A node's certificate must have the host that the client dials, or else `node_name`.
    """

    ca: str | PathLike[str]
    cert: str | PathLike[str] | None = None
    key: str | PathLike[str] | None = None
    node_name: str | None = None


def encode(data: Data) -> bytes:
    if isinstance(data, bytes):
        return data
    if isinstance(data, str):
        return data.encode()
    if isinstance(data, (bytearray, memoryview)):
        return bytes(data)
    raise TypeError(f"keys and values are bytes or str, not {type(data).__name__}; convert it first")


def integer(name: str, value: int, *, signed: bool = False) -> int:
    """Checks a 64-bit integer. Protobuf would take `None` for 0."""
    low, high = (-(2**63), 2**63 - 1) if signed else (0, 2**64 - 1)
    if isinstance(value, bool) or not isinstance(value, (int, Integral)):
        raise TypeError(f"{name} is {value!r}; give an integer")
    if not low <= value <= high:
        raise InvalidError(f"{name} is {value}; give an integer from {low} to {high}")
    return int(value)


def milliseconds(name: str, seconds: float) -> int:
    if isinstance(seconds, bool) or not isinstance(seconds, (int, float, Real)):
        raise TypeError(f"{name} is {seconds!r}; give a number of seconds")
    if not 0 <= seconds <= 366 * 86400:
        raise InvalidError(f"{name} is {seconds}; give a number of seconds from 0 to 366 days")
    return math.ceil(seconds * 1000)


def deadline_after(name: str, seconds: float | None) -> float:
    return math.inf if seconds is None else monotonic() + milliseconds(name, seconds) / 1000


def bounds(prefix: Data | None, start: Data = b"", end: Data = b"") -> tuple[bytes, bytes]:
    """Returns a half-open range, in which an empty end means no upper bound."""
    if prefix is None:
        return encode(start), encode(end)
    if start or end:
        raise InvalidError("both a prefix and a range are given; give only one")
    first = encode(prefix)
    stem = first.rstrip(b"\xff")
    return first, stem and stem[:-1] + bytes([stem[-1] + 1])


def encode_all(keys: Iterable[Data]) -> list[bytes]:
    if isinstance(keys, Data):
        raise TypeError("a single key is given where several are expected; put it in a list")
    return [encode(key) for key in keys]


def row_of(row: kv_pb2.Row) -> Row | None:
    """Converts an optional row. No stored key is empty."""
    return Row(key, row.value, row.version) if (key := row.key) else None
