"""Hosts in network namespaces that only wire.c joins, so that TCP itself sees the links. No packet can leave them."""

import ctypes
import fcntl
import itertools
import os
import struct
import subprocess
from pathlib import Path

from harness import NODES, require

# The drill's own host. Its links are never slowed, so a caller is always beside the node that it calls.
CALLER = 4
CLONE_NEWNET = 0x4000_0000
TUNSETIFF = 0x4004_54CA
IFF_TUN_NO_PI = 0x1001


def ip(host: int) -> str:
    return f"10.77.0.{host}"


def create_host(host: int) -> int:
    """Moves this thread into a new namespace, and returns the descriptor of its TUN device."""
    require(ctypes.CDLL(None).unshare(CLONE_NEWNET) == 0, "no network namespace can be created; run the drill as root")
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", b"wan", IFF_TUN_NO_PI))

    # Cubic is Linux's default, and fills a router's queue.
    commands = f"""link set lo up
        address add {ip(host)}/32 dev wan
        link set wan up txqueuelen 10000
        route add {ip(0)}/24 dev wan congctl cubic
    """
    subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True)
    return device


class Network:
    """Create it before any other thread, because only later threads are on the caller's host. It ends with this process."""

    def __init__(self, folder: Path) -> None:
        require(len(os.listdir("/proc/self/task")) == 1, "a thread would stay outside the drill's network")
        program = folder / "wire"
        subprocess.run(["cc", "-O1", "-o", program, Path(__file__).with_name("wire.c")], check=True)

        devices = []
        self.namespaces = {}
        for host in (*NODES, CALLER):
            devices.append(create_host(host))
            self.namespaces[host] = os.open("/proc/self/ns/net", os.O_RDONLY)

        # A real link does not slow down when the processors are busy.
        command = ["nice", "-n", "-10", str(program), *map(str, devices)]
        self.wire = subprocess.Popen(command, pass_fds=devices, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def on(self, host: int) -> list[str]:
        """Returns the prefix that runs a command on a host."""
        return ["nsenter", f"--net=/proc/{os.getpid()}/fd/{self.namespaces[host]}"]

    def link(self, one: int, other: int, round_trip_ms: float, jitter_ms: float = 0, mbit: float = 0) -> None:
        for sender, receiver in (one, other), (other, one):
            self.ask(f"link {sender} {receiver} {round_trip_ms / 2} {jitter_ms / 2} {mbit}")

    def link_all(self, round_trip_ms: float, jitter_ms: float = 0, mbit: float = 0) -> None:
        for one, other in itertools.combinations(NODES, 2):
            self.link(one, other, round_trip_ms, jitter_ms, mbit)

    def isolate(self, node: int) -> None:
        for other in NODES:
            self.link(node, other, -1)

    def sent_bytes(self) -> int:
        """Returns the size of all IP packets between nodes so far."""
        return sum(self.ask(f"count {sender} {receiver}") for sender, receiver in itertools.permutations(NODES, 2))

    def ask(self, command: str) -> int:
        assert self.wire.stdin and self.wire.stdout
        print(command, file=self.wire.stdin, flush=True)
        return int(self.wire.stdout.readline())
