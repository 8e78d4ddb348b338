#!/usr/bin/env python3
"""Checks the Helm chart against a real kube-apiserver, and the Compose file with `docker-compose config`.

Everything runs in a network namespace that has only loopback. No pod is started: tests/external/chart_drill.py does that.
`helm`, `kubectl`, `kube-apiserver`, `etcd`, `docker-compose` and `openssl` must be in PATH. Needs Linux.
Debian has `etcd-server`, and conda-forge has `kubernetes-helm`, `kubernetes-client`, `kubernetes-server` and `docker-compose`.
"""

import json
import os
import re
import secrets
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from harness import ISOLATED, PATIENCE_SECONDS, ROOT, DrillError, until

Json = dict[str, Any]

CHART = ROOT / "deploy/helm/kontiki"
NAMESPACE = "store"
# Warnings include those about deprecated fields and about the namespace's pod security standard.
DRY_RUN = ("kubectl", "create", "--dry-run=server", "--validate=strict", "--warnings-as-errors", "--filename=-")

# By the name of the release. YAML reads the name `y` as a boolean unless it is quoted.
VALUE_SETS: dict[str, Json] = {
    "kontiki": {},
    "y": {"replicaCount": 1, "tls": {"mode": "none"}, "podDisruptionBudget": {"enabled": False}, "resources": None},
    "a.long-name-" + "x" * 41: {"replicaCount": 5, "tls": {"mode": "certificates"}, "httpOpen": False, "zoneField": ""},
    "restoring": {"restore": {"from": "s3://b/p", "at": "1 hour ago", "history": "12345678", "extraArgs": ["--replicas=5"]}},
    "resting": {"maintenance": True, "zoneLookup": True, "serviceAccountName": "default", "spread": {"minHosts": 1}},
    "everything": {
        "founders": 2,
        "image": {"repository": "registry.example/kontiki", "tag": 20240101},
        "imagePullSecrets": [{"name": "registry"}],
        "tls": {"mode": "certificates", "secretName": "nodes", "nodeNames": ["*.a.example", "*.b.example"]},
        "persistence": {"size": "1Ti", "storageClass": "fast"},
        "resources": {"limits": {"memory": "512Mi"}},
        "memoryBudget": "384Mi",
        "spread": {"hosts": "ScheduleAnyway", "zones": "DoNotSchedule"},
        "zoneField": "metadata.labels['topology.kubernetes.io/zone']",
        "nodeSelector": {"ssd": True},
        "tolerations": [{"key": "storage", "operator": "Exists"}],
        "affinity": {"podAntiAffinity": {}},
        "priorityClassName": "system-cluster-critical",
        "service": {"type": "LoadBalancer", "port": 443, "annotations": {"internal": True}},
        "readinessProbe": {"successThreshold": 2},
        "extraArgs": ["--retention", "6h"],
        "extraEnv": [{"name": "KONTIKI_LOG_FORMAT", "value": "json"}],
        "envFrom": [{"secretRef": {"name": "more"}}],
        "extraVolumes": [{"name": "more", "persistentVolumeClaim": {"claimName": "more"}}],
        "extraVolumeMounts": [{"name": "more", "mountPath": "/more"}],
        "podAnnotations": {"prometheus.io/port": 7611},
        "podLabels": {"team": "storage"},
        "serviceAccountName": "default",
        "fullnameOverride": "kv",
        "clusterDomain": "k8s.example",
    },
}


def run(*command: str | Path, given: str = "", env: dict[str, str] | None = None) -> str:
    """Returns the output of a command that must succeed."""
    shown = " ".join(map(str, command))
    try:
        done = subprocess.run(command, input=given, env=env, capture_output=True, text=True, timeout=PATIENCE_SECONDS)
    except subprocess.TimeoutExpired as error:
        raise DrillError(f"not within {PATIENCE_SECONDS} s: `{shown}`") from error
    if done.returncode:
        raise DrillError(f"`{shown}` exited with {done.returncode}: {done.stdout}{done.stderr}")
    return done.stdout


def failure(action: Callable[[], object]) -> str:
    """Returns why an action fails, or an empty string."""
    try:
        action()
    except DrillError as error:
        return str(error)
    return ""


def expect_refusal(what: str, reason: str, action: Callable[[], object]) -> None:
    if reason not in (found := failure(action)):
        raise DrillError(f"{what} is not refused with `{reason}`: {found or 'it is accepted'}")
    print(f"refused: {what}", flush=True)


