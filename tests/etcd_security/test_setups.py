"""Compares each recipe of docs/etcd/security.md with etcd's recorded answers, for every kind of caller and request.

A column of the answers is a certificate, followed by `+USER` if the caller has that user's token. `VERDICTS` defines the cells.

REAL_ETCD names an etcd program that must give the same answers. With RECORD=1, its answers replace the recorded ones.
"""

import base64
import os
import re
from pathlib import Path

import pytest

from deployment import Deployment, block, refusal
from harness import ROOT, until

REAL_ETCD = os.environ.get("REAL_ETCD")
RECIPES = re.findall(r"## (.*)\n\nFor `etcd ", (ROOT / "docs/etcd/security.md").read_text())
CERTIFICATES = ["none", "foreign", "serving", "root", "server", "app", "billing", "upper", "stranger", "nameless", "expired"]
OWN, OTHER = b"/service/key", b"/other/key"
# Lease 1 has no keys, and lease 2 has the key /other/leased. Calls that would change the setup name something absent.
CALLS = {
    "get": ("KV.Range", {"key": OWN}),
    "get other": ("KV.Range", {"key": OTHER}),
    "put": ("KV.Put", {"key": OWN}),
    "delete other": ("KV.DeleteRange", {"key": OTHER}),
    "txn other": ("KV.Txn", {"failure": [{"request_range": {"key": OTHER}}]}),
    "compact": ("KV.Compact", {"revision": 1 << 40}),
    "watch": ("Watch.Watch", {"create_request": {"key": OWN}}),
    "watch other": ("Watch.Watch", {"create_request": {"key": OTHER}}),
    "grant lease": ("Lease.LeaseGrant", {"ID": 1, "TTL": 600}),
    "renew empty": ("Lease.LeaseKeepAlive", {"ID": 1}),
    "renew other": ("Lease.LeaseKeepAlive", {"ID": 2}),
    "revoke": ("Lease.LeaseRevoke", {"ID": 3}),
    "lease ttl": ("Lease.LeaseTimeToLive", {"ID": 2}),
    "lease keys": ("Lease.LeaseTimeToLive", {"ID": 2, "keys": True}),
    "list leases": ("Lease.LeaseLeases", {}),
    "unlock": ("v3lockpb.Lock.Unlock", {"key": OWN}),
    "list members": ("Cluster.MemberList", {}),
    "remove member": ("Cluster.MemberRemove", {"ID": 1}),
    "status": ("Maintenance.Status", {}),
    "list alarms": ("Maintenance.Alarm", {}),
    "disarm": ("Maintenance.Alarm", {"action": "DEACTIVATE", "alarm": "NOSPACE"}),
    "defragment": ("Maintenance.Defragment", {}),
    "hash": ("Maintenance.HashKV", {}),
    "snapshot": ("Maintenance.Snapshot", {}),
    "move leader": ("Maintenance.MoveLeader", {"targetID": 1}),
    "auth status": ("Auth.AuthStatus", {}),
    "list users": ("Auth.UserList", {}),
    "delete role": ("Auth.RoleDelete", {"role": "absent"}),
    "log in": ("Auth.Authenticate", {"name": "app"}),
}
PAGES = {"/v3/kv/range": {"key": base64.b64encode(OWN).decode()}} | dict.fromkeys(
    ["/version", "/health", "/livez", "/readyz", "/metrics"]
)
# An error about the request itself shows that the caller was admitted.
VERDICTS = {
    "yes": r"^$|future revision|lease already|(lease|member|role name) not found|bad leader|not enabled|no password user",
    "login": r"user name is empty",
    "token": r"invalid auth token",
    "denied": r"permission denied|user (name )?not found",
    "name": r"CommonName",
    "-": r"^(0|404):|^400: ($|Client sent)|^UNAVAILABLE: (?!etcdserver|kontiki)|requires a client certificate|only metrics",
}


def verdict(caller, request):
    if request in CALLS:
        method, fields = CALLS[request]
        said = refusal(caller.stream(method, [fields]))
    else:
        status, text = caller.http(request, PAGES[request])
        said = "" if status == 200 else f"{status}: {text}"
    return next((word for word, pattern in VERDICTS.items() if re.search(pattern, said)), said)


