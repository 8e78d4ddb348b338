"""Turns on gRPC's support for gevent, without which a call blocks all greenlets. gevent itself is no dependency."""

import sys
import weakref
from collections.abc import Callable
from importlib import import_module
from typing import Any

_THREADS_MAX = 1024

_core = import_module("grpc._cython.cygrpc")


def is_patched() -> bool:
    """Whether threads are greenlets. A server may apply the patches after it has imported the application."""
    monkey = sys.modules.get("gevent.monkey")
    return bool(monkey and monkey.is_module_patched("threading"))


def open_channel(make: Callable[[], Any]) -> Any:
    if not _core.g_gevent_activated:
        import_module("grpc.experimental.gevent").init_gevent()
    # Each channel that waits for a node occupies a thread of this pool, which has only ten by default.
    pool = import_module("gevent").get_hub().threadpool
    pool.maxsize = max(pool.maxsize, _THREADS_MAX)
    channel = make()
    # gRPC would count a dropped channel as open forever.
    channel.on_drop = weakref.finalize(channel, _core.gevent_decrement_channel_count)
    return channel


def note_closed(channel: Any) -> None:
    if on_drop := getattr(channel, "on_drop", None):
        on_drop.detach()


def discount_channel() -> None:
    """Keeps a channel that was just opened, and is never used or closed, from delaying `await_idle`."""
    if _core.g_gevent_activated:
        _core.gevent_decrement_channel_count()


def await_idle(timeout: float) -> None:
    """Waits for the thread that gRPC runs while a channel is open. A child that is forked before it has ended hangs."""
    if is_patched() and _core.g_gevent_activated:
        _core.g_gevent_pool.join(timeout)
