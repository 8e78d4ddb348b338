"""Three real nodes behind a proxy. The runner reaches them directly. So do the other nodes, unless one is to be cut off."""

import asyncio
import shutil
import subprocess
import time
from contextlib import ExitStack, closing

from kontiki_kv import Client, aio
from kontiki_kv._connection import OPEN_SESSION
from kontiki_kv._proto import kv_pb2
from kontiki_kv.testing import _environment, _program, _reserve_address
from proxy import Proxy

PATIENCE = 120
"""The seconds that anything may take. Only a failing case waits that long."""


def until(check, what):
    deadline = time.monotonic() + PATIENCE
    while not (result := check()):
        assert time.monotonic() < deadline, f"waited in vain until {what}"
        time.sleep(0.02)
    return result


class Cluster(ExitStack):
    def __init__(self, folder, *, can_cut=False):
        super().__init__()
        self.folder, self.servers = folder, {}
        self.nodes = [self.enter_context(_reserve_address()) for _ in range(3)]
        self.environment = _environment()
        self.proxy = Proxy(self.nodes)
        self.callback(self.proxy.close)
        self.peers = self.enter_context(closing(Proxy(self.nodes, can_cut=True))) if can_cut else None
        self.advertised = self.peers.addresses if can_cut else {node: node for node in self.nodes}
        self.callback(self.wipe)
        self.direct = self.enter_context(Client(self.nodes, timeout=PATIENCE))

    def command(self, *args):
        return [_program(), "--endpoints", ",".join(self.nodes), "--timeout", f"{PATIENCE}s", *args]

    def run(self, *args):
        """Runs a command, and repeats it while the cluster is unavailable or the outcome is unknown."""

        def attempt():
            done = subprocess.run(self.command(*args), env=self.environment, cwd=self.folder, capture_output=True, text=True)
            assert done.returncode in (0, 3, 4), f"kontiki {args}: {done.stderr}"
            return done.returncode == 0 and done

        return until(attempt, f"kontiki {args} succeeds").stdout.strip()

    def start(self, *nodes):
        members = ",".join(f"{number}={node}" for number, node in enumerate(self.advertised.values(), 1))
        for node in nodes:
            number = self.nodes.index(node) + 1
            args = f"server --data n{number} --node-id {number} --listen {node} --advertise {self.advertised[node]}".split()
            args += ["--members", members]
            self.servers[node] = subprocess.Popen([_program(), *args], env=self.environment, cwd=self.folder)

    def create(self):
        self.start(*self.nodes)
        self.await_redundancy()

    def await_redundancy(self):
        """Waits until any one node can fail."""
        for number in "123":
            command = self.command("node", "can-stop", number)
            until(
                lambda command=command: subprocess.run(command, env=self.environment, capture_output=True).returncode == 0,
                f"n{number} can stop",
            )

    def kill(self, node):
        self.servers[node].kill()
        self.servers.pop(node).wait()

    def wipe(self):
        for node in list(self.servers):
            self.kill(node)
        for data in self.folder.glob("n[123]"):
            shutil.rmtree(data)

    def split(self, key):
        self.run("partition", "split", "--at", key)

    def value(self, key):
        row = self.direct.get(key)
        return row and row.value.decode()

    def expire_sessions(self, key):
        """Fills the session table of the key's partition with new sessions, which evicts all others."""

        async def fill():
            async with aio.Client(self.nodes, timeout=PATIENCE) as client:

                def open_session():
                    request = kv_pb2.OpenSessionRequest(key=key.encode())
                    return client._scope.connection.call(OPEN_SESSION, request, client._scope.deadline())

                for _ in range(0, (await open_session()).limits.sessions_max, 128):
                    await asyncio.gather(*(open_session() for _ in range(128)))

        asyncio.run(fill())
        self.direct = self.enter_context(Client(self.nodes, timeout=PATIENCE))  # The runner's own session is gone too.
