#!/usr/bin/env python3
"""Moves Patroni and the clients for Node.js, Python and Rust from a protected etcd to three nodes, while a stranger polls.

Each client has a password, uses TLS without a certificate, and plays a round for each value on its standard input: it reads its
key, writes the value under a watch, renews its lease, and tries to read Patroni's leader key. It answers with
`ok PREVIOUS WATCHED LEASE REFUSAL` or `failed WHY`. The cluster is open, so only the import keeps the stranger out.

Needs root: the drill runs in namespaces of its own with only loopback, and PostgreSQL as `nobody`. KONTIKI_BIN names the program
(default: the one of the dev profile). To install the clients into a folder DIR that `nobody` can read (the crate needs `protoc`):

    python3 -m venv DIR && DIR/bin/pip install 'patroni[etcd3]' psycopg2-binary etcd3gw aetcd && npm install --prefix DIR etcd3
    cargo install --debug --path tests/external/etcd_move --root DIR
    export NODE_PATH=DIR/node_modules PATH=DIR/bin:$(pg_config --bindir):$PATH
"""

import base64
import json
import os
import re
import secrets
import select
import shutil
import signal
import ssl
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.request
from collections import Counter
from collections.abc import Callable
from http.client import HTTPException
from pathlib import Path
from typing import Any

from harness import ISOLATED, NODES, PROGRAM, ROOT, DrillError, address, require, require_program, until

SOURCES = ROOT / "tests/external/etcd_move"
CLIENTS = {"node": ["node", f"{SOURCES}/client.js"], "rust": ["etcd-move-client"]}
CLIENTS |= {name: ["python3", f"{SOURCES}/client.py", name] for name in ("etcd3gw", "aetcd")}
PREFIXES = {name: f"/{name}/" for name in CLIENTS} | {"patroni": "/service/"}
PASSWORDS = {name: secrets.token_hex(8) for name in ("root", *PREFIXES)}
TOOLS = ("etcd", "etcdctl", "patroni", "initdb", "node", "etcd-move-client", "openssl", "unshare", "ip")
ETCD, RESTORED = 0, 4  # numbered like the nodes
TOKEN_SECONDS, LEASE_SECONDS = 5, 30
KONTIKI = str(PROGRAM)
ADMIN = "--tls-ca ca.crt --tls-cert root.crt --tls-key root.key"
# Every value that a client writes starts with this, so it is what the stranger must never see.
MARK = "confidential"

processes: dict[str, subprocess.Popen[str]] = {}
# The values that each client's key may have, which are several after a failed round, and each client's lease.
possible = {name: {"none"} for name in CLIENTS}
leases: dict[str, str] = {}


def url(node: int, scheme: str = "https") -> str:
    return f"{scheme}://127.0.0.1:{(2370 if scheme == 'https' else 2470) + node}"


def run(command: str, check: bool = True) -> str:
    done = subprocess.run(command.split(), stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=120)
    require(not (check and done.returncode), f"`{command}` exited with {done.returncode}: {done.stdout}")
    return done.stdout


def etcdctl(node: int, command: str, user: str = "root", check: bool = True) -> str:
    return run(f"etcdctl --endpoints {url(node)} --cacert ca.crt --user {user}:{PASSWORDS[user]} {command}", check)


def spawn(name: str, command: list[str], **options: Any) -> None:
    with open(f"{name}.log", "a") as file:
        options.setdefault("stdout", file)
        processes[name] = subprocess.Popen(command, text=True, stderr=file, **options)


def stop(name: str, how: signal.Signals = signal.SIGKILL) -> int:
    processes[name].send_signal(how)
    return processes.pop(name).wait(60)


def log(name: str) -> str:
    return Path(f"{name}.log").read_text()


