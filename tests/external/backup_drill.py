#!/usr/bin/env python3
"""Lets three real nodes take scheduled backups to SeaweedFS under writes and faults, and then restores every backup that is kept.

Each restored backup must equal the cluster's state at its version, and hold exactly the acknowledged writes up to that version.
No log may contain a credential. The drill runs in a network namespace of its own that has only loopback.

KONTIKI_BIN names the program (default: the one of the dev profile). `weed`, `curl`, `unshare` and `ip` must be in PATH.
"""

import json
import os
import random
import re
import secrets
import shutil
import signal
import subprocess
import sys
import threading
import time
import urllib.request
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from harness import ISOLATED, NODES, PATIENCE_SECONDS, PROGRAM, DrillError, Processes, address, drill_folder, until

BUCKET = "drill"
LOCATION = f"s3://{BUCKET}/nightly"
KEEP = 3
SCHEDULE = ("--backup-to", LOCATION, "--backup-every", "3s", "--backup-full-every", "9s", "--backup-keep", str(KEEP))
# A full backup of these rows is larger than one chunk, so it is a multipart upload.
ROWS, ROW_BYTES = 1200, 10_000
LOG = "debug,openraft=error,h2=info,tower=info,kontiki_backup=trace,object_store=trace,reqwest=trace,hyper_util=trace"


