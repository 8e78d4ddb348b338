"""What every client must do. No case depends on the machine's speed: one that needs a short time retries with longer ones."""

import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

import pytest

from cluster import PATIENCE, Cluster, until
from driver import ClientError
from kontiki_kv import Batch, Client
from kontiki_kv.testing import _reserve_address
from proxy import POISON

SHORT_TIMES_MS = [1000, 3000, 10_000, 40_000]
LONG_TTL_MS = 3_600_000


def fails(kind):
    return pytest.raises(ClientError, match=f"^({kind}):")


def error_of(call):
    try:
        call()
    except ClientError as error:
        return error.kind
    return None


@contextmanager
def paused(process):
    process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        process.send_signal(signal.SIGCONT)


def lose_reply(cluster, client, p, **fields):
    """Starts a write that increments `count`. Returns once it is applied, while the client still waits for a reply."""
    cluster.proxy.lose_replies()
    client.send("write", add={p + "count": 1}, put={p + "poison": POISON}, **fields)
    until(lambda: cluster.value(p + "poison"), "the write is applied")
    assert not client.has_answered(), client.receive()


def assert_applied_once(cluster, client, p):
    version = int(client.receive())
    assert cluster.value(p + "count") == "1", "the write was applied more than once"
    assert cluster.direct.get(p + "count").version == version


def start_watch(client, prefix):
    client("watch", prefix=prefix)
    return client("next")["mark"]


def read_events(client, count):
    events = []
    while len(events) < count:
        events += until(lambda: client("next")["events"], "an event arrives")
    return events


def test_reads_and_writes(client, p):
    assert client("get", key=p + "a") is None
    client("write", if_absent=[p + "a"], put={p + "a": "ä", p + "b": "", p + "c": "3"})
    with fails("condition_failed"):
        client("write", if_absent=[p + "a"], delete=[p + "b"])
    with fails("invalid"):
        client("get", key="")
    client("write", delete=[p + "c"])
    assert [client("add", key=p + "n", delta=delta) for delta in (5, -7)] == [5, -2]
    assert client("get", key=p + "b") == ""
    assert client("scan", prefix=p) == [[p + "a", "ä"], [p + "b", ""], [p + "n", "-2"]]


def test_lost_reply(cluster, client, p):
    lose_reply(cluster, client, p)
    cluster.proxy.heal()
    assert_applied_once(cluster, client, p)


def test_lost_reply_exposes_a_client_that_retries_without_its_request_id(cluster, connect, p):
    with pytest.raises(AssertionError, match="applied more than once"):
        test_lost_reply(cluster, connect("without-request-ids", cluster), p)


def test_all_replies_lost(cluster, client, p):
    client("write", put={p + "first": ""})
    for timeout_ms in SHORT_TIMES_MS:
        key = f"{p}{timeout_ms}"
        client("timeout", timeout_ms=timeout_ms)
        cluster.proxy.lose_replies()
        client.send("write", add={key: 1}, put={p + "poison": POISON})
        error = error_of(client.receive)
        cluster.proxy.heal()
        if count := cluster.value(key):
            assert (error, count) == ("ambiguous", "1")
            return
    pytest.fail("no write was applied")


def test_split_before_the_session_opens(cluster, connect, flavour, p):
    cluster.split(p + "b")
    client = connect(flavour, cluster)
    client("write", put={p + "a": "opens the session in the left partition"})
    lose_reply(cluster, client, p, if_absent=[p + "count"])
    cluster.proxy.heal()
    assert_applied_once(cluster, client, p)


def test_split_after_the_session_opens(cluster, client, p):
    lose_reply(cluster, client, p)
    cluster.split(p + "b")
    cluster.proxy.heal()
    assert_applied_once(cluster, client, p)
    assert [client("add", key=p + key, delta=1) for key in ("a", "count")] == [1, 2]


def test_expired_session(cluster, client, connect, flavour, p):
    idle = connect(flavour, cluster)
    idle("add", key=p + "idle", delta=1)
    lose_reply(cluster, client, p)
    cluster.expire_sessions(p + "count")
    cluster.proxy.heal()
    # A new session would apply the unanswered write again.
    with fails("ambiguous"):
        client.receive()
    assert cluster.value(p + "count") == "1"
    # A new write continues in a new session. It may be ambiguous only if its first attempt timed out, as on a busy machine.
    idle("get", key=p + "idle")
    for _ in range(4):
        before = cluster.value(p + "idle")
        if not (error := error_of(lambda: idle("add", key=p + "idle", delta=1))):
            assert int(cluster.value(p + "idle")) == int(before) + 1
            return
        assert error == "ambiguous"
        error_of(lambda: idle("add", key=p + "idle", delta=0))
        cluster.expire_sessions(p + "idle")
    pytest.fail("the client does not replace an expired session")


