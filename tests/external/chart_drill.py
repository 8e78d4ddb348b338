#!/usr/bin/env python3
"""Runs the pods of the rendered Helm chart, and the nodes of the Compose file, as processes behind their DNS names.

Commands, variables, users, volumes and probes come from the manifests. This script plays the StatefulSet controller, and
follows the procedures of docs/operate/deploy.md. A client writes all the time: no write may fail, and after each stage every
acknowledged write must be there.

Run it with `scripts/python chart-drill [release] [founder] [closing] [disasters] [s3] [compose]`, which provides its packages.

KONTIKI_BIN names the program (default: the one of the dev profile). `helm`, `kubectl`, `docker-compose` and `openssl` must be in
PATH. Needs Linux and root, and touches nothing outside its own namespaces and folder. `s3` needs `curl` and SeaweedFS's `weed`.
"""

import itertools
import json
import os
import re
import shlex
import shutil
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import backup_drill
from chart import NAMESPACE, Json, compose_services, failure, isolated, render, run, stateful_set
from chart_containers import OWN_ADDRESS, SUBNET, Container, Host, Probe, Sandbox, Spec, volume_folder
from harness import ISOLATED, PROGRAM, ROOT, DrillError, require_program, until

# The keys of the writer begin with a digit, so they reach all partitions.
VALUES: Json = {"memoryBudget": "256Mi", "extraArgs": ["--boundaries=2,4,6,8"]}
WRITES_AFTER_STAGE = 20
WRITE_PAUSE_SECONDS = 0.1