def http(target: str, body: object = None, method: str | None = None) -> str:
    """Returns the body of the response, whatever its status, or else the error."""
    request = urllib.request.Request(target, None if body is None else json.dumps(body).encode(), method=method)
    try:
        try:
            response = urllib.request.urlopen(request, timeout=3, context=ssl.create_default_context(cafile="ca.crt"))
        except urllib.error.HTTPError as refusal:
            response = refusal
        with response:
            return str(response.read().decode())
    except (OSError, HTTPException) as error:
        return repr(error)


def read_gateway(target: str) -> str:
    answer = http(f"{target}/v3/kv/range", {"key": "AA==", "range_end": "AA==", "serializable": True})
    return answer + "".join(str(base64.b64decode(value)) for value in re.findall(r'"value":"(.*?)"', answer))


def read_native(node: int, command: str) -> str:
    return run(f"{KONTIKI} --endpoints {address(node)} --timeout 2s -n etcd {command}", check=False)


PROBES: dict[str, Callable[[int], str]] = {
    "gateway": lambda node: read_gateway(url(node, "http")),
    "gateway with TLS": lambda node: read_gateway(url(node)),
    "gRPC with TLS": lambda node: run(f"etcdctl --endpoints {url(node)} --cacert ca.crt get --prefix /", check=False),
    "native get": lambda node: read_native(node, "get /rust/data"),
    "native scan": lambda node: read_native(node, "scan --level stale:60000"),
}
WATCHES = {f"watch-etcd-{node}": f"etcdctl --endpoints {url(node, 'http')} watch --prefix /" for node in NODES}
WATCHES |= {f"watch-native-{node}": f"{KONTIKI} --endpoints {address(node)} -n etcd watch --prefix /" for node in NODES}


class Stranger:
    """Polls every node in every way without credentials, and opens its watches again when they end."""

    def __init__(self) -> None:
        self.answers: dict[str, list[str]] = {way: [] for way in PROBES}
        self.done, self.opened = threading.Event(), 0
        self.threads = [threading.Thread(target=self.poll, args=(way,), daemon=True) for way in PROBES]
        self.threads.append(threading.Thread(target=self.watch, daemon=True))
        for thread in self.threads:
            thread.start()

    def watch(self) -> None:
        while not self.done.is_set():
            for name, command in WATCHES.items():
                if name not in processes or processes[name].poll() is not None:
                    spawn(name, command.split())
                    self.opened += 1
            self.done.wait(2)

    def poll(self, way: str) -> None:
        while not self.done.wait(0.1 if "gateway" in way else 1):
            self.answers[way] += [PROBES[way](node) for node in NODES]

    def check(self) -> None:
        require(all(thread.is_alive() for thread in self.threads), "a probe of the stranger has crashed")
        self.done.set()
        for thread in self.threads:
            thread.join()
        for name in WATCHES:
            stop(name)
            require(MARK not in log(name), f"the stranger has read a key: {name}.log")
        for way, answers in self.answers.items():
            Path(f"stranger-{way}.log").write_text("".join(f"{count} {answer}\n" for answer, count in Counter(answers).items()))
            require(not any(MARK in answer for answer in answers), f"the stranger has read a key: {way}")
        counts = ", ".join(f"{way} {len(answers)}" for way, answers in self.answers.items())
        print(f"         the stranger got no key from {self.opened} watches and these attempts: {counts}")


def play(name: str) -> str:
    """Lets a client play a round, and checks its report. Returns the report if the round failed."""
    client, value = processes[name], f"{MARK}-{secrets.token_hex(4)}"
    assert client.stdin and client.stdout
    require(client.poll() is None, f"{name} has exited")
    print(value, file=client.stdin, flush=True)
    require(select.select([client.stdout], [], [], 30)[0], f"{name} does not answer")
    report: str = client.stdout.readline().strip()
    require("allowed" not in report, f"{name} has read outside its prefix")
    if not (report.startswith("ok ") and "permission denied" in report):
        print(f"         ({name} {report[:150]})")
        possible[name].add(value)
        return f"{name} {report}"
    previous, watched, lease = report.split()[1:4]
    require(previous in possible[name] and watched == value, f"{name} wrote {possible[name]} and then {value}: {report}")
    require(leases.setdefault(name, lease) == lease, f"{name} has lost its lease: {report}")
    possible[name] = {value}
    return ""


