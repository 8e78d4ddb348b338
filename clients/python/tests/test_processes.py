"""Programs that fork, use gevent, freeze their clocks, are interrupted, or exit without closing anything."""

import signal
import socket
import subprocess
import sys

import pytest

from waiting import until

PRELUDE = """
import os, signal, sys, threading
from kontiki_kv import Client, InvalidError

def connect():
    signal.alarm(120)  # A process that hangs is killed.
    return Client(sys.argv[1], timeout=120).namespace(sys.argv[2])

signal.signal(signal.SIGINT, signal.default_int_handler)
db = connect()
"""

FORK = """
db.add("n")
lock = db.lock("job", ttl=3600)
if not (child := os.fork()):
    signal.alarm(120)
    assert db.add("n") == 2 and connect().add("n") == 3
    db.lock("other", ttl=3600).release()
    try:
        lock.release()
    except InvalidError as error:
        sys.exit("forked" not in str(error))
    sys.exit("the child released its parent's lock")
assert os.waitpid(child, 0)[1] == 0
assert db.add("n") == 4, "parent and child shared a session"
"""

FORK_WHILE_BUSY = """
def write():
    while not done.is_set():
        counts.append(db.add("parent"))

done, counts, watch = threading.Event(), [], db.watch("n")
next(watch)
threading.Thread(target=list, args=[db.watch("other")], daemon=True).start()
(writer := threading.Thread(target=write, daemon=True)).start()
for number in range(1, 11):
    if not (child := os.fork()):
        signal.alarm(120)
        assert db.add("n") == number
        assert next(update for update in watch if update.events).events[0].value == b"1"
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
done.set()
writer.join()
assert [*counts, db.add("parent")] == list(range(1, len(counts) + 2))
"""

FORK_AFTER_CLOSE = """
for _ in range(20):
    next(watch := db.watch())
    db.close()
    if not (child := os.fork()):
        connect().add("n")
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
    db = connect()
"""

PATCH = "from gevent import monkey; monkey.patch_all()\n"
BUSY = 'dropped, lock, watch = connect().get("k"), db.lock("other", ttl=3600), db.watch("k").__enter__()'
PRELOAD = """
if child := os.fork():
    sys.exit(os.waitpid(child, 0)[1] != 0)
signal.alarm(120)
"""

GREENLETS = """
import gevent, socket

def request():
    with db.lock("job", ttl=3600):
        db.put("n", str(int(db.get("n").value) + 1))

# More clients than gevent has threads wait for a silent node, and delay nobody.
silent = socket.create_server(("127.0.0.1", 0))
stuck = [gevent.spawn(Client(f"127.0.0.1:{silent.getsockname()[1]}", timeout=3600).get, "k") for _ in range(12)]
db.put("n", "0")
with db.lock("job", ttl=3600), gevent.Timeout(0.1, False):
    request()
gevent.joinall([gevent.spawn(request) for _ in range(20)], raise_error=True)
assert db.get("n").value == b"20" and not list(db.scan("job"))
"""

FROZEN = """
import asyncio, contextlib, freezegun, socket, time_machine
from kontiki_kv import LockBusyError, UnavailableError, aio

silent = socket.create_server(("127.0.0.1", 0))
nowhere = f"127.0.0.1:{silent.getsockname()[1]}"

async def main():
    async with aio.Client(sys.argv[1], timeout=120) as client, aio.Client(nowhere, timeout=0.05) as lost:
        with contextlib.suppress(LockBusyError):
            await (await client.namespace(sys.argv[2])).lock("job", ttl=3600, wait=0.05)
        with contextlib.suppress(UnavailableError):
            await lost.get("k")

with db.lock("job", ttl=3600) as lock:
    for date in ("2001-01-01", "2101-01-01"):
        for frozen in (freezegun.freeze_time(date), time_machine.travel(date, tick=False)):
            with frozen:
                db.add("n"), next(db.watch())
                assert not lock.wait_lost(0.05)
                with contextlib.suppress(UnavailableError):
                    Client(nowhere, timeout=0.05).get("k")
                asyncio.run(main())
"""

