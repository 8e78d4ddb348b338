"""Keys, tables, jobs and labels. `tests/integration/recipes/vectors.rs` holds the Rust code to the same vectors."""

import asyncio
import json
import os
import random
import socket
from collections.abc import Iterable
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from kontiki_kv import Batch, Client, ConditionFailedError, InvalidError, Table, TableRow, UndecodableError, aio
from kontiki_kv.keys import Element, bounds, pack, unpack
from kontiki_kv.testing import Node
from waiting import PATIENCE

VECTORS = json.loads((Path(__file__).parents[3] / "tests/conformance/vectors.json").read_bytes())


def element(described: Any) -> Element:
    if not isinstance(described, dict):
        return described
    [(kind, text)] = described.items()
    return {"int": int, "bytes": bytes.fromhex, "uuid": UUID}[kind](text)


def keys_of(rows: Iterable[TableRow[Any]]) -> list[Any]:
    return [row.key for row in rows]


@pytest.fixture
def users(kontiki_client: Client) -> Table[Any]:
    batch = Batch()
    for key, value in VECTORS["stored_table"]:
        batch.put(key, value)
    kontiki_client.write(batch)
    return kontiki_client.table("users")


def test_keys_have_the_shared_bytes() -> None:
    for vector in VECTORS["keys"]:
        elements, packed = tuple(map(element, vector["elements"])), bytes.fromhex(vector["hex"])
        assert pack(elements) == packed
        assert repr(unpack(b"p/" + packed, prefix="p/")) == repr(elements)
    assert pack((("a", ()), (7,))) == pack(("a", 7))


def test_keys_sort_as_their_tuples() -> None:
    rng = random.Random(1)
    texts = ["".join(rng.choices("\0a\xff", k=rng.randrange(4))) for _ in range(2000)]
    tuples = sorted((text, rng.choice([-1, 1]) * rng.getrandbits(rng.randrange(128))) for text in texts)
    packed = sorted(map(pack, tuples))
    assert list(map(unpack, packed)) == tuples

    start, end = bounds("a")
    assert [unpack(key) for key in packed if start <= key < end] == [key for key in tuples if key[0] == "a"]


def test_unpack_accepts_only_what_pack_returns() -> None:
    rng, accepted = random.Random(1), 0
    for _ in range(10_000):
        packed = bytes(rng.choices(b"\x00\x01\x02\x05\x0b\x13\x14\x15\x16\x1d\x27\x30\xf6\xff", k=rng.randrange(7)))
        try:
            elements = unpack(packed)
        except InvalidError:
            continue
        assert pack(elements) == packed
        accepted += 1
    assert 1000 < accepted < 9000


@pytest.mark.parametrize(
    ("key", "error"), [(1.5, TypeError), ([1], TypeError), (2**128, InvalidError), (-(2**127) - 1, InvalidError)]
)
def test_pack_rejects_what_rust_cannot_read(key: Any, error: type[Exception]) -> None:
    with pytest.raises(error, match="cannot be part of a key"):
        pack(key)


def test_rows_are_read_by_key_range_and_index(users: Table[Any], kontiki_client: Client) -> None:
    assert [[row.key, row.value] for row in users.scan()] == VECTORS["rows"]
    assert [row and row.value[0] for row in [users.get(47), *users.batch_get([8, 7])]] == ["bo", None, "anna"]
    assert keys_of(users.scan(start=8, end=55)) == [47]
    assert keys_of(users.scan(start=8, end=None)) == keys_of(users.scan(start=8)) != []
    assert keys_of(users.scan(reverse=True, limit=2)) == [55, 47]
    assert keys_of(users.scan(start=55, end=7)) == keys_of(users.find("age", start=30, end=1)) == []

    assert keys_of(users.find("name", "bo")) == [47]
    assert keys_of(users.find("name", "b")) == keys_of(users.find("age", limit=0)) == []
    assert keys_of(users.find("age", 30)) == [7, 47]
    assert keys_of(users.find("age", end=31, limit=2)) == [55, 7]
    assert keys_of(users.find("tag")) == [7, 47]
    assert keys_of(users.find("tag", start="a", reverse=True)) == [47, 7]

    kontiki_client.delete(pack(7, prefix="users/.rows/"))
    assert keys_of(users.find("age", 30, limit=1)) == [47]


def test_an_index_is_read_at_one_version_and_in_batches_that_fit(users: Table[Any], kontiki_client: Client) -> None:
    for key in range(100, 120):
        row = Batch().put(pack(key, prefix="users/.rows/"), json.dumps("x" * 1_000_000))
        kontiki_client.write(row.put(pack((99, key), prefix="users/.index/age/"), pack(key)))

    found = users.find("age", 99)
    assert next(found).key == 100
    kontiki_client.delete_prefix("users/")
    assert keys_of(found) == list(range(101, 120))