class Cluster:
    """The containers of one cluster, and a client that writes to those that are ready."""

    def __init__(self, host: Host) -> None:
        self.host = host
        self.containers: dict[int, Container] = {}
        self.replicas = 3
        self.acknowledged: dict[str, str] = {}
        self.failed: list[str] = []
        self.slowest = 0.0
        self.done = threading.Event()
        self.writer: threading.Thread | None = None

    def kontiki(self, *args: str) -> str:
        return self.containers[0].execute("kontiki", *args)

    def address(self, ordinal: int) -> str:
        return f"{self.containers[ordinal].name}:7601"

    def members(self) -> dict[str, Json]:
        """Returns the active nodes by their addresses."""
        nodes = json.loads(self.kontiki("node", "list", "--output=json"))["nodes"]
        return {node["address"]: node for node in nodes if node["state"] == "active"}

    def start_writer(self) -> None:
        """Starts the client. It has the credentials of a node, but not its data."""
        spec = self.containers[0].spec
        mounts = {target: source for target, source in spec.mounts.items() if target.startswith("/etc/")}
        client = Sandbox(self.host, "client", replace(spec, mounts=mounts))
        self.writer = threading.Thread(target=self.write, args=[client], daemon=True)
        self.writer.start()

    def write(self, client: Sandbox) -> None:
        for number in itertools.count(len(self.acknowledged)):
            if self.done.wait(WRITE_PAUSE_SECONDS):
                return
            # A service sends each connection to any pod that is ready.
            ready = [one.endpoint for one in self.containers.copy().values() if not one.unready]
            first = number % max(len(ready), 1)
            endpoints = f"--endpoints={','.join(ready[first:] + ready[:first])}"
            key, value, since = f"{number % 10}/{number}", f"value {number}", time.monotonic()
            if found := failure(partial(client.execute, "kontiki", endpoints, "put", key, value)):
                self.failed.append(found)
            else:
                self.acknowledged[key] = value
            self.slowest = max(self.slowest, time.monotonic() - since)

    def wait(self, what: str, problem: Callable[[], object]) -> None:
        """Waits like `until`, but gives up once a write or a liveness probe has failed."""

        def checked() -> object:
            if self.failed:
                raise DrillError(f"a write has failed: {self.failed[0]}")
            if unlive := {one.name: one.unlive for one in self.containers.values() if one.unlive}:
                raise DrillError(f"the liveness probe has failed: {unlive}")
            try:
                return problem()
            except DrillError as error:
                return error

        until(what, checked)

    def wait_ready(self, *ordinals: int) -> None:
        containers = {self.containers[ordinal].name.split(".")[0]: self.containers[ordinal] for ordinal in ordinals}
        self.wait(f"ready: {', '.join(containers)}", lambda: {name: it.unready for name, it in containers.items() if it.unready})

    def unsettled(self) -> object:
        """Returns nothing if the containers are exactly the members, each has replicas, and each partition has all of its own."""
        self.kontiki("status")
        members = self.members()
        if set(members) != set(map(self.address, self.containers)) or not all(node["replicas"] for node in members.values()):
            return f"the members are {members}"
        ids = {node["node"] for node in members.values()}
        partitions = json.loads(self.kontiki("partitions", "--output=json"))["partitions"]
        return {
            partition["partition"]: partition["replicas"]
            for partition in partitions
            if [one["role"] == "voter" and one["node"] in ids for one in partition["replicas"]] != [True] * self.replicas
        }

    @contextmanager
    def stage(self, name: str) -> Iterator[None]:
        """After its body, waits until the cluster has settled and takes writes, and verifies all writes so far."""
        since, self.slowest = time.monotonic(), 0.0
        yield
        self.wait_ready(*self.containers)
        if not self.writer:
            self.start_writer()
        wanted = len(self.acknowledged) + WRITES_AFTER_STAGE
        self.wait(
            f"nodes: {len(self.containers)}, replicas: {self.replicas}, and writes go on",
            lambda: self.unsettled() or (len(self.acknowledged) < wanted and "too few writes are acknowledged"),
        )
        verified = self.verify()
        took = time.monotonic() - since
        print(f"== {name}: {took:.0f} s, {verified} writes verified, the slowest took {self.slowest:.2f} s", flush=True)

    def verify(self) -> int:
        expected = self.acknowledged.copy()
        rows = {row["key"]: row["value"] for row in map(json.loads, self.kontiki("scan", "--output=json").splitlines())}
        if lost := [key for key, value in expected.items() if rows.get(key) != value]:
            raise DrillError(f"{len(lost)} of {len(expected)} acknowledged writes are lost, such as {lost[:5]}")
        return len(expected)

    def stop(self, ordinal: int) -> None:
        container = self.containers.pop(ordinal)
        if code := container.delete():
            raise DrillError(f"{container.name} has exited with {code} on SIGTERM")

    def stop_writer(self) -> None:
        self.done.set()
        if self.writer:
            self.writer.join()
        self.writer = None
        self.done.clear()

    def finish(self) -> None:
        self.stop_writer()
        self.verify()
        self.wait("all replicas are equal", lambda: failure(lambda: self.kontiki("check")))
        for ordinal in list(self.containers):
            self.stop(ordinal)


def expand(text: str, env: dict[str, str]) -> str:
    """Expands $(NAME) as Kubernetes does."""
    return re.sub(r"\$\$|\$\((\w+)\)", lambda found: env.get(found[1], found[0]) if found[1] else "$", text)


def invocation(container: Json, fields: dict[str, str]) -> tuple[list[str], dict[str, str]]:
    """Returns the command and the variables of a container."""
    env: dict[str, str] = {}
    for one in container["env"]:
        env[one["name"]] = expand(one["value"], env) if "value" in one else fields[one["valueFrom"]["fieldRef"]["fieldPath"]]
    return [expand(word, env) for word in container["command"] + container.get("args", [])], env


def pod_probe(container: Json, kind: str) -> Probe:
    probe = container[kind]
    port = next(port["containerPort"] for port in container["ports"] if port["name"] == probe["httpGet"]["port"])
    return Probe(
        action=(port, probe["httpGet"]["path"]),
        delay=probe.get("initialDelaySeconds", 0),
        period=probe["periodSeconds"],
        timeout=probe["timeoutSeconds"],
        successes=probe.get("successThreshold", 1),
        failures=probe["failureThreshold"],
    )