def failed_rounds() -> list[str]:
    return [report for report in map(play, CLIENTS) if report]


def start_clients(*nodes: int) -> None:
    for name, command in CLIENTS.items():
        environment = os.environ | {"PASSWORD": PASSWORDS[name]}
        spawn(name, [*command, *map(url, nodes)], env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        require(not play(name), f"the first round of {name} failed")
    print(f"         {', '.join(CLIENTS)} read, write, watch, hold their leases, and are refused outside their prefixes")


def start_patroni(member: int, *nodes: int) -> None:
    name, hosts = f"pg{member}", [url(node).removeprefix("https://") for node in nodes]
    rest, postgres = ({"listen": at, "connect_address": at} for at in (f"127.0.0.1:{port + member}" for port in (8000, 5430)))
    postgres |= {"data_dir": f"{Path.cwd()}/pg/{name}", "pgpass": f"{Path.cwd()}/pg/{name}.pass"}
    users = {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}}
    parameters = {"unix_socket_directories": "", "dynamic_shared_memory_type": "mmap", "fsync": "off"}
    store = {"hosts": hosts, "protocol": "https", "cacert": "ca.crt", "username": "patroni", "password": PASSWORDS["patroni"]}
    settings = {"scope": "pg", "name": name, "restapi": rest, "etcd3": store}
    settings["bootstrap"] = {"dcs": {"ttl": LEASE_SECONDS, "loop_wait": 2, "retry_timeout": 10}}
    settings["postgresql"] = postgres | {"authentication": users, "parameters": parameters}
    Path(f"{name}.yml").write_text(json.dumps(settings))
    spawn(name, ["patroni", f"{name}.yml"], user="nobody")


def patroni_problem(paused: bool = False) -> object:
    """Returns the members' states, unless pg1 leads on the first timeline, pg2 follows, and both have just reached the store."""
    answers = [http(f"http://127.0.0.1:{8000 + member}/patroni") for member in (1, 2)]
    states: list[Any] = [json.loads(answer) if answer.startswith("{") else {} for answer in answers]
    found = [(state.get("role"), state.get("timeline"), "pause" in state, "cluster_unlocked" in state) for state in states]
    is_recent = all(time.time() - state.get("dcs_last_seen", 0) < 5 for state in states)
    return not (is_recent and found == [("primary", 1, paused, False), ("replica", 1, paused, False)]) and answers


def pause_patroni(paused: bool) -> None:
    http("http://127.0.0.1:8001/config", {"pause": paused}, "PATCH")
    until(f"Patroni is {'paused' if paused else 'resumed'}, pg1 leads and pg2 follows", lambda: patroni_problem(paused))


def patroni_identity(node: int) -> object:
    """Returns what changes if Patroni forms a new cluster, loses its lock for a moment, or restarts the primary."""
    pairs = [json.loads(etcdctl(node, f"get -w json /service/pg/{key}", "patroni"))["kvs"][0] for key in ("initialize", "leader")]
    return [(pair["value"], pair["create_revision"]) for pair in pairs], Path("pg/pg1/postmaster.pid").read_text().split()[0]


