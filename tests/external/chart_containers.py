"""Runs containers as plain processes, for tests/external/chart_drill.py.

Each has a network namespace with a new address on a private bridge, an unprivileged user, and a root directory that it cannot
write to. That directory holds the program, a shell, their libraries, a hosts file and the container's volumes.
Nothing is unmounted, so use this only within `chart.isolated`.
"""

import http.client
import itertools
import os
import re
import shutil
import subprocess
import threading
import time
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from chart import failure, run
from harness import PROGRAM, DrillError

SUBNET = "10.244.0"
SUBNET_V6 = "fd00:244:"
TICK_SECONDS = 0.1
# The kubelet waits longer.
BACK_OFF_SECONDS = 1
# A variable with this value gets the address of its container.
OWN_ADDRESS = "status.podIPs"


@dataclass(frozen=True)
class Probe:
    """A command to run in the container, or the port and path of an HTTP request. Times are in seconds."""

    action: list[str] | tuple[int, str]
    delay: float
    period: float
    timeout: float
    successes: int
    failures: int


@dataclass(frozen=True)
class Spec:
    """What a pod or a Compose service says about its container."""

    command: list[str]
    env: dict[str, str]
    user: int
    # The first is the primary group.
    groups: list[int]
    mounts: dict[str, Path]
    grace_seconds: float
    readiness: Probe
    liveness: Probe | None = None
    # The command and the variables of each init container.
    init: tuple[tuple[list[str], dict[str, str]], ...] = ()
    is_ipv6: bool = False
    # Whether PATH leads to the shell and its tools.
    has_shell: bool = False


def volume_folder(name: str, user: int, group: int, mode: int) -> Path:
    """Returns a directory with this owner and mode. If it exists, it keeps its contents."""
    volume = Path("volumes", name).resolve()
    volume.mkdir(parents=True, exist_ok=True)
    os.chown(volume, user, group)
    volume.chmod(mode)
    return volume


class Host:
    """The bridge, the names and the image that all containers share."""

    def __init__(self) -> None:
        os.umask(0o022)
        self.numbers = itertools.count(2)
        # Without a hardware address of its own, a bridge takes that of a port, and changes it when the port goes.
        run("ip", "link", "add", "name", "pods", "address", "02:00:00:00:00:01", "type", "bridge")
        run("ip", "address", "add", f"{SUBNET}.1/24", "dev", "pods")
        run("ip", "address", "add", f"{SUBNET_V6}:1/64", "dev", "pods", "nodad")
        run("ip", "link", "set", "dev", "pods", "up")

        self.image = Path("image").resolve()
        tools = {f"/bin/{tool}": str(shutil.which(tool)) for tool in ("sh", "sleep", "mv")}
        libraries = {os.path.normpath(path) for path in re.findall(r"(/\S+) \(0x", run("ldd", PROGRAM, *tools.values()))}
        self.env = {"PATH": "/usr/local/bin", "LD_LIBRARY_PATH": ":".join({os.path.dirname(path) for path in libraries})}
        files = {path: path for path in [*libraries, "/dev/null", "/dev/urandom"]}
        for target, source in {**files, **tools, "/usr/local/bin/kontiki": str(PROGRAM)}.items():
            inside = self.image / target.lstrip("/")
            inside.parent.mkdir(parents=True, exist_ok=True)
            inside.touch()
            run("mount", "--bind", source, inside)
        for folder in ("etc", "proc"):
            (self.image / folder).mkdir(exist_ok=True)
        run("mount", "--bind", "/proc", self.image / "proc")
        (self.image / "etc/nsswitch.conf").write_text("hosts: files\n")
        self.names = {"localhost": "127.0.0.1"}
        self.write_names()

    def write_names(self) -> None:
        new = self.image / "etc/hosts.new"
        new.write_text("".join(f"{address} {name}\n" for name, address in self.names.items()))
        new.replace(self.image / "etc/hosts")