class Release(Cluster):
    """A release of the chart. `secret` holds the keys of the Secret that its user has created."""

    def __init__(self, host: Host, name: str, secret: dict[str, str]) -> None:
        super().__init__(host)
        self.name, self.secret = name, secret
        self.values = VALUES
        self.spec: Json = {}
        self.is_ipv6 = False
        # The zone labels of the pods, by their ordinals.
        self.zones: dict[int, str] = {}

    def upgrade(self, values: Json) -> None:
        """Changes values, creates and deletes pods, and then restarts those with an old template, as the controller does."""
        self.values = {**self.values, "fullnameOverride": self.name, **values}
        objects = render(self.name, self.values)
        old, self.spec = self.spec, stateful_set(objects)["spec"]
        services = {one["metadata"]["name"]: one["spec"] for one in objects if one["kind"] == "Service"}
        peers = services[self.spec["serviceName"]]
        has_names = peers.get("clusterIP") == "None" and peers.get("publishNotReadyAddresses")
        if self.spec.get("podManagementPolicy") != "Parallel" or not has_names:
            raise DrillError("the pods would not start together, or would have no names before they are ready")

        ordinals = range(self.spec["replicas"])
        outdated = set(self.containers) if old.get("template") != self.spec["template"] else set()
        for ordinal in set(self.containers) - set(ordinals):
            # A decommissioned node may have exited by itself, so its exit code means nothing.
            self.containers.pop(ordinal).delete()
        for ordinal in set(ordinals) - set(self.containers):
            self.create(ordinal)
        if outdated:
            # Only the readiness probe holds this back. Some versions of Kubernetes ignore minReadySeconds for parallel pods.
            for ordinal in reversed(ordinals):
                if ordinal in outdated:
                    self.stop(ordinal)
                    self.create(ordinal)
                self.wait_ready(ordinal)

    def create(self, ordinal: int) -> None:
        name, pod = f"{self.name}-{ordinal}", self.spec["template"]["spec"]
        (container,) = pod["containers"]
        fields = {
            "metadata.name": name,
            "metadata.labels['topology.kubernetes.io/zone']": self.zones.get(ordinal, ""),
            "spec.nodeName": f"host-{ordinal}",
            "status.podIPs": OWN_ADDRESS,
        }
        command, env = invocation(container, fields)
        security = pod["securityContext"]
        volumes = self.volumes(name, security["fsGroup"])
        spec = Spec(
            command=command,
            env=env,
            user=security["runAsUser"],
            groups=[security["runAsGroup"], security["fsGroup"]],
            mounts={mount["mountPath"]: volumes[mount["name"]] for mount in container["volumeMounts"]},
            grace_seconds=pod["terminationGracePeriodSeconds"],
            readiness=pod_probe(container, "readinessProbe"),
            liveness=pod_probe(container, "livenessProbe") if "livenessProbe" in container else None,
            init=tuple(invocation(one, fields) for one in pod.get("initContainers", [])),
            is_ipv6=self.is_ipv6,
            has_shell=bool({"restore", "maintenance"} & set(self.values)),
        )
        self.containers[ordinal] = Container(self.host, f"{name}.{self.spec['serviceName']}.{NAMESPACE}.svc.cluster.local", spec)

    def volumes(self, pod: str, group: int) -> dict[str, Path]:
        """Returns the volumes of a pod by name. They belong to root and to fsGroup, as the kubelet leaves them."""
        volumes: dict[str, Path] = {}
        for claim in self.spec["volumeClaimTemplates"]:
            name = claim["metadata"]["name"]
            volumes[name] = volume_folder(f"{name}-{pod}", 0, group, 0o2775)
            (volumes[name] / "lost+found").mkdir(mode=0o700, exist_ok=True)
        for volume in self.spec["template"]["spec"]["volumes"]:
            name, secret = volume["name"], volume.get("secret")
            folder = volume.get("persistentVolumeClaim", {}).get("claimName", f"{name}-{pod}")
            volumes[name] = volume_folder(folder, 0, group, 0o2755 if secret else 0o2777)
            for item in secret["items"] if secret else []:
                file = volumes[name] / item["path"]
                # The writer may be reading the file.
                if not file.exists():
                    file.write_text(self.secret[item["key"]])
                    file.chmod(secret["defaultMode"])
        return volumes

    def destroy(self, *ordinals: int) -> None:
        """Kills pods, and deletes their volumes."""
        for ordinal in ordinals:
            container = self.containers.pop(ordinal)
            container.delete(crash=True)
            shutil.rmtree(container.spec.mounts["/var/lib/kontiki"])

    def recreate(self, values: Json) -> None:
        """Changes values, and deletes all pods."""
        for ordinal in list(self.containers):
            self.stop(ordinal)
        self.upgrade(values)

    def lose_volume(self, ordinal: int) -> None:
        address = self.address(ordinal)
        old = self.members()[address]["node"]
        self.destroy(ordinal)
        self.create(ordinal)
        self.wait_ready(ordinal)
        self.wait("it has joined as a new node", lambda: self.members().get(address, {}).get("node", old) <= old)

    def set_replicas(self, count: int) -> None:
        self.kontiki("replicas", "set", str(count), "--wait")
        self.replicas = count


