"""Checked by mypy, and never run. An unused `type: ignore` is an error, so each marks a mistake that must be caught."""

from typing_extensions import assert_type

from kontiki_kv import Client, Lock, Row, TableRow, Update, aio


def blocking(client: Client) -> None:
    assert_type(client.namespace("n").with_timeout(1).get("k"), Row | None)
    assert_type(list(client.scan("p", limit=1)), list[Row])
    assert_type(next(client.watch(key="k")), Update)
    assert_type(client.transact(lambda tx: tx.scan("p")), list[Row])
    assert_type(client.put("k", "v", lease=client.lease("k")), int)
    with client.lock("n") as lock:
        assert_type(lock, Lock)
    assert_type(client.table("t", decode=int).get(("anna", 7)), TableRow[int] | None)
    assert_type(next(client.table("t", decode=bytes.decode).find("i", 7)).value, str)
    client.table("t").get(1.5)  # type: ignore[arg-type]
    client.put("k", 7)  # type: ignore[arg-type]
    client.scan(limt=1)  # type: ignore[call-arg]


async def concurrent(client: aio.Client) -> None:
    assert_type(await client.transact(lambda tx: tx.get("k")), Row | None)
    assert_type([row async for row in client.scan()], list[Row])