def start_etcd() -> None:
    new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90"
    run(f"{new} -subj /CN=drill -keyout ca.key -out ca.crt -addext keyUsage=keyCertSign")
    for name in ("root", *(f"n{node}" for node in (ETCD, *NODES, RESTORED))):
        names = "" if name == "root" else "-addext subjectAltName=IP:127.0.0.1"
        run(f"{new} -subj /CN={name} -keyout {name}.key -out {name}.crt -CA ca.crt -CAkey ca.key {names} "
            "-addext basicConstraints=CA:FALSE")  # fmt: skip
    urls = f"--listen-client-urls {url(ETCD)} --advertise-client-urls {url(ETCD)}"
    spawn("etcd", f"etcd {urls} --cert-file n{ETCD}.crt --key-file n{ETCD}.key".split())
    until("etcd serves", lambda: "true" not in http(f"{url(ETCD)}/health"))
    etcdctl(ETCD, f"user add root:{PASSWORDS['root']}")
    etcdctl(ETCD, "user grant-role root root")
    for name, prefix in PREFIXES.items():
        etcdctl(ETCD, f"user add {name}:{PASSWORDS[name]}")
        etcdctl(ETCD, f"role add {name}")
        etcdctl(ETCD, f"role grant-permission {name} --prefix readwrite {prefix}")
        etcdctl(ETCD, f"user grant-role {name} {name}")
    etcdctl(ETCD, "auth enable")


def start_node(node: int) -> None:
    options = (
        f"--data n{node} --listen {address(node)} --memory 256MiB --tls-ca ca.crt --tls-cert n{node}.crt --tls-key n{node}.key"
    )
    options += f" --node-names n* --etcd {url(node)},{url(node, 'http')} --etcd-token-ttl {TOKEN_SECONDS}s --insecure"
    if node in NODES:
        options += f" --node-id {node} --members " + ",".join(f"{member}={address(member)}" for member in NODES)
    spawn(f"n{node}", [KONTIKI, "server", *options.split()])


def wait_ready(*nodes: int) -> None:
    until(f"the nodes {nodes} are ready", lambda: [n for n in nodes if http(f"{url(n)}/readyz").strip() != "ok"])


def move() -> None:
    command = f"{KONTIKI} {ADMIN} etcd import --from {url(ETCD)} --from-ca ca.crt"
    spawn("import", command.split(), env=os.environ | {"KONTIKI_FROM_USER": f"root:{PASSWORDS['root']}"})
    until("the import follows etcd", lambda: failed_rounds() or "you can switch now" not in log("import"))
    require(", ".join(sorted(PREFIXES)) in log("import"), "the import does not name the passwords to set again")
    for name in PREFIXES:
        command = f"etcdctl --endpoints {url(1)} --cacert ca.crt --user root:{PASSWORDS['root']} user passwd {name}"
        subprocess.run([*command.split(), "--interactive=false"], input=PASSWORDS[name].encode(), check=True, capture_output=True)
    # A paused Patroni leaves PostgreSQL and the lock alone when it stops.
    pause_patroni(True)
    require(not failed_rounds(), "a round failed while the import followed etcd")
    for name in (*CLIENTS, "pg1", "pg2"):
        stop(name, signal.SIGTERM)
    require(stop("import", signal.SIGINT) == 0, f"the import failed: {log('import')}")
    stop("etcd")
    print(f"         the import ends, and etcd is killed: {log('import').splitlines()[-1]}")
    for member in (1, 2):
        start_patroni(member, *NODES)
    start_clients(*NODES)
    until("Patroni runs on Kontiki", lambda: patroni_problem(paused=True))
    pause_patroni(False)


def check_tokens() -> None:
    def logins() -> float:
        series = r'^grpc_server_handled_total\{(?=.*"OK")(?=.*"Authenticate").*\} (\S+)'
        return sum(float(count) for node in NODES for count in re.findall(series, http(f"{url(node)}/metrics"), re.MULTILINE))

    failed_rounds()
    time.sleep(TOKEN_SECONDS + 2)
    for name in CLIENTS:
        before = logins()
        require(any(not play(name) for _ in range(5)), f"{name} does not recover from an expired token")
        require(logins() > before, f"{name} still uses an expired token")
    print("         the tokens expire, and every client logs in again")