def check_zones(release: Release, wanted: list[str]) -> None:
    zones = {node["node"]: node["zone"] for node in release.members().values()}
    if sorted(zones.values()) != wanted:
        raise DrillError(f"the nodes have the zones {zones}")

    def crowded() -> list[Json]:
        partitions = json.loads(release.kontiki("partitions", "--output=json"))["partitions"]
        return [
            partition for partition in partitions if len({zones[one["node"]].split("@")[-1] for one in partition["replicas"]}) < 3
        ]

    release.wait("each partition is in three zones", crowded)


def check_python(release: Release) -> None:
    """Runs the manual's example, with the name of the service leading to one pod."""
    (example,) = re.findall(r"(?s)```python\n(.*?)```", (ROOT / "docs/operate/deploy.md").read_text())
    token = release.kontiki("user", "add", "shop")
    release.kontiki("user", "grant", "shop", "read,write")
    Path("hosts").write_text(f"{release.containers[1].address} kontiki.default.svc.cluster.local\n")
    run("mount", "--bind", "hosts", "/etc/hosts")
    run(sys.executable, "-B", "-c", example, env={"KONTIKI_TOKEN": token, "PYTHONPATH": str(ROOT / "clients/python/src")})
    release.acknowledged["greeting"] = "hello"
    release.verify()
    print("== the manual's Python example has written", flush=True)


def check_disasters(host: Host, secret: str) -> None:
    release = Release(host, "unlucky", {"secret": secret})
    release.is_ipv6 = True
    with release.stage("start with only IPv6"):
        volume = {"name": "backups", "persistentVolumeClaim": {"claimName": "backups"}}
        release.upgrade({"extraVolumes": [volume], "extraVolumeMounts": [{"name": "backups", "mountPath": "/backups"}]})
    check_zones(release, ["host-0", "host-1", "host-2"])
    release.wait("the zones are unknown", lambda: "zone-unknown" not in release.containers[0].get(7611, "/metrics", 10))
    log = release.containers[0].log

    with release.stage("restore after three lost volumes"):
        release.stop_writer()
        release.kontiki("backup", "--to=/backups/nightly")
        release.destroy(0, 1, 2)
        release.upgrade({"restore": {"from": "/backups/misspelt"}})
        release.wait("a wrong location is reported", lambda: "/backups/misspelt" not in log.read_text())
        if not all(one.unready for one in release.containers.values()):
            raise DrillError("an empty cluster serves although the restore has failed")
        release.containers.pop(0).delete()
        release.recreate({"restore": {"from": "/backups", "at": "latest"}})

    with release.stage("first volume lost during an outage, with the restore still set"):
        release.stop_writer()
        release.destroy(0)
        release.stop(1)
        release.stop(2)
        seen = len(log.read_text())
        release.create(0)
        release.wait("the first pod waits", lambda: log.read_text()[seen:].count("The restore waits") < 3)
        release.upgrade({})

    with release.stage("recovery after two lost volumes"):
        release.stop_writer()
        # A check waits until the survivor has all writes.
        release.wait("all replicas are equal", lambda: failure(lambda: release.kontiki("check")))
        release.destroy(0, 1)
        release.recreate({"maintenance": True})
        section = (ROOT / "docs/operate/deploy.md").read_text().split("## Recover from")[1].split("\n## ")[0]
        for ordinal, command in re.findall(r"(?m)^kubectl exec kontiki-(\d) -- (.*)", section):
            release.containers[int(ordinal)].execute(*shlex.split(command))
        release.recreate({"maintenance": False})
    release.finish()


