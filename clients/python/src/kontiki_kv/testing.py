"""Starts real nodes for tests. The program is `KONTIKI_BIN`, or else `kontiki` in `PATH`."""

import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from . import AmbiguousError, Batch, Client, UnavailableError
from ._clock import monotonic

__all__ = ["Node", "start_node"]

_TIMEOUT = 120
# Runs a command, and kills its process group once standard input is closed. That happens however this process ends.
_TETHER = 'exec 3<&0 </dev/null; (read -r _ <&3; kill -KILL 0) & exec "$@" 3<&-'


def _program() -> str:
    name = os.environ.get("KONTIKI_BIN") or "kontiki"
    if found := shutil.which(name):
        return os.path.abspath(found)
    raise FileNotFoundError(f"the program {name!r} was not found; install it, or set KONTIKI_BIN to its path")


def _environment() -> dict[str, str]:
    """Omits the user's settings, which may name a real cluster."""
    return {name: value for name, value in os.environ.items() if not name.startswith("KONTIKI_")}


@contextmanager
def _reserve_address() -> Iterator[str]:
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{holder.getsockname()[1]}"
        # Linux lets the server listen on a port that is held in this way, and assigns the port to no other socket.
        if sys.platform != "linux":
            holder.close()
        yield address


@contextmanager
def _run_tethered(command: list[str], log: Path) -> Iterator["subprocess.Popen[bytes]"]:
    ours, theirs = socket.socketpair()
    with ours:
        with theirs, log.open("wb") as output:
            command = ["/bin/sh", "-c", _TETHER, "sh", *command]
            process = subprocess.Popen(
                command, env=_environment(), stdin=theirs.fileno(), stdout=output, stderr=output, start_new_session=True
            )
        try:
            yield process
        finally:
            process.kill()
            process.wait()


class Node:
    """A running node, which clients reach at `address`."""

    def __init__(self, address: str) -> None:
        self.address = address

    def run(self, *args: str) -> str:
        """Runs a `kontiki` command against the node, and returns its output. Raises `RuntimeError` if it fails."""
        command = [_program(), "--endpoints", self.address, "--timeout", f"{_TIMEOUT}s", *args]
        done = subprocess.run(command, env=_environment(), stdin=subprocess.DEVNULL, capture_output=True, text=True)
        if done.returncode:
            raise RuntimeError(f"`kontiki {' '.join(args)}` exited with {done.returncode}: {done.stderr}")
        return done.stdout


@contextmanager
def start_node(*args: str) -> Iterator[Node]:
    """Runs an empty single-node cluster without TLS on a free port of loopback. `args` go to `kontiki server`."""
    with TemporaryDirectory(prefix="kontiki-") as folder, _reserve_address() as address:
        command, log = [_program(), "server", "--data", f"{folder}/data", "--listen", address, *args], Path(folder, "log")
        with _run_tethered(command, log) as server:
            deadline = monotonic() + _TIMEOUT
            with Client(address, timeout=2) as client:
                while True:
                    with suppress(UnavailableError, AmbiguousError):
                        client.write(Batch().if_absent("ready"))
                        break
                    if server.poll() is not None or monotonic() > deadline:
                        raise RuntimeError(f"the node did not start; its log is:\n{log.read_text()}")
            yield Node(address)