class Sandbox:
    """The network and the root directory of a container. Its name resolves until it is removed."""

    def __init__(self, host: Host, name: str, spec: Spec) -> None:
        number = next(host.numbers)
        self.host, self.name, self.spec = host, name, spec
        self.address, self.link = f"{SUBNET_V6}:{number}" if spec.is_ipv6 else f"{SUBNET}.{number}", f"veth{number}"
        self.endpoint = f"[{self.address}]:7601" if spec.is_ipv6 else f"{self.address}:7601"
        self.env = self.environment(spec.env)

        root = Path("sandboxes", str(number)).resolve()
        root.mkdir(parents=True)
        run("mount", "--rbind", host.image, root)
        for target, source in spec.mounts.items():
            inside = root / target.lstrip("/")
            inside.mkdir(parents=True, exist_ok=True)
            run("mount", "--bind", source, inside)

        network = root.with_suffix(".net")
        network.touch()
        run("unshare", f"--net={network}", "true")
        run("ip", "link", "add", "name", self.link, "type", "veth", "peer", "name", "eth0", "netns", network)
        run("ip", "link", "set", "dev", self.link, "master", "pods", "up")
        address = f"{self.address}/64 nodad" if spec.is_ipv6 else f"{self.address}/24"
        setup = f"link set dev lo up\naddress add {address} dev eth0\nlink set dev eth0 up\n"
        run("nsenter", f"--net={network}", "ip", "-batch", "-", given=setup)

        # Neither tool forks, so signals reach the program. They are not in the container's PATH.
        nsenter, chroot = (str(shutil.which(tool)) for tool in ("nsenter", "chroot"))
        user = [f"--userspec={spec.user}:{spec.groups[0]}", f"--groups={','.join(map(str, spec.groups))}"]
        self.enter = [nsenter, f"--net={network}", chroot, *user, str(root)]
        host.names[name] = self.address
        host.write_names()

    def environment(self, env: dict[str, str]) -> dict[str, str]:
        image = self.host.env | ({"PATH": "/usr/local/bin:/bin"} if self.spec.has_shell else {})
        return {**image, **{name: self.address if value == OWN_ADDRESS else value for name, value in env.items()}}

    def execute(self, *command: str) -> str:
        """Runs a command as `kubectl exec` does."""
        return run(*self.enter, *command, env=self.env)

    def get(self, port: int, path: str, timeout: float) -> str:
        try:
            with closing(http.client.HTTPConnection(self.address, port, timeout=timeout)) as connection:
                connection.request("GET", path)
                response = connection.getresponse()
                body = response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            raise DrillError(f"{path}: {error!r}") from error
        if response.status >= 400:
            raise DrillError(f"{path}: {response.status} {body.strip()}")
        return body

    def remove(self) -> None:
        """Packets to the old address are dropped from now on."""
        run("ip", "link", "delete", "dev", self.link)
        del self.host.names[self.name]
        self.host.write_names()


class Prober:
    """The state of one probe during one run of a container."""

    def __init__(self, sandbox: Sandbox, probe: Probe, problem: str) -> None:
        self.sandbox, self.probe = sandbox, probe
        # Empty while the probe counts as passed.
        self.problem = problem
        self.due = time.monotonic() + probe.delay
        self.successes = self.failures = 0

    def attempt(self) -> None:
        action, since = self.probe.action, time.monotonic()
        if isinstance(action, tuple):
            self.sandbox.get(action[0], action[1], self.probe.timeout)
        else:
            self.sandbox.execute(*action)
        if time.monotonic() - since > self.probe.timeout:
            raise DrillError(f"{action} took more than {self.probe.timeout} s")

    def tick(self) -> None:
        if time.monotonic() < self.due:
            return
        self.due = time.monotonic() + self.probe.period
        found = failure(self.attempt)
        self.successes, self.failures = (0, self.failures + 1) if found else (self.successes + 1, 0)
        if self.successes >= self.probe.successes or self.failures >= self.probe.failures:
            self.problem = found


class Container(Sandbox):
    """A process that is probed, and started again when it exits."""

    def __init__(self, host: Host, name: str, spec: Spec) -> None:
        super().__init__(host, name, spec)
        self.unready = "it is starting"
        # Why the liveness probe has failed, if it ever has. The kubelet would restart the container, but the drill fails.
        self.unlive = ""
        self.deleted = threading.Event()
        self.log = Path(f"{name.split('.')[0]}.log")
        self.init = list(spec.init)
        self.process = self.spawn()
        self.supervisor = threading.Thread(target=self.supervise, daemon=True)
        self.supervisor.start()

    def spawn(self) -> subprocess.Popen[bytes]:
        command, env = self.init[0] if self.init else (self.spec.command, self.spec.env)
        with self.log.open("ab") as log:
            return subprocess.Popen(
                [*self.enter, *command], env=self.environment(env), stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def supervise(self) -> None:
        while self.init:
            if self.deleted.wait(BACK_OFF_SECONDS):
                return
            if (code := self.process.poll()) is not None:
                self.init = self.init if code else self.init[1:]
                self.process = self.spawn()
        while True:
            readiness = Prober(self, self.spec.readiness, self.unready)
            liveness = Prober(self, self.spec.liveness, "") if self.spec.liveness else None
            while self.process.poll() is None and not self.deleted.wait(TICK_SECONDS):
                readiness.tick()
                self.unready = readiness.problem
                if liveness:
                    liveness.tick()
                    self.unlive = self.unlive or liveness.problem
            self.unready = f"it has exited with {self.process.returncode}"
            if self.deleted.wait(BACK_OFF_SECONDS):
                return
            self.process = self.spawn()

    def delete(self, *, crash: bool = False) -> int:
        """Stops the container, which must not take its whole grace period, and returns its exit code."""
        self.deleted.set()
        self.supervisor.join()
        if crash:
            self.process.kill()
        else:
            self.process.terminate()
        try:
            code = self.process.wait(self.spec.grace_seconds)
        except subprocess.TimeoutExpired as error:
            raise DrillError(f"{self.name} has not stopped within {self.spec.grace_seconds} s") from error
        self.remove()
        return code
