"""Tests what one request cannot show: streams, browsers, waiting, several nodes, and the node's own certificates."""

import queue
import signal

import pytest

from deployment import Deployment, refusal
from harness import PATIENCE_SECONDS, PROGRAM, until

FILES = "--tls-cert server.crt --tls-key server.key --tls-ca ca.crt"
NODE = f"{FILES} --node-names server"
GET = "KV.Range", [{"key": b"key"}]


@pytest.fixture
def deployment(tmp_path):
    with Deployment(tmp_path) as deployment:
        yield deployment


def start(deployment, flags, certificate):
    deployment.paste(f"kontiki server --data data {flags} &")
    return deployment.caller(certificate).ready()


def enable(admin):
    admin.add_user("root", "root", "old")
    admin.call("Auth.AuthEnable")
    admin.token = admin.login("root", "old")


def test_each_request_of_a_stream_needs_a_valid_token(deployment):
    admin, watchers, renewals = deployment.start("Plain"), queue.Queue(), queue.Queue()
    enable(admin)
    deployment.callback(watchers.put, None)
    deployment.callback(renewals.put, None)
    watch = admin.stream("Watch.Watch", iter(watchers.get, None))
    renewed = admin.stream("Lease.LeaseKeepAlive", iter(renewals.get, None))

    def refusals():
        watchers.put({"create_request": {"key": b"key"}})
        renewals.put({"ID": 1})
        return [refusal(watch), refusal(renewed)]

    assert refusals() == ["", ""]
    admin.call("Auth.UserChangePassword", name="root", password="new")
    assert ["invalid auth token" in said for said in refusals()] == [True, True]
    admin.token = admin.login("root", "new")
    admin.call("KV.Put", key=b"key")
    assert next(watch).events, "as in etcd, the earlier watcher goes on"


def test_a_large_request_is_refused_before_it_is_decoded(deployment):
    admin, malformed = deployment.start("Plain"), b"\xff" * (1 << 17)
    enable(admin)
    admin.add_user("idle", password="idle")
    idle, wrong = (deployment.caller("plaintext", token) for token in (admin.login("idle", "idle"), "wrong"))
    for caller, method, expected in [
        (admin, "KV/Txn", "unmarshalling"),
        (idle, "KV/Txn", "permission denied"),
        (idle, "Auth/UserAdd", "permission denied"),
        (wrong, "Watch/Watch", "invalid auth token"),
        (wrong, "Auth/Authenticate", "too large"),
    ]:
        assert expected in refusal(caller.raw(f"/etcdserverpb.{method}", [malformed])), method
    assert idle.http("/v3/kv/put", {"key": "!" * 66_000})[0] == 403
    # A `PinnedRequest` with a route to the system partition, and with the malformed bytes as its call.
    request = b"\x7a\x08\x08\x01\x12\x04\x08\x01\x10\x01\x0a\x80\x80\x08" + malformed
    native = deployment.caller("plaintext", at=deployment.own)
    assert refusal(native.raw("/kontiki.v1.Pinned/Call", [request])).startswith("UNAUTHENTICATED")


def test_a_page_of_another_origin_cannot_use_a_certificate_on_any_port(deployment):
    etcd = start(deployment, f"{NODE} --etcd 10.0.0.1:2379 --http 127.0.0.1:2381 --etcd-cors https://other.example", "root")
    native, pages = (deployment.caller("root", at=at) for at in (deployment.own, "127.0.0.1:2381"))
    link = [("sec-fetch-site", "cross-site"), ("sec-fetch-mode", "navigate"), ("sec-fetch-dest", "document")]
    for headers in [[], [("origin", "https://other.example")]]:
        said = [refusal(etcd.stream(*GET, headers=headers)), etcd.http("/v3/kv/put", {"key": "YQ=="}, headers)[1]]
        said.append(refusal(native.raw("/kontiki.v1.Kv/Put", [b"\n\1k"], headers=headers)))
        assert ["another origin" in text for text in said] == [bool(headers)] * 3
    for caller, path in [(etcd, "/metrics"), (pages, "/metrics"), (pages, "/")]:
        assert [caller.http(path, headers=headers)[0] for headers in ([], link, link[:1])] == [200, 200, 403]


