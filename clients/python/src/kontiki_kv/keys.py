"""Keys that sort as tuples do, with the bytes of Rust's `Key`. The encoding is that of FoundationDB's tuple layer.

    pack(("anna", 9), prefix="orders/") == b"orders/\\x02anna\\x00\\x15\\x09"

These bytes are stored, so the encoding of a value never changes. `tests/conformance/vectors.json` pins them for both languages.
"""

import re
from numbers import Integral
from typing import TypeAlias
from uuid import UUID

from ._errors import InvalidError
from ._values import Data, encode

__all__ = ["Element", "Key", "bounds", "pack", "unpack"]

Element: TypeAlias = bool | int | str | bytes | UUID | None
Key: TypeAlias = "Element | tuple[Key, ...]"
"""One element, or a tuple. Nested tuples are flattened."""

_NULL, _BYTES, _TEXT, _FALSE, _TRUE, _UUID = 0x00, 0x01, 0x02, 0x26, 0x27, 0x30
# The code of an integer of up to 8 bytes is that of zero, plus or minus its size. A longer one states its size after the code.
_LONG_NEGATIVE, _ZERO, _LONG_POSITIVE = 0x0B, 0x14, 0x1D
_SHORT_BYTES_MAX = 8
_INTEGERS = range(-(2**127), 2**128)
# A string ends at a zero byte, so 0xff follows each zero byte within it. No element starts with 0xff.
_STRING_END = re.compile(rb"\x00(?!\xff)")


def pack(key: Key, *, prefix: Data = b"") -> bytes:
    """Returns the plain `prefix`, followed by the encoded elements of `key`."""
    return encode(prefix) + _pack(key)


def unpack(packed: Data, *, prefix: Data = b"") -> tuple[Element, ...]:
    """Returns the elements that follow `prefix`. Raises `InvalidError` unless `pack` could have returned these bytes."""
    whole, start = encode(packed), encode(prefix)
    if not whole.startswith(start):
        raise InvalidError(f"the key {whole[:64]!r} does not start with {start[:64]!r}; give the prefix that it was packed with")

    elements = []
    at = len(start)
    while at < len(whole):
        try:
            element = _element_at(whole, at)
            # Packing it again rejects truncated and padded forms, so that no two keys have the same elements.
            canonical = _pack(element)
            if not whole.startswith(canonical, at):
                raise ValueError
        except (ValueError, IndexError):
            raise InvalidError(f"the key {whole[:64]!r} has no tuple element at byte {at}; check its prefix") from None
        elements.append(element)
        at += len(canonical)
    return tuple(elements)


def bounds(key: Key, *, prefix: Data = b"") -> tuple[bytes, bytes]:
    """Returns the `start` and `end` of all keys whose first elements are those of `key`.

    A plain prefix would select too much, because the bytes of `"a\\0b"` start with those of `"a"`.
    """
    start = pack(key, prefix=prefix)
    return start, start + b"\xff"


def _pack(key: object) -> bytes:
    if isinstance(key, tuple):
        return b"".join(map(_pack, key))
    if key is None:
        return bytes([_NULL])
    if isinstance(key, bool):
        return bytes([_TRUE if key else _FALSE])
    if isinstance(key, Integral):
        return _pack_integer(int(key))
    if isinstance(key, Data):
        return bytes([_TEXT if isinstance(key, str) else _BYTES]) + encode(key).replace(b"\x00", b"\x00\xff") + b"\x00"
    if isinstance(key, UUID):
        return bytes([_UUID]) + key.bytes
    raise TypeError(f"a {type(key).__name__} cannot be part of a key; give an int, str, bytes, bool, UUID, None or a tuple")


def _pack_integer(number: int) -> bytes:
    if number not in _INTEGERS:
        raise InvalidError(f"an integer of {number.bit_length()} bits cannot be part of a key; give -2**127 to 2**128 - 1")

    size = (number.bit_length() + 7) // 8
    is_short = size <= _SHORT_BYTES_MAX
    if number >= 0:
        return bytes([_ZERO + size] if is_short else [_LONG_POSITIVE, size]) + number.to_bytes(size, "big")
    complement = number + (1 << 8 * size) - 1
    return bytes([_ZERO - size] if is_short else [_LONG_NEGATIVE, size ^ 0xFF]) + complement.to_bytes(size, "big")


def _element_at(packed: bytes, at: int) -> Element:
    code, start = packed[at], at + 1
    if code == _NULL:
        return None
    if code in (_FALSE, _TRUE):
        return code == _TRUE
    if code == _UUID:
        return UUID(bytes=packed[start : start + 16])
    if code in (_BYTES, _TEXT) and (end := _STRING_END.search(packed, start)):
        content = packed[start : end.start()].replace(b"\x00\xff", b"\x00")
        return content.decode() if code == _TEXT else content
    if not _LONG_NEGATIVE <= code <= _LONG_POSITIVE:
        raise ValueError

    size = abs(code - _ZERO)
    if size > _SHORT_BYTES_MAX:
        size = packed[start] if code == _LONG_POSITIVE else packed[start] ^ 0xFF
        start += 1
    number = int.from_bytes(packed[start : start + size], "big")
    return number if code >= _ZERO else number - (1 << 8 * size) + 1
