"""Programs that fork, are interrupted, or exit without closing anything."""

import signal
import subprocess
import sys

import pytest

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
if not (child := os.fork()):
    signal.alarm(120)
    try:
        db.add("n")
    except InvalidError as error:
        assert "forked" in str(error)
    connect().add("n")
    sys.exit()
assert os.waitpid(child, 0)[1] == 0
assert db.add("n") == 2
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
    return lambda code: subprocess.Popen([sys.executable, "-c", PRELUDE + code, kontiki_node.address, kontiki_namespace])


def test_forked_child_needs_its_own_client(start):
    assert start(FORK).wait() == 0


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