def table(title, callers):
    columns = [[title, *CALLS, *PAGES]]
    columns += [[name, *(verdict(caller, request) for request in columns[0][1:])] for name, caller in callers.items()]
    # etcd words the refusal of a certificate without a name in two ways, depending on the method.
    columns = [[cell.replace("login", "denied") if column[0] == "nameless" else cell for cell in column] for column in columns]
    padded = [[cell.ljust(max(map(len, column))) for cell in column] for column in columns]
    return ["", *(" ".join(row).rstrip() for row in zip(*padded, strict=True))]


def add_users(deployment, recipe, admin):
    deployment.add_users(recipe)
    admin.token = admin.login("root", "ROOT_PASSWORD")
    admin.add_user("app", "service")
    admin.add_user("Billing-API", "service")
    admin.add_user("idle", password="PASSWORD")


def answers(folder, recipe, etcd=None):
    with Deployment(folder) as deployment:
        admin, script = deployment.start(recipe, etcd), block("security.md", recipe)
        for lease in (1, 2):
            admin.call("Lease.LeaseGrant", ID=lease, TTL=3600)
        admin.call("KV.Put", key=b"/other/leased", lease=2)
        [member] = admin.call("Cluster.MemberList").members
        lines = [f"advertises {url.split(':')[0]}" for url in member.clientURLs]
        kinds = ["plaintext", *(CERTIFICATES if "trusted-ca" in script else ["none", "foreign", "root"])]
        callers = {kind: deployment.caller(kind) for kind in kinds}
        if "--etcd-metrics" in script:
            callers["metrics"] = deployment.caller("plaintext", at="127.0.0.1:2381")
        lines += table("auth disabled", callers)
        if "ETCDCTL_" not in script:
            return lines
        add_users(deployment, recipe, admin)
        tokens = {"root": admin.token, "wrong": "wrong.1"} | {user: admin.login(user, "PASSWORD") for user in ("patroni", "idle")}
        callers = {kind: deployment.caller(kind) for kind in kinds}
        callers |= {
            f"+{user}": deployment.caller("nameless" if admin.tls else "plaintext", token) for user, token in tokens.items()
        }
        if admin.tls:
            callers["none+root"] = deployment.caller("none", admin.token)
            callers["root+patroni"] = deployment.caller("root", tokens["patroni"])
        lines += table("auth enabled", callers)
        admin.call("Auth.AuthDisable")
        return [*lines, "", "disabled again: " + " ".join(verdict(caller, "get other") for caller in callers.values())]


@pytest.mark.parametrize("recipe", RECIPES)
def test_a_recipe_admits_and_refuses_the_same_callers_as_etcd(recipe, tmp_path):
    recording = Path(__file__).with_name("answers") / f"{recipe.lower().replace(' ', '-')}.txt"
    if REAL_ETCD:
        real = answers(tmp_path / "etcd", recipe, REAL_ETCD)
        if os.environ.get("RECORD"):
            recording.write_text("\n".join(real) + "\n")
        assert real == recording.read_text().splitlines()
    assert answers(tmp_path / "kontiki", recipe) == recording.read_text().splitlines()


def test_every_recording_has_its_recipe():
    assert len(RECIPES) == len(list(Path(__file__).with_name("answers").iterdir()))


def test_the_move_from_an_etcd_with_tls_works_when_pasted(tmp_path):
    recipe = "Certificates and passwords"
    with Deployment(tmp_path / "old") as old, Deployment(tmp_path / "new") as new:
        admin = old.start(recipe, REAL_ETCD)
        add_users(old, recipe, admin)
        admin.call("KV.Put", key=OWN, value=b"moved")
        new.addresses |= old.addresses
        shell = new.paste(block("migrate.md", "Import from a protected etcd").rstrip() + " --once")
        until("the import ends", lambda: shell.poll() is None and [new.log()], every=0.05)
        assert shell.returncode == 0, new.log()
        billing, nobody = (new.caller(kind, at="10.0.0.2:2379") for kind in ("billing", "none"))
        assert billing.call("KV.Range", key=OWN).kvs[0].value == b"moved"
        assert [verdict(billing, "get other"), verdict(nobody, "get")] == ["denied", "-"]
        assert billing.login("root", "ROOT_PASSWORD")
        (new.folder / "nodes.crt").write_text(new.run("--secret-file", "secret", "cert", "ca").stdout)
        for name in ("root", "server"):
            native = new.run("--tls-ca=nodes.crt", f"--tls-cert={name}.crt", f"--tls-key={name}.key", "status", check=False)
            assert "the caller's certificate is signed by `ca`, which is not trusted" in native.stderr
