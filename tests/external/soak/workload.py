"""The activities of a soak test. Each repeats one step at a fixed rate in its own thread, and checks what it reads."""

import base64
import itertools
import json
import random
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from harness import NODES, PATIENCE_SECONDS, DrillError
from kontiki_kv import Batch, Client, Transaction

from .nodes import HTTP, Nodes
from .verdict import Values

ROWS, ROW_BYTES, ROWS_PER_STEP = 20_000, 1024, 120
QUEUE_LENGTH, JOBS_PER_STEP = 1000, 50
ACCOUNTS = [f"{kind}/{number}" for kind in ("account", "savings") for number in range(5)]
TTL_SECONDS = 20
# Only an empty partition is split, because a split could reset state that would otherwise be seen to grow.
COMMANDS = ("partition split --at zone/m", "partition merge --at zone/m", "backup verify backups --at latest", "check", "status")


def expect(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise DrillError(f"{what}: expected {expected!r:.200}, found {found!r:.200}")


def job(number: int) -> bytes:
    return b"queue/%012d" % number


class Workload:
    """Loads the rows, and then runs the activities for the duration of a `with` block."""

    def __init__(self, nodes: Nodes, rate: float) -> None:
        self.nodes = nodes
        self.clients = [self.connect(number) for number in range(len(NODES))]
        self.stopping, self.mutex = threading.Event(), threading.Lock()
        self.latencies: dict[str, list[float]] = defaultdict(list)
        self.steps: dict[str, float] = {}
        self.steps_drained = 0.0
        self.failures: list[str] = []
        self.keys = [b"row/%05d" % number for number in range(ROWS)]
        self.rows: dict[bytes, bytes] = {}
        for first in range(0, ROWS, 200):
            self.write_rows(self.client(0), self.keys[first : first + 200])
        self.fill_etcd_events()
        self.balances = dict.fromkeys(ACCOUNTS, 0)
        # This watch and this lease last for the whole run.
        self.queue_watch = self.client(1).watch("queue/").__enter__()
        self.lease = self.client(2).lease("resident", ttl=TTL_SECONDS)
        self.client(2).put("resident", "here", lease=self.lease)
        self.expiring: set[bytes] = set()
        # No setting shortens the hour after which an idle session expires, so the sessions are level only in the second hour.
        periods = {self.overwrite: 0.6, self.queue: 1.2, self.visit: 1, self.transfer: 3, self.etcd: 3}
        periods = {step: seconds / rate for step, seconds in periods.items()} | {self.operate: 60}
        self.threads = [threading.Thread(target=self.repeat, args=item, daemon=True) for item in periods.items()]

    def __enter__(self) -> "Workload":
        self.latencies.clear()
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stopping.set()
        for thread in self.threads:
            thread.join(5)
        for client in self.clients:
            client.close()

    def connect(self, number: int) -> Client:
        return Client(self.nodes.grpc[NODES[number % len(NODES)]], timeout=PATIENCE_SECONDS)

    def client(self, number: int) -> Client:
        return self.clients[number % len(NODES)]

    def repeat(self, step: Callable[[int], None], seconds: float) -> None:
        due = time.monotonic()
        for number in itertools.count():
            with self.mutex:
                self.steps[step.__name__] = number
            due = max(due + seconds, time.monotonic())
            if self.stopping.wait(due - time.monotonic()):
                return
            try:
                step(number)
            except Exception as error:
                with self.mutex:
                    self.failures.append(f"{step.__name__} {number}: {error!r}")

    @contextmanager
    def timed(self, call: str) -> Iterator[None]:
        since = time.monotonic()
        yield
        with self.mutex:
            self.latencies[call].append(1000 * (time.monotonic() - since))

    def drain(self) -> tuple[Values, float, list[str]]:
        """Returns the measurements, the number of steps and the failures since the last call."""
        with self.mutex:
            latencies, self.latencies = self.latencies, defaultdict(list)
            failures, self.failures = self.failures, []
            before, self.steps_drained = self.steps_drained, sum(self.steps.values())
            values = {"steps": dict(self.steps)}
        values["median latency, ms"] = {call: sorted(times)[len(times) // 2] for call, times in latencies.items()}
        values["highest latency, ms"] = {call: max(times) for call, times in latencies.items()}
        return values, self.steps_drained - before, failures

    def write_rows(self, client: Client, keys: list[bytes]) -> None:
        batch = Batch()
        for key in keys:
            self.rows[key] = random.randbytes(ROW_BYTES)
            batch.put(key, self.rows[key])
        with self.timed("write"):
            client.write(batch)

    def overwrite(self, number: int) -> None:
        """Overwrites rows of one partition, and reads random rows through another node."""
        half = self.keys[: ROWS // 2] if number % 2 else self.keys[ROWS // 2 :]
        self.write_rows(self.client(number), written := random.sample(half, ROWS_PER_STEP))
        keys = written[:1] + random.sample(half, 30)
        with self.timed("read"):
            rows = self.client(number + 1).batch_get(keys)
        for key, row in zip(keys, rows, strict=True):
            expect(key.decode(), row and row.value, self.rows[key])

    def queue(self, number: int) -> None:
        """Adds keys that were never used, and deletes the oldest. A scan for the head must pass their tombstones."""
        batch, end = Batch(), (number + 1) * JOBS_PER_STEP
        changes: dict[bytes, bytes | None] = {}
        for new in range(end - JOBS_PER_STEP, end):
            changes[job(new)] = value = random.randbytes(100)
            batch.put(job(new), value)
            if new >= QUEUE_LENGTH:
                changes[job(new - QUEUE_LENGTH)] = None
                batch.delete(job(new - QUEUE_LENGTH))
        with self.timed("write and watch"):
            self.client(number).write(batch)
            events = next(update.events for update in self.queue_watch if update.events)
        expect("the queue's events", sorted((event.key, event.value) for event in events), sorted(changes.items()))
        with self.timed("scan"):
            head = [row.key for row in self.client(number).scan("queue/", limit=1)]
        expect("the queue's head", head, [job(max(0, end - QUEUE_LENGTH))])

    def visit(self, number: int) -> None:
        """Uses a new connection, session, watch and lease. Every second client leaves without cleaning up."""
        key = b"visit/%012d" % number
        with self.timed("short-lived client"), self.connect(number) as client:
            watch, lease = client.watch(key=key).__enter__(), client.lease(key, ttl=TTL_SECONDS)
            version = client.write(Batch().put(key, key, lease=lease).put(key + b"/ttl", key, ttl=TTL_SECONDS)).version
            event = next(update.events[0] for update in watch if update.events)
            expect("a visitor's event", (event.value, event.version), (key, version))
            if number % 5 == 0:
                # This key is in another partition than its lease.
                client.put(b"away/" + key, key, lease=lease)
            if number % 2:
                watch.close()
                lease.revoke()
                expect("the key of a revoked lease", client.get(key), None)

    def transfer(self, number: int) -> None:
        """Runs a transaction across two partitions, under a lock with a new name."""
        changes = {random.choice(ACCOUNTS[:5]): 1, random.choice(ACCOUNTS[5:]): -1}

        def move(tx: Transaction) -> list[int]:
            found = [int(row.value) if row else 0 for row in tx.batch_get(changes)]
            for (account, change), balance in zip(changes.items(), found, strict=True):
                tx.put(account, str(balance + change))
            return found

        with self.client(number).lock(f"lock/{number}", ttl=TTL_SECONDS), self.timed("transaction"):
            found = self.client(number).transact(move)
        expect("the balances", found, [self.balances[account] for account in changes])
        for account, change in changes.items():
            self.balances[account] += change

    def call_etcd(self, number: int, path: str, **body: object) -> Any:
        address = self.nodes.etcd[NODES[number % len(NODES)]]
        return HTTP.open(f"http://{address}/v3/{path}", json.dumps(body).encode(), timeout=PATIENCE_SECONDS)

    def fill_etcd_events(self) -> None:
        """Fills each node's buffer of the newest etcd events, which would otherwise grow for hours before it holds its 16 MiB."""
        key, value = (base64.b64encode(data).decode() for data in (b"filler", bytes(16 * 1024)))
        # An event also holds the previous value.
        for number in range(520):
            self.call_etcd(number, "kv/put", key=key, value=value).read()

    def etcd(self, number: int) -> None:
        """Watches, writes and reads a new leased key through etcd's JSON gateway, with a connection for each call."""
        call = partial(self.call_etcd, number)
        key, value = (base64.b64encode(data).decode() for data in (b"pod/%012d" % number, random.randbytes(ROW_BYTES)))
        with self.timed("etcd"), call("watch", create_request={"key": key}) as watch:
            expect("an etcd watch is created", json.loads(watch.readline())["result"].get("created"), True)
            call("kv/put", key=key, value=value, lease=json.load(call("lease/grant", TTL=TTL_SECONDS))["ID"]).read()
            expect("an etcd event", json.loads(watch.readline())["result"]["events"][0]["kv"]["value"], value)
            expect("an etcd value", json.load(call("kv/range", key=key))["kvs"][0]["value"], value)

    def operate(self, number: int) -> None:
        """Checks that the right keys have expired, and runs one of an operator's commands."""
        client, earlier = self.client(number), self.expiring
        self.expiring = {row.key for prefix in ("away/", "visit/") for row in client.scan(prefix)}
        expect("keys that outlived their TTL", earlier & self.expiring, set())
        expect("the key of the renewed lease exists", client.get("resident") is not None, True)
        self.nodes.run(*COMMANDS[number % len(COMMANDS)].split())