def test_any_certificate_of_the_nodes_authority_stays_required_and_gets_only_its_users_rights(deployment):
    admin = start(deployment, f"{NODE} --etcd 10.0.0.1:2379 --etcd-any-certificate", "root")
    app = deployment.caller("app")
    app.call("KV.Put", key=b"key")
    admin.add_user("app")
    admin.add_user("Billing-API", "root")
    enable(admin)
    for caller in (app, deployment.caller("app"), deployment.caller("server")):
        assert "permission denied" in refusal(caller.stream(*GET))
        assert "permission denied" in refusal(caller.stream("Auth.AuthDisable", [{}]))
    assert refusal(deployment.caller("billing").stream(*GET)) == ""
    assert deployment.caller("nameless").http("/metrics")[0] == 200
    for kind in ("none", "foreign", "plaintext"):
        caller = deployment.caller(kind, admin.token)
        assert "requires a client certificate" in refusal(caller.stream(*GET))
        assert [caller.http(path)[0] for path in ("/health", "/metrics")] == [200, 403]
    assert "app may not" in deployment.run(*FILES.replace("server", "app").split(), "put", "k", "v", check=False).stderr
    deployment.run(*FILES.split(), "put", "k", "v")


def test_users_change_without_a_silent_member_which_then_admits_no_stranger(deployment):
    deployment.environment["KONTIKI_SECRET"] = deployment.run("secret").stdout.strip()
    members, nodes = [deployment.reserve_address() for _ in range(3)], []
    for n, own in enumerate(members, 1):
        flags = f"--data n{n} --listen {own} --members {','.join(members)} --etcd http://10.0.0.{n}:2379 --etcd-open"
        nodes.append(deployment.spawn(f"n{n}", str(PROGRAM), "server", *deployment.local(flags).split()))
    admin, _, stranger = callers = [deployment.caller("plaintext", at=f"10.0.0.{n}:2379").ready() for n in (1, 2, 3)]
    urls = {f"http://{caller.address}" for caller in callers}
    until("all are listed", lambda: urls ^ {url for one in admin.call("Cluster.MemberList").members for url in one.clientURLs})
    stranger.call("KV.Put", key=b"key")
    nodes[2].send_signal(signal.SIGSTOP)
    enable(admin)
    assert refusal(admin.stream("Auth.RoleAdd", [{"name": "quick"}], timeout=4)) == ""
    # These calls reach the member before it learns that authentication is enabled.
    early = [stranger.stream("KV.DeleteRange", [{"key": b"key"}]), stranger.stream("Auth.AuthDisable", [{}])]
    nodes[2].send_signal(signal.SIGCONT)
    assert all(refusal(call) for call in early)
    assert admin.call("KV.Range", key=b"key").count == 1
    assert admin.call("Auth.AuthStatus").enabled


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("--etcd-cert-file server.crt --etcd-key-file server.key", "give the node a secret"),
        ("--etcd-cert-file server.crt --etcd-key-file app.key", "--etcd-key-file app.key"),
        (f"{FILES} --etcd-trusted-ca-file ca.crt", "without --etcd-cert-file"),
        (f"{FILES} --etcd-client-cert-auth", "--etcd-trusted-ca-file"),
        (f"{FILES} --etcd-open --etcd-any-certificate", "--etcd-any-certificate does not apply"),
    ],
)
def test_flags_that_would_protect_less_than_they_say_are_refused(deployment, flags, expected):
    assert deployment.paste(f"kontiki server --data data --etcd 10.0.0.1:2379 {flags}").wait(PATIENCE_SECONDS) != 0
    assert expected in deployment.log()
