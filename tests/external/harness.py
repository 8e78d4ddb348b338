"""What the drills share: the program under test, checks, and processes that end with the drill."""

import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PROGRAM = Path(os.environ.get("KONTIKI_BIN") or ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "debug/kontiki").resolve()
PATIENCE_SECONDS = 90
NODES = (1, 2, 3)
# The argument with which a drill starts itself again in namespaces of its own.
ISOLATED = "--isolated"


class DrillError(Exception):
    """A check has failed."""


def require(condition: object, problem: str) -> None:
    if not condition:
        raise DrillError(problem)


def until(what: str, problem: Callable[[], object], every: float = 0.5) -> None:
    """Waits until `problem` returns a false value, and prints how long that took."""
    since = time.monotonic()
    while found := problem():
        require(time.monotonic() - since <= PATIENCE_SECONDS, f"not within {PATIENCE_SECONDS} s: {what}: {found}")
        time.sleep(every)
    print(f"{time.monotonic() - since:5.1f} s  {what}", flush=True)


def require_program() -> None:
    if not PROGRAM.is_file():
        sys.exit(f"there is no {PROGRAM}; run 'make build', or set KONTIKI_BIN")


def address(node: int) -> str:
    """Returns a fixed address, for drills that have a network of their own."""
    return f"127.0.0.1:{7600 + node}"


@contextmanager
def drill_folder(name: str, *failures: type[Exception]) -> Iterator[Path]:
    """Yields an empty folder, and prints the drill's result. After a failure, the folder stays and the script exits."""
    require_program()
    folder = Path(tempfile.mkdtemp(prefix=f"kontiki-{name}-"))
    expected: tuple[type[Exception], ...] = (DrillError, subprocess.TimeoutExpired, *failures)
    try:
        yield folder
    except expected as error:
        sys.exit(f"FAILED: {error}\nThe logs are in {folder}")
    shutil.rmtree(folder)
    print("passed")


class Processes(ExitStack):
    """The processes of a drill. They are killed when it ends."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.folder = folder
        # The user's other settings may name a real cluster, bucket or collector, or a proxy.
        self.plain = {name: os.environ[name] for name in ("PATH", "LD_LIBRARY_PATH") if name in os.environ}
        self.plain["HOME"] = str(folder)
        self.environment = dict(self.plain)
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def reserve_address(self) -> str:
        """Holds a port on which Linux still lets a server listen."""
        holder = self.enter_context(socket.socket())
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{holder.getsockname()[1]}"

    def spawn(self, name: str, *command: str, env: dict[str, str] | None = None) -> subprocess.Popen[bytes]:
        with (self.folder / f"{name}.log").open("ab") as log:
            # The child keeps ignoring SIGXFSZ as Python does, so that a limit on file sizes causes errors instead of killing it.
            child = self.processes[name] = subprocess.Popen(
                command, cwd=self.folder, env=env or self.environment, stdout=log, stderr=log, restore_signals=False
            )
        self.callback(child.wait)
        self.callback(child.kill)
        return child

    def run(self, *args: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Runs a `kontiki` command, and appends its standard error to commands.log."""
        command = [str(PROGRAM), *args]
        done = subprocess.run(command, cwd=self.folder, env=self.environment, capture_output=True, text=True, timeout=300)
        with (self.folder / "commands.log").open("a") as log:
            log.write(done.stderr)
        require(not (check and done.returncode), f"`kontiki {' '.join(args)}` exited with {done.returncode}: {done.stderr}")
        return done