def test_killed_node(cluster, client, p):
    start_watch(client, p + "count")
    lose_reply(cluster, client, p)
    node = cluster.proxy.struck
    cluster.kill(node)
    try:
        cluster.proxy.heal()
        assert_applied_once(cluster, client, p)
        assert client("add", key=p + "count", delta=1) == 2
        assert read_events(client, 2) == [[p + "count", "1"], [p + "count", "2"]]
    finally:
        cluster.start(node)
        cluster.await_redundancy()


def test_frozen_node(cluster, client, p):
    start_watch(client, p + "count")
    lose_reply(cluster, client, p)
    node = cluster.proxy.struck
    with paused(cluster.servers[node]):
        # The node's connections stay open, so the client must notice the silence.
        cluster.proxy.heal(spare=node)
        assert_applied_once(cluster, client, p)
        assert client("add", key=p + "count", delta=1) == 2
        assert read_events(client, 2) == [[p + "count", "1"], [p + "count", "2"]]
    cluster.await_redundancy()


def test_concurrent_transactions(cluster, client, connect, flavour, p):
    cluster.split(p + "m")
    cluster.direct.put(p + "a", "15")

    def spend(driver):
        return sum(driver("transfer", source=p + "a", target=p + "z", amount=1) for _ in range(10))

    with ThreadPoolExecutor() as pool:
        assert sum(pool.map(spend, [client, connect(flavour, cluster)])) == 15
    assert (cluster.value(p + "a"), cluster.value(p + "z")) == ("0", "15")


def test_interrupted_scan(cluster, client, p):
    keys = [f"{p}{number}" for number in range(8)]

    def fill(letter):
        batch = Batch()
        for key in keys:
            batch.put(key, letter * 300_000)
        cluster.direct.write(batch)

    fill("a")
    cluster.proxy.stall_after(1_800_000)
    client.send("scan", prefix=p)
    until(lambda: cluster.proxy.struck, "the scan stalls")
    fill("b")
    cluster.proxy.heal()
    rows = client.receive()
    assert [key for key, _ in rows] == keys
    assert len({value[0] for _, value in rows}) == 1, "the scan mixed two versions"


def test_watch_resumes(cluster, client, connect, flavour, p):
    mark = start_watch(client, p)
    cluster.direct.put(p + "a", "1")
    assert read_events(client, 1) == [[p + "a", "1"]]
    cluster.proxy.stall_after(0)
    cluster.direct.put(p + "z", "")
    cluster.split(p + "m")
    cluster.direct.delete(p + "a")
    cluster.proxy.heal()
    assert read_events(client, 2) == [[p + "z", ""], [p + "a", None]]
    other = connect(flavour, cluster)
    other("watch", prefix=p, mark=mark)
    assert read_events(other, 3) == [[p + "a", "1"], [p + "z", ""], [p + "a", None]]


def test_watch_update_that_continues(cluster, client, p):
    keys, batch = [f"{p}{number}" for number in range(8)], Batch()
    for key in keys:
        batch.put(key, "x" * 300_000)
    start_watch(client, p)
    # The connection goes silent after the update's first message, which the client must neither deliver nor keep.
    cluster.proxy.stall_after(1_800_000)
    cluster.direct.write(batch)
    with ThreadPoolExecutor() as pool:
        update = pool.submit(read_events, client, 1)
        until(lambda: cluster.proxy.struck or update.done(), "the watch stalls")
        cluster.proxy.heal(spare=cluster.proxy.struck)  # A reset could overtake the first message.
        assert sorted((key, len(value)) for key, value in update.result()) == [(key, 300_000) for key in keys]


def test_lease(cluster, client, p):
    for ttl_ms in SHORT_TIMES_MS:
        client("lease", at=p, ttl_ms=ttl_ms)
        assert error_of(lambda: client("write", put={p + "leased": "x"}, leased=True)) in (None, "lease_ended")
        cluster.proxy.heal()
        cluster.direct.put(p + "timer", "x", ttl=2 * ttl_ms / 1000)
        until(lambda: not cluster.value(p + "timer"), "two TTLs have passed")
        if cluster.value(p + "leased"):
            break
    else:
        pytest.fail("the client does not renew its lease")
    client("revoke")
    assert cluster.value(p + "leased") is None
    with fails("lease_ended"):
        client("write", put={p + "leased": "x"}, leased=True)