FORK_AND_CLOSE = """
with db, db.lock("job", ttl=3600), db.watch("k") as watch:
    # gRPC prepares for a fork only while no other thread is in a call.
    threading.Thread(target=list, args=[db.watch("other")], daemon=True).start()
    next(watch), next(watch), next(watch)
    if child := os.fork():
        assert os.waitpid(child, 0)[1] == 0
        assert len(list(db.scan("job/"))) == 1, "the child released its parent's lock"
        db.put("k", "")
        next(update for update in watch if update.events)
    else:
        signal.alarm(120)
os._exit(0)
"""


@pytest.fixture
def start(kontiki_node, kontiki_namespace):
    def start(code, first="", **options):
        return subprocess.Popen(
            [sys.executable, "-c", first + PRELUDE + code, kontiki_node.address, kontiki_namespace], **options
        )

    return start


@pytest.mark.parametrize("code", [FORK, FORK_WHILE_BUSY], ids=["idle", "busy"])
def test_forked_child_uses_the_client_with_its_own_session(start, code):
    assert start(code).wait() == 0


def test_fork_just_after_the_last_client_is_closed(start):
    assert start(FORK_AFTER_CLOSE).wait() == 0


def test_fork_with_the_hooks_of_grpc(start, monkeypatch):
    monkeypatch.setenv("GRPC_ENABLE_FORK_SUPPORT", "1")
    assert start(FORK_WHILE_BUSY).wait() == 0


@pytest.mark.parametrize(
    ("first", "then"),
    [
        (PATCH, ""),
        (PATCH + "import grpc.experimental.gevent as g; g.init_gevent()", ""),
        ("", PRELOAD + PATCH),
        (PATCH, BUSY + PRELOAD),
    ],
    ids=["patched", "grpc-prepared", "patched-after-fork", "patched-before-fork"],
)
def test_greenlets_share_a_lock(start, first, then):
    assert start(then + GREENLETS, first).wait() == 0


def test_calls_succeed_and_time_out_under_a_frozen_clock(start):
    assert start(FROZEN).wait() == 0


def test_lock_can_be_released_at_exit(start, kontiki_client):
    assert start('import atexit\natexit.register(db.lock("job", ttl=3600).release)').wait() == 0
    assert not list(kontiki_client.scan())


def test_node_ends_with_the_process_that_started_it(start, tmp_path, monkeypatch):
    def is_refused():
        with socket.socket() as probe:
            return probe.connect_ex((host, int(port)))

    monkeypatch.setenv("TMPDIR", str(tmp_path))
    code = "from kontiki_kv.testing import *\nwith start_node() as node:\n    print(node.address, flush=True)\n    os._exit(0)"
    host, port = start(code, stdout=subprocess.PIPE, text=True).communicate()[0].split(":")
    until(is_refused)


def test_forked_child_closes_nothing_of_its_parent(start):
    assert start(FORK_AND_CLOSE).wait() == 0


def test_interrupted_waiter_leaves_the_queue(start, kontiki_client):
    with kontiki_client.lock("job", ttl=3600), kontiki_client.watch("job/") as queue:
        events = (event for update in queue for event in update.events or [None])
        # The process stays, because a slow revocation continues in the background.
        waiter = start('try:\n    db.lock("job", ttl=3600)\nexcept KeyboardInterrupt:\n    signal.pause()')
        while not (entry := next(events)):
            assert waiter.poll() is None
        next(queue), next(queue)  # Python discards a KeyboardInterrupt in a finalizer, so let the waiter become idle.
        waiter.send_signal(signal.SIGINT)
        while not next(events):
            assert waiter.poll() is None
        waiter.kill()
        waiter.wait()
        assert kontiki_client.get(entry.key) is None


def test_open_lock_and_watch_do_not_keep_a_process_alive(start):
    assert start('lock, watch = db.lock("job", ttl=3600), db.watch()\nnext(watch)').wait() == 0
