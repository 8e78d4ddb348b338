"""The rows of the table. Each starts a store, shapes its links, and measures."""

import itertools
import math
import os
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from harness import PATIENCE_SECONDS, require

from .stores import MEMORY_BUDGET_MIB, Etcd, Store, wait

LARGE_BYTES = 100_000
MISSED_PUTS = 400
BULK_CALLERS = 64
STARVED_SECONDS = 2


@dataclass(frozen=True)
class Result:
    text: str
    met: bool
    # Kontiki's rate must reach etcd's.
    rate: float | None = None


@dataclass
class Puts:
    """The durations and failures of puts, and the elections since its creation."""

    store: Store
    durations_ms: list[float] = field(default_factory=list)
    failed_keys: list[bytes] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.terms = self.store.terms()

    def put(self, node: int, key: bytes = b"key", value: bytes = b"value") -> float:
        began = time.monotonic()
        succeeded = self.store.put(node, key, value)
        took_ms = (time.monotonic() - began) * 1000
        if succeeded:
            self.durations_ms.append(took_ms)
        else:
            self.failed_keys.append(key)
        return took_ms

    def result(self, text: str, met: bool, rate: float | None = None) -> Result:
        elections = self.store.terms() - self.terms
        failed = len(self.failed_keys)
        slowest = f"slowest put {max(self.durations_ms):.0f} ms" if self.durations_ms else "no put succeeds"
        text = f"{text}; {slowest}; failed: {failed} of {failed + len(self.durations_ms)}; elections: {elections}"
        return Result(text, met and not failed and not elections, rate)


def delay(store: Store, near_ms: int, far_ms: int, jitter_ms: int = 0, idle_seconds: int = 0) -> Result:
    """The leader is `near_ms` from one follower, and the other links take `far_ms`. Jitter adds to each."""
    store.start()
    leader, near, far = store.roles()
    puts = Puts(store)
    store.network.link_all(far_ms, jitter_ms)
    store.network.link(leader, near, near_ms, jitter_ms)

    # The pauses outlast a leader's lease, which only heartbeats then renew.
    beside_leader = []
    followers = itertools.cycle((near, far))
    deadline = time.monotonic() + 8
    while time.monotonic() < deadline:
        time.sleep(1)
        beside_leader += [puts.put(leader) for _ in range(3) if not puts.failed_keys]
        puts.put(next(followers))

    time.sleep(idle_seconds)
    puts.put(leader)

    median_ms = statistics.median(beside_leader)
    # A late packet holds up those behind it, so the round trips of a busy link are close to the longest.
    trips = median_ms / (near_ms + jitter_ms)
    return puts.result(f"median {median_ms:.0f} ms, {trips:.2f} round trips", trips <= 1.2)


def fill(store: Store, node: int, count: int, size_bytes: int) -> None:
    def put(number: int) -> None:
        wait("the data is written", lambda: store.put(node, b"%d/%d" % (size_bytes, number), os.urandom(size_bytes)))

    with ThreadPoolExecutor(16) as callers:
        list(callers.map(put, range(count)))


def catch_up(store: Store, by_snapshot: bool) -> Result:
    # Kontiki sends a snapshot to an empty disk. etcd sends one to a node that is 5,000 entries behind its latest snapshot.
    compacts = by_snapshot and isinstance(store, Etcd)
    store.start(*(["--snapshot-count=1000"] if compacts else []))
    leader, follower, absent = store.roles()
    store.stop_node(absent)
    fill(store, leader, MISSED_PUTS, LARGE_BYTES)
    if compacts:
        fill(store, leader, 6000, 1)
    elif by_snapshot:
        store.erase(absent)

    missed = store.replica(leader).applied
    puts = Puts(store)
    store.network.link_all(40, mbit=20)
    sent_before = store.network.sent_bytes()
    began = time.monotonic()
    store.start_node(absent)

    # A node that is behind may be slow to give its status, which must not hold up the puts.
    with ThreadPoolExecutor(1) as watcher:
        caught_up = watcher.submit(wait, "the node catches up", lambda: store.replica(absent).applied >= missed)
        callers = itertools.cycle((leader, follower))
        while not caught_up.done():
            puts.put(next(callers))
            time.sleep(0.8)
    if caught_up.exception():
        return puts.result(f"still behind after {PATIENCE_SECONDS} s", met=False)

    sent_mb = (store.network.sent_bytes() - sent_before) / 1e6
    unstarved = max(puts.durations_ms, default=0) <= STARVED_SECONDS * 1000
    result = puts.result(f"{sent_mb:.0f} MB sent in {time.monotonic() - began:.0f} s", unstarved)
    require(not by_snapshot or store.got_snapshot(absent), "the node caught up without a snapshot")
    return result