def helm(*args: str | Path, values: Json) -> str:
    return run("helm", *args, f"--namespace={NAMESPACE}", "--values=-", given=json.dumps(values))


def render(release: str, values: Json) -> list[Json]:
    """Returns the objects of a release. kubectl converts them to JSON without a server."""
    manifests = helm("template", release, CHART, values=values)
    text = run("kubectl", "patch", "--local", "--type=merge", "--patch={}", "--output=json", "--filename=-", given=manifests)
    objects = []
    while text := text.lstrip():
        one, end = json.JSONDecoder().raw_decode(text)
        objects.append(one)
        text = text[end:]
    return objects


def stateful_set(objects: list[Json]) -> Json:
    return next(one for one in objects if one["kind"] == "StatefulSet")


def compose_services() -> Json:
    config = json.loads(run("docker-compose", f"--file={ROOT}/deploy/compose.yaml", "config", "--format=json"))
    return dict(config["services"])


def isolated(check: Callable[[], None], tools: list[str], *unshare: str) -> None:
    """Runs this script again in new namespaces and an empty folder, where it calls `check`.

    The kernel ends all processes of the PID namespace with the script, and removes its mounts and network devices.
    """
    if os.getpid() == 1 and sys.argv[-1:] == [ISOLATED]:
        try:
            run("ip", "link", "set", "lo", "up")
            check()
        except DrillError as error:
            sys.exit(f"FAILED: {error}")
        return
    if missing := [tool for tool in ["ip", "unshare", *tools] if not shutil.which(tool)]:
        sys.exit(f"these programs are not in PATH: {', '.join(missing)}; see the top of tests/external/chart.py")
    folder = tempfile.mkdtemp(prefix="kontiki-chart-")
    # The user's own settings may name a real cluster or a proxy.
    kept = {name: os.environ[name] for name in ("PATH", "LD_LIBRARY_PATH", "KONTIKI_BIN") if name in os.environ}
    namespaces = ["unshare", *unshare, "--net", "--mount-proc", "--pid", "--kill-child"]
    script = [sys.executable, os.path.abspath(sys.argv[0]), *sys.argv[1:], ISOLATED]
    if subprocess.run([*namespaces, *script], cwd=folder, env={**kept, "HOME": folder}).returncode:
        sys.exit(f"The logs are in {folder}")
    shutil.rmtree(folder)
    print("passed")