def check_s3(host: Host, secret: str) -> None:
    release = Release(host, "bucket", {"secret": secret})
    with backup_drill.Drill(Path.cwd()) as store:
        store.start_s3("-s3.ip.bind=0.0.0.0")
        aws = {name: value.replace("127.0.0.1", f"{SUBNET}.1") for name, value in store.environment.items() if "AWS_" in name}
        with release.stage("start with the credentials of S3"):
            release.upgrade({"extraEnv": [{"name": name, "value": value} for name, value in aws.items()]})
        with release.stage("restore from S3 after three lost volumes"):
            release.stop_writer()
            release.kontiki("backup", f"--to={backup_drill.LOCATION}/nightly")
            release.destroy(0, 1, 2)
            release.upgrade({"restore": {"from": backup_drill.LOCATION, "at": "latest"}})
        release.finish()


def check_release(host: Host, secret: str) -> None:
    release = Release(host, "kontiki", {"secret": secret})
    release.zones = dict(enumerate("abcab"))
    with release.stage("start"):
        release.upgrade({})
    check_python(release)
    with release.stage("rolling restart"):
        release.upgrade({"podAnnotations": {"restarted": "once"}})
    with release.stage("lost volume of the first founder"):
        release.lose_volume(0)
    with release.stage("3 to 5 nodes"):
        release.upgrade({"replicaCount": 5})
    check_zones(release, [f"host-{ordinal}@{zone}" for ordinal, zone in release.zones.items()])
    with release.stage("3 to 5 replicas"):
        release.set_replicas(5)
    with release.stage("5 to 3 replicas"):
        release.set_replicas(3)
    with release.stage("5 to 3 nodes"):
        for ordinal in (4, 3):
            release.kontiki("node", "decommission", release.address(ordinal), "--wait")
        release.upgrade({"replicaCount": 3})
    with release.stage("3 to 5 nodes on retained volumes"):
        release.upgrade({"replicaCount": 5})
        release.kontiki("node", "readmit", release.address(3))
        release.wait_ready(3)
        if not release.containers[4].unready or release.address(4) in release.members():
            raise DrillError("a decommissioned node has returned without being readmitted")
        release.kontiki("node", "readmit", release.address(4))
    release.finish()