def check_lost_nodes() -> None:
    (leader,) = (node for node in NODES if "\netcd_server_is_leader 1" in http(f"{url(node)}/metrics"))
    end = time.monotonic() + LEASE_SECONDS + 5
    for node in sorted(NODES, key=lambda node: node != leader):
        stop(f"n{node}")
        until(f"n{node} is killed, and the clients go on", failed_rounds)
        if node == leader:
            until("they outlast their leases without this leader", lambda: failed_rounds() or time.monotonic() < end, 2)
        until("Patroni goes on", patroni_problem)
        start_node(node)
        wait_ready(node)


def check_snapshot() -> None:
    etcdctl(1, "snapshot save etcd.db")
    run(f"{KONTIKI} backup verify etcd.db")
    run(f"{KONTIKI} restore --from etcd.db --data n{RESTORED}")
    start_node(RESTORED)
    until("the restored node is ready, and gives the stranger no key", restored_problem)
    require(etcdctl(RESTORED, "get --print-value-only /rust/data", "rust").strip() in possible["rust"], "a restored key differs")
    require("permission denied" in etcdctl(RESTORED, "get /node/data", "rust", check=False), "a restored role is too wide")


def restored_problem() -> bool:
    is_ready = http(f"{url(RESTORED)}/readyz").strip() == "ok"
    require(not any(MARK in probe(RESTORED) for probe in PROBES.values()), "the stranger has read a restored key")
    return not is_ready


def check_probes() -> None:
    """Shows that the stranger's means work, and that nothing but etcd's authentication has stopped them."""
    etcdctl(1, "auth disable")
    until("after `auth disable`, every probe reads", lambda: [(w, n) for w in PROBES for n in NODES if MARK not in PROBES[w](n)])
    Stranger()

    def silent_watches() -> list[str]:
        etcdctl(1, f"put /control {MARK}")
        return [name for name in WATCHES if MARK not in log(name)]

    until("and so does every watch", silent_watches)


def drill() -> None:
    start_etcd()
    Path("pg").mkdir()
    shutil.chown("pg", "nobody")
    start_patroni(1, ETCD)
    until("Patroni takes its lock in etcd", lambda: "pg1" not in etcdctl(ETCD, "get /service/pg/leader"))
    start_patroni(2, ETCD)
    until("its replica follows", patroni_problem)
    identity = patroni_identity(ETCD)
    for node in NODES:
        start_node(node)
    wait_ready(*NODES)
    stranger = Stranger()
    start_clients(ETCD)
    move()
    check_tokens()
    check_lost_nodes()
    require(patroni_identity(1) == identity, "Patroni has lost its cluster, its lock or its primary")
    print("         Patroni has the same cluster, lock and primary as on etcd")
    check_snapshot()
    stranger.check()
    check_probes()


def main() -> None:
    if sys.argv[1:] == [ISOLATED] and os.getpid() == 1:
        run("ip link set lo up")
        try:
            drill()
        except DrillError as error:
            sys.exit(f"FAILED: {error}")
        return
    if missing := [tool for tool in TOOLS if not shutil.which(tool)]:
        sys.exit(f"not in PATH: {', '.join(missing)}; see the top of {__file__}")
    require_program()
    if os.geteuid():
        sys.exit("run this drill as root")
    folder = tempfile.mkdtemp(prefix="kontiki-etcd-move-")
    os.chmod(folder, 0o711)
    # The user's own settings may name a real cluster or a proxy.
    environment = {name: os.environ.get(name, "") for name in ("PATH", "NODE_PATH")} | {"KONTIKI_BIN": KONTIKI}
    # The drill is the first process of its namespace, so all others end with it.
    isolate = ["unshare", "--net", "--ipc", "--pid", "--mount-proc", "--kill-child", sys.executable, "-u"]
    if subprocess.run([*isolate, Path(__file__).resolve(), ISOLATED], cwd=folder, env=environment, umask=0o022).returncode:
        sys.exit(f"The logs are in {folder}")
    shutil.rmtree(folder)
    print("passed")


if __name__ == "__main__":
    main()