def test_paused_lock_holder(cluster, client, connect, flavour, p):
    successor = connect(flavour, cluster)
    for ttl_ms in SHORT_TIMES_MS:
        client.send("lock", name=p, ttl_ms=ttl_ms)
        if (error := error_of(client.receive)) != "lease_ended":
            break
    assert error is None
    with paused(client.process):
        successor("lock", name=p, ttl_ms=LONG_TTL_MS)
        successor("write", guarded=True, put={p + "report": "new"})
    with fails("condition_failed"):
        client("write", guarded=True, put={p + "report": "stale"})
    client("lost")
    with fails("lease_ended"):
        client("unlock")
    assert cluster.value(p + "report") == "new"
    successor("unlock")


def test_lock_shared_with_rust_and_the_command_line(cluster, client, connect, flavour, p):
    def await_queue(length):
        until(lambda: len(list(cluster.direct.scan(p + "/.lock/"))) == length, f"{length} candidates are in the queue")

    rust, last = connect("rust", cluster), connect(flavour, cluster)
    numbers = [client("lock", name=p, ttl_ms=LONG_TTL_MS)]
    rust.send("lock", name=p, ttl_ms=LONG_TTL_MS)
    await_queue(2)
    note = cluster.folder / p.strip("/")
    note.touch()
    script = 'echo $KONTIKI_LOCK_NUMBER >"$0"; cat'
    command = cluster.command("lock", p, "--ttl", "1h", "--wait", f"{PATIENCE}s", "--", "sh", "-c", script, note)
    with subprocess.Popen(command, env=cluster.environment, stdin=subprocess.PIPE, start_new_session=True) as shell:
        await_queue(3)
        # A waiter whose predecessor gives up must go on waiting.
        quitter = connect("rust", cluster)
        quitter.send("lock", name=p, ttl_ms=LONG_TTL_MS)
        await_queue(4)
        last.send("lock", name=p, ttl_ms=LONG_TTL_MS)
        await_queue(5)
        cluster.direct.delete(list(cluster.direct.scan(p + "/.lock/"))[3].key)
        assert not rust.has_answered()
        client("unlock")
        numbers.append(rust.receive())
        assert not note.read_text()
        rust("unlock")
        numbers.append(until(note.read_text, "the command runs"))
        assert not last.has_answered()
    assert shell.returncode == 0
    numbers.append(last.receive())
    last("unlock")
    assert sorted(set(map(int, numbers))) == list(map(int, numbers))


def test_namespace_whose_name_is_reused(cluster, client, p):
    name = p.strip("/")
    with fails("no_namespace"):
        client("namespace", name=name)
    cluster.run("namespace", "create", name)
    client("namespace", name=name)
    client("write", put={p: "inside"})
    assert (cluster.value(p), cluster.run("-n", name, "get", p)) == (None, "inside")
    cluster.run("namespace", "delete", name, "--now")
    cluster.run("namespace", "create", name)
    assert until(lambda: error_of(lambda: client("get", key=p)), "the old namespace is rejected") == "no_namespace"