def certificates(name: str) -> dict[str, str]:
    """Returns the keys of a Secret as cert-manager fills it."""
    Path("extensions").write_text(f"subjectAltName=DNS:{name}\nextendedKeyUsage=serverAuth,clientAuth\n")
    request = ["openssl", "req", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    run(*request, "-x509", "-days", "90", "-subj", "/CN=authority", "-keyout", "ca.key", "-out", "ca.crt")
    run(*request, "-subj", "/CN=nodes", "-keyout", "tls.key", "-out", "tls.csr")
    issuer = ["-CA", "ca.crt", "-CAkey", "ca.key", "-set_serial", "1"]
    run("openssl", "x509", "-req", "-in", "tls.csr", *issuer, "-days", "60", "-extfile", "extensions", "-out", "tls.crt")
    return {key: Path(key).read_text() for key in ("tls.crt", "tls.key", "ca.crt")}


def check_sole_founder(host: Host, _secret: str) -> None:
    release = Release(host, "small", certificates(f"*.small-peers.{NAMESPACE}.svc.cluster.local"))
    with release.stage("start of one node with certificates"):
        release.replicas = 1
        release.upgrade({"replicaCount": 1, "founders": 1, "tls": {"mode": "certificates"}})
    with release.stage("1 to 3 nodes"):
        release.replicas = 3
        release.upgrade({"replicaCount": 3})
    with release.stage("lost volume of the sole founder"):
        release.lose_volume(0)
    with release.stage("reinstall from the same values on empty volumes"):
        release.stop_writer()
        release.destroy(0, 1, 2)
        release.acknowledged.clear()
        release.upgrade({})
    release.finish()


def check_closing(host: Host, secret: str) -> None:
    release = Release(host, "open", {"secret": secret})
    with release.stage("start without credentials"):
        release.upgrade({"tls": {"mode": "none"}})
    with release.stage("a secret beside the switch"):
        release.upgrade({"tls": {"mode": "secret"}, "extraEnv": [{"name": "KONTIKI_INSECURE", "value": "1"}]})
    with release.stage("closing"):
        release.stop_writer()
        release.kontiki("access", "close")
    with release.stage("the switch is removed"):
        release.upgrade({"extraEnv": []})
    release.finish()


def seconds(duration: str) -> int:
    return sum(int(count) * {"h": 3600, "m": 60, "s": 1}[unit] for count, unit in re.findall(r"(\d+)([a-z]+)", duration))


def service_spec(service: Json) -> Spec:
    image = dict(re.findall(r"(?m)^(USER|ENTRYPOINT) (.*)", (ROOT / "deploy/Dockerfile").read_text()))
    user, group = map(int, image["USER"].split(":"))
    health = service["healthcheck"]
    interval = seconds(health["interval"])
    return Spec(
        command=[*json.loads(image["ENTRYPOINT"]), *service["command"]],
        env=service["environment"],
        user=user,
        groups=[group],
        # A new volume takes the owner and the mode of the image's directory.
        mounts={volume["target"]: volume_folder(volume["source"], user, group, 0o750) for volume in service["volumes"]},
        grace_seconds=seconds(service["stop_grace_period"]),
        readiness=Probe(health["test"][1:], interval, interval, seconds(health["timeout"]), 1, health["retries"]),
    )


def check_compose(host: Host, secret: str) -> None:
    os.environ["KONTIKI_SECRET"] = secret
    nodes = {name: service for name, service in compose_services().items() if name != "prometheus"}
    cluster = Cluster(host)
    with cluster.stage("start of the Compose file's nodes"):
        for ordinal, (name, service) in enumerate(nodes.items()):
            cluster.containers[ordinal] = Container(host, name, service_spec(service))
    targets = dict(re.findall(r'"(\w+):(\d+)"', (ROOT / "deploy/prometheus/compose.yml").read_text()))
    for node in cluster.containers.values():
        if node.name not in targets or "kontiki_ready" not in node.get(int(targets[node.name]), "/metrics", 10):
            raise DrillError(f"Prometheus could not scrape {node.name}")
    cluster.finish()


CHECKS: dict[str, Callable[[Host, str], None]] = {
    "release": check_release,
    "founder": check_sole_founder,
    "closing": check_closing,
    "disasters": check_disasters,
    "s3": check_s3,
    "compose": check_compose,
}


def drill() -> None:
    host, secret = Host(), run(PROGRAM, "secret").strip()
    for name in sys.argv[1:-1] or CHECKS:
        CHECKS[name](host, secret)


def main() -> None:
    if set(sys.argv[1:]) - {*CHECKS, ISOLATED}:
        sys.exit(f"give any of: {', '.join(CHECKS)}")
    if os.geteuid():
        sys.exit("this needs root, to give each container its own network and user")
    require_program()
    os.environ["KONTIKI_BIN"] = str(PROGRAM)
    isolated(drill, ["helm", "kubectl", "docker-compose", "openssl", "nsenter", "chroot", "mount", "ldd"])


if __name__ == "__main__":
    main()