class Drill(Processes):
    """Three nodes and SeaweedFS."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.key_id, self.secret_key = secrets.token_hex(10), secrets.token_hex(20)
        # SeaweedFS names sockets in /tmp after its ports, so they must differ from those of any other instance.
        first_port = random.randrange(20_000, 22_000, 4)
        self.ports = dict(zip(("master", "volume", "filer", "s3"), range(first_port, first_port + 4), strict=True))
        for service, port in self.ports.items():
            self.callback(Path(f"/tmp/seaweedfs-{service}-grpc-{port + 10_000}.sock").unlink, missing_ok=True)
        self.endpoint = f"http://127.0.0.1:{self.ports['s3']}"
        self.environment = self.plain | {
            "KONTIKI_ENDPOINTS": ",".join(map(address, NODES)),
            "AWS_ACCESS_KEY_ID": self.key_id,
            "AWS_SECRET_ACCESS_KEY": self.secret_key,
            "AWS_ENDPOINT_URL": self.endpoint,
        }

    def kill(self, name: str) -> None:
        self.processes[name].kill()
        self.processes.pop(name).wait()

    def run(self, *args: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        return super().run("--output", "json", *args, check=check)

    def start_s3(self, *more: str) -> None:
        credentials = [{"accessKey": self.key_id, "secretKey": self.secret_key}]
        identity = {"name": "drill", "credentials": credentials, "actions": ["Admin", "Read", "Write", "List", "Tagging"]}
        (self.folder / "identities.json").write_text(json.dumps({"identities": [identity]}))
        (self.folder / "s3").mkdir(exist_ok=True)
        options = (
            "server -dir=s3 -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -master.electionTimeout=1s "
            "-master.volumeSizeLimitMB=256 -volume.max=32 -volume.minFreeSpace=0 -filer -filer.localSocket=filer.sock "
            "-s3 -s3.port.iceberg=0 -s3.iam=false -s3.localSocket=s3.sock -s3.config=identities.json"
        )
        ports = [f"-{service}.port={port}" for service, port in self.ports.items()]
        self.spawn("weed", "weed", *options.split(), *ports, *more, env=self.plain)
        until("SeaweedFS serves the bucket", self.create_bucket)

    def create_bucket(self) -> str:
        """Creates the bucket unless it exists. Returns what went wrong, if anything."""
        command = ["curl", "-q", "--silent", "--max-time", "5", "--config", "-", "--request", "PUT", "--output", "/dev/null"]
        command += ["--aws-sigv4", "aws:amz:us-east-1:s3", "--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]
        command += ["--write-out", "%{http_code}", f"{self.endpoint}/{BUCKET}"]
        user = f'user = "{self.key_id}:{self.secret_key}"\n'
        status = subprocess.run(command, input=user, env=self.plain, capture_output=True, text=True).stdout
        return "" if status in ("200", "409") else f"the status is {status}"

    def start(self, node: int, schedule: tuple[str, ...] = SCHEDULE) -> None:
        members = ",".join(f"{member}={address(member)}" for member in NODES)
        args = f"server --data n{node} --node-id {node} --listen {address(node)} --members {members} --log {LOG}"
        args += f" --http 127.0.0.1:{7610 + node} --memory 256MiB --boundaries churn/5,row/0600"
        self.spawn(f"n{node}", str(PROGRAM), *args.split(), *schedule)

    def log(self, node: int) -> str:
        return (self.folder / f"n{node}.log").read_text(errors="replace")

    def node_in_full_backup(self) -> int:
        """Returns the elected node, as soon as it has begun its next full backup."""
        found: list[int] = []
        with ExitStack() as files:
            logs = {node: files.enter_context((self.folder / f"n{node}.log").open("rb")) for node in NODES}
            for log in logs.values():
                log.seek(0, os.SEEK_END)

            def is_waiting() -> bool:
                found.extend(node for node, log in logs.items() if b"taking a full backup" in log.read())
                return not found

            until("a full backup begins", is_waiting, every=0.02)
        # Vary the step that a fault hits.
        time.sleep(random.uniform(0, 0.6))
        return found[0]

    def backups(self) -> list[dict[str, Any]]:
        backups: list[dict[str, Any]] = json.loads(self.run("backup", "list", LOCATION).stdout)["backups"]
        return backups

    def put(self, key: str, value: str) -> int | None:
        """Returns the version of the write, if it is acknowledged."""
        done = self.run("put", key, value, check=False)
        return None if done.returncode else int(json.loads(done.stdout)["version"])

    def expect_backup(self, what: str, full: bool = False) -> int:
        """Waits for a whole backup that includes a new write, and returns its version."""
        written: list[int | None] = [None]
        found: list[int] = []

        def is_missing() -> object:
            written[0] = written[0] or self.put("marker", what)
            listed = self.run("backup", "list", LOCATION, check=False)
            if listed.returncode or not written[0]:
                return listed.stderr or "the cluster takes no write"
            whole = [backup for backup in json.loads(listed.stdout)["backups"] if backup["whole"]]
            versions = [int(backup["version"]) for backup in whole if not full or backup["after"] is None]
            found.extend(version for version in versions if version >= (written[0] or 0))
            return not found

        until(f"{what}: a new {'full ' if full else ''}backup is whole", is_missing)
        return found[0]

    def last_backup_seconds(self, node: int) -> float:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://127.0.0.1:{7610 + node}/metrics", timeout=PATIENCE_SECONDS) as response:
            found = re.search(r"^kontiki_last_backup_timestamp_seconds (\S+)$", response.read().decode(), re.MULTILINE)
        return float(found[1]) if found else 0

    def rows(self, *options: str) -> dict[str, str]:
        lines = self.run("--timeout", "60s", "scan", *options).stdout.splitlines()
        return {row["key"]: row["value"] for row in map(json.loads, lines) if "key" in row}


class Writer(threading.Thread):
    """Writes new keys, and overwrites and deletes others, until it is told to stop."""

    def __init__(self, drill: Drill) -> None:
        super().__init__(daemon=True)
        self.drill = drill
        self.stopping = threading.Event()
        self.acknowledged: dict[str, int] = {}

    def run(self) -> None:
        number = 0
        while not self.stopping.wait(0.05):
            number += 1
            if version := self.drill.put(f"new/{number}", str(number)):
                self.acknowledged[f"new/{number}"] = version
            self.drill.put(f"churn/{number % 10}", str(number))
            self.drill.run("delete", random.choice([f"churn/{number % 7}", f"row/{number % 200:04}"]), check=False)

    def stop(self) -> None:
        self.stopping.set()
        self.join()


def inject_faults(drill: Drill) -> None:
    drill.expect_backup("the cluster is healthy", full=True)

    node = drill.node_in_full_backup()
    drill.kill(f"n{node}")
    seconds = (drill.expect_backup(f"n{node} is killed") >> 16) // 1000
    others = [other for other in NODES if other != node]
    until("both other nodes report that backup", lambda: [one for one in others if drill.last_backup_seconds(one) < seconds])
    drill.start(node)

    node = drill.node_in_full_backup()
    drill.processes[f"n{node}"].send_signal(signal.SIGSTOP)
    # Its unfinished backup is removed meanwhile.
    drill.expect_backup(f"n{node} is frozen", full=True)
    drill.processes[f"n{node}"].send_signal(signal.SIGCONT)
    drill.expect_backup(f"n{node} continues")

    drill.node_in_full_backup()
    retries = sum(drill.log(one).count("a request to") for one in NODES)
    drill.kill("weed")
    until("a request is retried", lambda: sum(drill.log(one).count("a request to") for one in NODES) == retries)
    drill.start_s3()
    drill.expect_backup("S3 is back")

    drill.node_in_full_backup()
    for node in NODES:
        drill.kill(f"n{node}")
    for node in NODES:
        drill.start(node)
    drill.expect_backup("all nodes were killed")
    drill.expect_backup("the faults are over")


def check_backups(drill: Drill, acknowledged: dict[str, int]) -> None:
    # Without a schedule, the location stays as it is.
    for node in NODES:
        drill.kill(f"n{node}")
    for node in NODES:
        drill.start(node, schedule=())
    until("the cluster serves without a schedule", lambda: drill.run("status", check=False).returncode)
    complete = [backup for backup in drill.backups() if "version" in backup or backup["problem"] != "it is unfinished"]
    if broken := [backup for backup in complete if not backup["whole"]]:
        raise DrillError(f"backups have a manifest, but are not whole: {broken}")
    # The last kill may have come between a full backup and the pruning after it.
    fulls = sum(backup["after"] is None for backup in complete)
    if not KEEP <= fulls <= KEEP + 1 or fulls == len(complete):
        raise DrillError(f"expected {KEEP} chains with incremental backups, and found {complete}")
    for backup in complete:
        since, version = time.monotonic(), int(backup["version"])
        restored = json.loads(drill.run("restore", "--from", LOCATION, "--at", backup["time"], "--data", "restored").stdout)
        if restored["backup"] != backup["directory"]:
            raise DrillError(f"--at {backup['time']} has chosen {restored['backup']} instead of {backup['directory']}")
        drill.spawn("restored", str(PROGRAM), "server", "--data", "restored", "--listen", address(9), env=drill.plain)
        found, expected = drill.rows("--endpoints", address(9)), drill.rows("--level", f"snapshot:{version}")
        drill.kill("restored")
        if differing := sorted(key for key in found.keys() | expected.keys() if found.get(key) != expected.get(key)):
            raise DrillError(f"{backup['directory']} differs from the state at its version in {differing[:10]}")
        if wrong := [key for key, written in acknowledged.items() if (key in found) != (written <= version)]:
            raise DrillError(f"{backup['directory']} does not end at its version: {wrong[:10]}")
        shutil.rmtree(drill.folder / "restored")
        print(f"{time.monotonic() - since:5.1f} s  {backup['directory']} restores {len(found)} rows", flush=True)


def check_credentials(drill: Drill) -> None:
    real_key = drill.secret_key
    drill.environment["AWS_SECRET_ACCESS_KEY"] = wrong_key = secrets.token_hex(20)
    refused = drill.run("--log", "trace", "backup", "list", LOCATION, check=False)
    if refused.returncode != 5:
        raise DrillError(f"a wrong key causes the exit code {refused.returncode}: {refused.stderr}")
    for name in [f"n{node}.log" for node in NODES] + ["commands.log"]:
        text = (drill.folder / name).read_text(errors="replace")
        if any(credential in text for credential in (drill.key_id, real_key, wrong_key)):
            raise DrillError(f"{name} contains a credential")
    print("         no log contains a credential", flush=True)


def main() -> None:
    if missing := [tool for tool in ("weed", "curl", "unshare", "ip") if not shutil.which(tool)]:
        sys.exit(f"not in PATH: {', '.join(missing)}; `weed` is the program of SeaweedFS")
    if sys.argv[1:] != [ISOLATED]:
        os.execvp("unshare", ["unshare", "--map-root-user", "--net", sys.executable, __file__, ISOLATED])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    links = json.loads(subprocess.run(["ip", "-json", "link", "show", "up"], check=True, capture_output=True).stdout)
    if any(link.get("ifname", "lo") != "lo" for link in links):
        sys.exit(f"this network has more than loopback; run the drill without {ISOLATED}")
    with drill_folder("backups") as folder, Drill(folder) as drill:
        drill.start_s3()
        for node in NODES:
            drill.start(node)
        until("the cluster serves", lambda: drill.run("status", check=False).returncode)
        rows = [{"key": f"row/{number:04}", "value": secrets.token_hex(ROW_BYTES // 2)} for number in range(ROWS)]
        (folder / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        drill.run("import", "rows.jsonl")
        writer = Writer(drill)
        writer.start()
        try:
            inject_faults(drill)
        finally:
            writer.stop()
        if len(writer.acknowledged) < 50:
            raise DrillError(f"only {len(writer.acknowledged)} writes were acknowledged")
        check_backups(drill, writer.acknowledged)
        check_credentials(drill)


if __name__ == "__main__":
    main()