def test_an_index_that_could_miss_rows_is_refused(users: Table[Any], kontiki_client: Client) -> None:
    assert keys_of(kontiki_client.table("empty").find("age")) == []
    with pytest.raises(InvalidError, match=r"no finished index 'aeg'.*\['age', 'name', 'tag'\]"):
        next(users.find("aeg"))

    for record, message in [('{"indexes":{"age":{"finished":false}}}', "no finished index"), ("[]", "no schema record")]:
        kontiki_client.put("users/.schema", record)
        with pytest.raises(InvalidError, match=message):
            next(users.find("age"))
    kontiki_client.delete("users/.schema")
    with pytest.raises(InvalidError, match="no finished index"):
        next(users.find("age"))


def test_a_scan_continues_after_a_row_that_does_not_decode(kontiki_client: Client) -> None:
    for key, value in [(pack(("a", 1)), b"\xff"), (pack(("a", 2)), "2"), (pack(("a\0", 3)), "3"), (b"raw", "4")]:
        kontiki_client.put(b"t/.rows/" + key, value)

    rows = kontiki_client.table("t").scan("a")
    with pytest.raises(UndecodableError, match=r"row \('a', 1\) of the table 't'"):
        next(rows)
    assert keys_of(rows) == [("a", 2)]

    raw = kontiki_client.table("t", decode=bytes)
    assert next(raw.scan()).value == b"\xff"
    with pytest.raises(UndecodableError) as failed:
        list(raw.scan())
    assert failed.value.key == b"t/.rows/raw"


def test_jobs_have_the_shared_bytes_and_their_keys_numbers(kontiki_client: Client) -> None:
    batch = Batch().put("order", "")
    for job in VECTORS["jobs"]:
        delay = job["delay_ms"] / 1000 if "delay_ms" in job else None
        at = datetime.fromtimestamp(0, timezone.utc) + timedelta(milliseconds=job["at_ms"]) if "at_ms" in job else None
        batch.push("mail", job["order_key"], job["body"], delay=delay, at=at)
    numbers = kontiki_client.write(batch).results[1:]

    for job, number in zip(VECTORS["jobs"], numbers, strict=True):
        row = kontiki_client.get(job["prefix"].encode() + (number >> 8).to_bytes(10, "big"))
        assert row.value.hex() == job["hex"]
        assert job["prefix"].endswith(f"{number & 0x3F:02}{'.' if number & 0x40 else '/'}")

    with pytest.raises(ConditionFailedError):
        kontiki_client.write(batch.if_absent("order"))
    assert len(list(kontiki_client.scan("mail/"))) == len(numbers)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"queue": ""}, "cannot name a queue"),
        ({"queue": "a/.queue/b"}, "cannot name a queue"),
        ({"order_key": "k" * 1025}, "has 1025 bytes"),
        ({"body": bytes(1020 * 1024 + 1)}, "at most 1044480"),
        ({"delay": -1}, "0 to 366 days"),
        ({"at": datetime(2030, 1, 1)}, "time zone"),
        ({"at": datetime.now(timezone.utc), "delay": 1}, "only one"),
    ],
)
def test_a_job_that_no_worker_could_read_is_refused(change: dict[str, Any], message: str) -> None:
    with pytest.raises(InvalidError, match=message):
        Batch().push(**{"queue": "q", "order_key": "k", "body": "", **change})


def test_a_lock_stores_its_label(kontiki_client: Client) -> None:
    with kontiki_client.lock("a"), kontiki_client.lock("b", label="nightly report"):
        labels = [row.value.decode() for row in kontiki_client.scan()]
    assert labels == [f".lock:{socket.gethostname()}[{os.getpid()}]", ".lock:nightly report"]
    with pytest.raises(InvalidError, match="has 1001 bytes"):
        kontiki_client.lock("a", label="x" * 1001)


@pytest.mark.usefixtures("users")
def test_asyncio(kontiki_node: Node, kontiki_namespace: str) -> None:
    async def main() -> None:
        async with aio.Client(kontiki_node.address, timeout=PATIENCE) as root:
            client = await root.namespace(kontiki_namespace)
            assert [row.key async for row in client.table("users").find("age", 30)] == [7, 47]
            number = await client.push("mail", "anna", "hi")
            assert [row.version async for row in client.scan("mail/")] == [number >> 24]

    asyncio.run(main())
