"""Keeps blocking clients out of gRPC while the process forks. Otherwise the child hangs or aborts.

A fork holds back new calls, lets the others finish, and closes the channels. Watches resume as after any broken connection.
"""

import os
import threading
import weakref
from functools import cache
from typing import Protocol

import grpc

from . import _gevent
from ._clock import monotonic
from ._runtime import Threads

WAIT_MAX = 0.5
"""How long a fork waits for calls to finish. Slower ones are cancelled, and retried after it."""

in_progress: dict[int, Threads.Signal] = {}
"""For each thread that is forking, a signal that it has finished."""


class Participant(Protocol):
    def prepare_fork(self, deadline: float) -> None: ...


_participants: set[weakref.ref[Participant]] = set()


def enrol(participant: Participant) -> None:
    _participants.add(weakref.ref(participant, _participants.discard))  # Unlike a `WeakSet`, this has no finalizer to interrupt.


@cache
def note_grpc_started() -> object:
    # The newest hook runs first, and gRPC may just have added one after which no channel can be closed.
    _register()
    if os.environ.get("GRPC_ENABLE_FORK_SUPPORT", "").lower() in ("0", "false", "no"):
        return None  # A child can then use gRPC only if it has shut down.
    # Closing the last channel would shut gRPC down in the background, which must not overlap a fork. This one never connects.
    anchor = grpc.insecure_channel("ipv4:127.0.0.1:1")
    _gevent.discount_channel()
    return anchor


def _before() -> None:
    mine, deadline = Threads.Signal(), monotonic() + WAIT_MAX
    if in_progress.setdefault(threading.get_ident(), mine) is mine:
        for reference in _participants.copy():
            if participant := reference():
                participant.prepare_fork(deadline)
        _gevent.await_idle(WAIT_MAX)


def _after_in_parent() -> None:
    if signal := in_progress.pop(threading.get_ident(), None):
        signal.set()


def _after_in_child() -> None:
    in_progress.clear()
    _participants.clear()


def _register() -> None:
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(before=_before, after_in_parent=_after_in_parent, after_in_child=_after_in_child)


_register()