def start_api_server() -> None:
    token = secrets.token_hex()
    Path("tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
    run("openssl", "genrsa", "-out", "accounts.key", "2048")
    api_server = """kube-apiserver --etcd-servers=http://127.0.0.1:2379 --cert-dir=certs --token-auth-file=tokens.csv
        --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --endpoint-reconciler-type=none --authorization-mode=RBAC
        --service-cluster-ip-range=10.96.0.0/24 --service-account-issuer=https://kubernetes.default.svc
        --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key"""
    for command in (["etcd", "--data-dir=etcd", "--unsafe-no-fsync"], api_server.split()):
        with Path(f"{command[0]}.log").open("wb") as log:
            subprocess.Popen(command, stdout=log, stderr=log)
    cluster = {"server": "https://127.0.0.1:6443", "certificate-authority": "certs/apiserver.crt"}
    config = {
        "clusters": [{"name": "local", "cluster": cluster}],
        "users": [{"name": "admin", "user": {"token": token}}],
        "contexts": [{"name": "local", "context": {"cluster": "local", "user": "admin", "namespace": NAMESPACE}}],
        "current-context": "local",
    }
    Path("kubeconfig").write_text(json.dumps({"apiVersion": "v1", "kind": "Config", **config}))
    os.environ["KUBECONFIG"] = os.path.abspath("kubeconfig")
    until("kube-apiserver is ready", lambda: failure(lambda: run("kubectl", "get", "--raw=/readyz")))
    run("kubectl", "create", "namespace", NAMESPACE)
    run("kubectl", "label", "namespace", NAMESPACE, "pod-security.kubernetes.io/enforce=restricted")
    run("kubectl", "create", "serviceaccount", "default")


def first_pod(owner: Json) -> list[Json]:
    """Returns the claim and the pod that the controller would create. The server checks more of them than of their templates."""
    name, spec = f"{owner['metadata']['name']}-0", owner["spec"]
    (claim,) = spec["volumeClaimTemplates"]
    volume = {"name": claim["metadata"]["name"], "persistentVolumeClaim": {"claimName": f"{claim['metadata']['name']}-{name}"}}
    labels = {**spec["template"]["metadata"]["labels"], "controller-revision-hash": f"{owner['metadata']['name']}-0123456789"}
    pod = spec["template"]["spec"]
    return [
        {**claim, "metadata": {**claim["metadata"], "name": volume["persistentVolumeClaim"]["claimName"]}},
        {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {**spec["template"]["metadata"], "name": name, "labels": labels},
            "spec": {**pod, "hostname": name, "subdomain": spec["serviceName"], "volumes": [volume, *pod["volumes"]]},
        },
    ]


def dry_run(release: str, values: Json) -> None:
    objects = render(release, values)
    run(*DRY_RUN, given="\n".join(map(json.dumps, [*objects, *first_pod(stateful_set(objects))])))


def check_values() -> None:
    for release, values in VALUE_SETS.items():
        helm("lint", "--strict", CHART, values=values)
        dry_run(release, values)
        print(f"linted, and accepted by a strict dry run: {release}", flush=True)
    misspelt = {"securityContext": {"readOnlyRootFileSystem": True}}
    expect_refusal("a misspelt field", "strict decoding error", lambda: dry_run("kontiki", misspelt))
    expect_refusal("a pod of root", "violates PodSecurity", lambda: dry_run("kontiki", {"podSecurityContext": {"runAsUser": 0}}))
    expect_refusal("a misspelt value", "'replicas' not allowed", lambda: render("kontiki", {"replicas": 5}))
    expect_refusal("four founders", "maximum: got 4, want 3", lambda: render("kontiki", {"founders": 4}))


def install(release: str, values: Json, chart: Path = CHART) -> Json:
    """Installs or upgrades a release, and returns its StatefulSet as the server has it."""
    helm("upgrade", "--install", release, chart, values={"fullnameOverride": release, **values})
    return dict(json.loads(run("kubectl", "get", "statefulset", release, "--output=json")))


def check_upgrades() -> None:
    newer = Path("newer")
    shutil.copytree(CHART, newer)
    (newer / "Chart.yaml").write_text(re.sub(r"(?m)^version: .*", "version: 99.0.0", (CHART / "Chart.yaml").read_text()))
    template = install("three", {})["spec"]["template"]
    for count in (5, 2):
        if install("three", {"replicaCount": count}, newer.resolve())["spec"]["template"] != template:
            raise DrillError(f"a newer chart with {count} pods changes the pod template, which restarts all pods")
    print("scaling restarts no pod", flush=True)

    def expect_join(when: str) -> None:
        args = install("one", {})["spec"]["template"]["spec"]["containers"][0]["args"]
        if not any(arg.startswith("--members=") and arg.count(",") == 2 for arg in args):
            raise DrillError(f"{when}, the pods of a cluster with one founder could create another cluster: {args}")
        print(f"a cluster keeps its one founder {when}", flush=True)

    claim, _ = first_pod(install("one", {"replicaCount": 1}))
    expect_join("when it grows")
    expect_refusal("a change of founders", "was created with 1", lambda: install("one", {"founders": 3}))
    offline = json.dumps(stateful_set(render("one", {"fullnameOverride": "one"})))
    apply = ("kubectl", "replace", "--dry-run=server", "--filename=-")
    expect_refusal("a change of founders by `helm template`", "are forbidden", lambda: run(*apply, given=offline))
    run("kubectl", "create", "--filename=-", given=json.dumps(claim))
    run("helm", "uninstall", "one")
    expect_join("when it is installed again")


def check_compose_needs_a_secret() -> None:
    os.environ["KONTIKI_SECRET"] = ""
    if "openssl rand" not in failure(compose_services):
        raise DrillError("the Compose file does not say how to make its secret")
    os.environ["KONTIKI_SECRET"] = secrets.token_hex()


def check_images() -> None:
    version = re.findall(r'(?m)^version = "(.*)"', (ROOT / "Cargo.toml").read_text())[0]
    (container,) = stateful_set(render("kontiki", {}))["spec"]["template"]["spec"]["containers"]
    images = {container["image"]} | {service["image"] for name, service in compose_services().items() if name != "prometheus"}
    if images != {f"kontiki:{version}"}:
        raise DrillError(f"the program has version {version}, but the chart and the Compose file name {sorted(images)}")
    print(f"the Compose file is valid, and names kontiki:{version} as the chart does", flush=True)


def check() -> None:
    check_compose_needs_a_secret()
    check_images()
    start_api_server()
    check_values()
    check_upgrades()


if __name__ == "__main__":
    isolated(check, ["helm", "kubectl", "kube-apiserver", "etcd", "docker-compose", "openssl"], "--map-root-user")