@pytest.mark.parametrize("change", ["deleted", "replaced"])
def test_lock_whose_namespace_goes(cluster, client, p, change):
    name = p.strip("/")
    cluster.run("namespace", "create", name)
    client("namespace", name=name)
    client("lock", name="job", ttl_ms=LONG_TTL_MS)
    client.send("lost")
    if change == "replaced":
        cluster.run("-n", name, "backup", "--to", name)
        assert not client.has_answered()
        cluster.run("restore", "--from", name, "--into", name, "--replace")
    else:
        cluster.run("namespace", "delete", name)
    client.receive()


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc and several loopback addresses")
class TestOneNameForManyNodes:
    """A writer, a watcher and an idle lock holder each know one endpoint, which leads to a node that then fails."""

    @staticmethod
    @contextmanager
    def failed(cluster, node, fault):
        if fault == "silent":
            with paused(cluster.servers[node]):
                yield
        else:
            cluster.peers.cut_off(node, cluster.servers[node].pid)
            try:
                yield
            finally:
                cluster.peers.heal()

    @staticmethod
    def endpoint(cluster, kind, ready):
        """Returns the fields of `connect`. The balancer follows the list `ready` one connection late, and the name not at all."""
        if kind == "balancer":
            choices = [ready[0]]
            address = cluster.proxy.add_balancer(lambda: choices.append(ready[0]) or choices.pop(0))
            return {"proxies": {address: address}}
        port = int(cluster.enter_context(_reserve_address()).split(":")[1])
        return {
            "proxies": {f"kontiki.test:{port}": f"kontiki.test:{port}"},
            "hosts": list(cluster.proxy.add_hosts(port).values()),
        }

    def attempt(self, cluster, connect, kind, fault, p):
        """Returns the seconds until a write succeeds and until the watch delivers it, and the error of a guarded write."""
        cluster.await_redundancy()
        ready = list(cluster.nodes)
        writer, watcher, holder = (connect(cluster, **self.endpoint(cluster, kind, ready)) for _ in range(3))
        writer("add", key=p + "n", delta=1)
        start_watch(watcher, p + "n")
        until(lambda: not error_of(lambda: holder("lock", name=p + "job", ttl_ms=3000)), "the lock is acquired within its TTL")
        with (
            self.failed(cluster, ready.pop(0), fault),
            Client(ready[0], timeout=PATIENCE) as direct,
            ThreadPoolExecutor() as pool,
        ):
            started = time.monotonic()
            events = pool.submit(read_events, watcher, 1)
            # This write also makes the next node find the new leader, which is not part of the client's 3 s.
            timer = pool.submit(direct.put, p + "timer", "", ttl=3.2)
            assert writer("add", key=p + "n", delta=1) == 2
            written = time.monotonic() - started
            assert events.result() == [[p + "n", "2"]]
            delivered = time.monotonic() - started
            timer.result()
            until(lambda: not direct.get(p + "timer"), "the lock's TTL has passed")
            error = error_of(lambda: holder("write", guarded=True, put={p + "report": ""}))
        for driver in (writer, watcher, holder):
            driver.close()
        return written, delivered, error

    @pytest.mark.parametrize("fault", ["silent", "cut_off"])
    @pytest.mark.parametrize("kind", ["balancer", "name"])
    def test_leaves_the_node(self, divisible_cluster, connect, flavour, kind, fault, p):
        results = []
        for number in range(10):  # A busy machine may delay a round.
            results.append(self.attempt(divisible_cluster, partial(connect, flavour), kind, fault, f"{p}{number}/"))
            written, delivered, error = results[-1]
            if max(written, delivered) < 3 and not error:
                return
        pytest.fail(f"the client stayed for more than 3 s, or lost its lock: {results}")


class TestTls:
    @staticmethod
    def files(cluster, **names):
        return {part: str(cluster.folder / name) for part, name in names.items()}

    def test_rights(self, closed_cluster, connect, flavour, p):
        anna = connect(flavour, closed_cluster, tls=self.files(closed_cluster, ca="ca.crt", cert="anna.crt", key="anna.key"))
        until(lambda: not error_of(lambda: anna("write", put={f"anna/{p}": "x"})), "the grant is in force")
        assert anna("get", key=f"anna/{p}") == "x"
        with fails("denied"):
            anna("get", key="bob/secret")

    def test_no_certificate(self, closed_cluster, connect, flavour):
        with fails("denied"):
            connect(flavour, closed_cluster, tls=self.files(closed_cluster, ca="ca.crt"))("get", key="anna/x")

    def test_untrusted_nodes(self, closed_cluster, connect, flavour):
        tls = self.files(closed_cluster, ca="other-ca.crt", cert="anna.crt", key="anna.key")
        with fails("denied"):
            connect(flavour, closed_cluster, tls=tls)("get", key="anna/x")


def test_restored_cluster(tmp_path, connect, flavour):
    with Cluster(tmp_path) as cluster:
        cluster.create()
        old = connect(flavour, cluster)
        old("write", put={"k": "backed up"})
        cluster.run("backup", "--to", "backup")
        old("write", put={"k": "lost"})
        mark = start_watch(old, "k")
        cluster.wipe()
        cluster.run("restore", "--from", "backup", "--data", "n1")
        cluster.start(*cluster.nodes)
        new = connect(flavour, cluster)
        assert new("get", key="k") == "backed up"
        with fails("history_changed"):
            old("get", key="k")
        with fails("history_changed|ambiguous"):
            old("write", put={"k": "based on what was lost"})
        with fails("history_changed"):
            read_events(old, 1)
        new("watch", prefix="k", mark=mark)
        with fails("history_changed"):
            read_events(new, 1)
        assert new("get", key="k") == "backed up"