def fail_over(store: Store) -> tuple[float, float]:
    """Returns the milliseconds until a new leader, and from then until both survivors have completed a put."""
    leader, *survivors = store.roles()
    written = dict.fromkeys(survivors, math.inf)

    def put(node: int) -> None:
        if store.put(node, seconds=1):
            written[node] = min(written[node], time.monotonic())

    def election() -> float:
        wait("a survivor leads", lambda: any(store.replica(node).leads for node in survivors), every=0.01)
        return time.monotonic()

    require(all(store.put(node) for node in survivors), "a put failed before the fault")
    store.network.isolate(leader)
    began = time.monotonic()

    # New puts do not wait for earlier ones, which may have been sent to the silent node.
    with ThreadPoolExecutor(64) as callers:
        elected = callers.submit(election)
        while math.inf in written.values():
            require(time.monotonic() - began < PATIENCE_SECONDS, "writes do not resume")
            for node in survivors:
                callers.submit(put, node)
            time.sleep(0.04)
    return (elected.result() - began) * 1000, max(0, max(written.values()) - elected.result()) * 1000


def silent_leader(store: Store) -> Result:
    store.start()
    rounds = [fail_over(store)]
    for _ in range(2):
        store.network.link_all(0)
        store.settle()
        rounds.append(fail_over(store))

    election_ms = statistics.median(election for election, _ in rounds)
    least, *_, most = sorted(resumption for _, resumption in rounds)
    return Result(f"{least:.0f} to {most:.0f} ms, after an election of {election_ms:.0f} ms", most <= 200)


def bulk(store: Store) -> Result:
    # TCP would take a delay that begins later for congestion, and leave its slow start at once.
    store.start(round_trip_ms=80)
    leader = store.roles()[0]
    puts = Puts(store)
    warm_up_seconds = 3
    seconds = 7
    deadline = time.monotonic() + warm_up_seconds + seconds

    def write(caller: int) -> None:
        while time.monotonic() < deadline:
            puts.put(leader, b"%d" % caller, os.urandom(LARGE_BYTES))

    with ThreadPoolExecutor(BULK_CALLERS) as callers:
        writers = callers.map(write, range(BULK_CALLERS))
        time.sleep(warm_up_seconds)
        before = len(puts.durations_ms)
        began = time.monotonic()
        time.sleep(max(0, deadline - began))
        rate = (len(puts.durations_ms) - before) * LARGE_BYTES / 1e6 / (time.monotonic() - began)
        list(writers)

    memory_mib = store.peak_memory_mib()
    return puts.result(f"{rate:.1f} MB/s, {memory_mib} MiB", memory_mib <= MEMORY_BUDGET_MIB, rate)


def idle(store: Store) -> Result:
    if isinstance(store, Etcd):
        store.start()
    else:
        store.start("--partitions=100")
        # Groups quiesce only after a pause, and new partitions are measured at first.
        time.sleep(20)

    # This covers the longest interval at which nodes fetch the map.
    seconds = 21
    before = store.network.sent_bytes()
    time.sleep(seconds)
    rate = (store.network.sent_bytes() - before) / seconds / 1000
    return Result(f"{rate:.1f} kB/s", rate < 45)


@dataclass(frozen=True)
class Row:
    case: str
    target: str
    measure: Callable[[Store], Result]


STEADY = "no election, no failed call"
PROMPT = f"{STEADY}, a put in 1.2 round trips"
UNSTARVED = f"{STEADY}, no put over {STARVED_SECONDS} s"
ROWS = {
    "delay": Row("round trips of 300 ms, busy and idle", PROMPT, lambda store: delay(store, 300, 300, idle_seconds=10)),
    "uneven": Row("round trips of 130 and 300 ms", PROMPT, lambda store: delay(store, 130, 300)),
    "jitter": Row("round trips from 140 to 300 ms", PROMPT, lambda store: delay(store, 140, 140, jitter_ms=160)),
    "catch-up": Row("a node fetches 40 MB at 20 Mbit/s and 40 ms", UNSTARVED, lambda store: catch_up(store, by_snapshot=False)),
    "snapshot": Row("a node gets a snapshot of 40 MB at 20 Mbit/s", UNSTARVED, lambda store: catch_up(store, by_snapshot=True)),
    "silence": Row("the leader falls silent", "puts within 200 ms of the election", silent_leader),
    "bulk": Row(f"{BULK_CALLERS} callers put 100 kB at 80 ms", f"etcd's rate, within {MEMORY_BUDGET_MIB} MiB", bulk),
    "idle": Row("100 idle partitions (etcd has one)", "under 45 kB/s", idle),
}
