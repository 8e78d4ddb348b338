"""Host names and access tokens, as in Kubernetes. No test asks a name server."""

import socket
import subprocess
import threading

import pytest

from kontiki_kv import Client, DeniedError, InvalidError, Tls, UnavailableError
from kontiki_kv.testing import _environment, _program, _reserve_address, _run_tethered
from waiting import PATIENCE, until


@pytest.fixture
def name(monkeypatch):
    """Returns an endpoint with the port of `address`, and a name that resolves to the result of `look_up`."""

    def register(address, look_up=lambda: ["127.0.0.1"]):
        monkeypatch.setattr(socket, "getaddrinfo", lambda _, port, **__: [(0, 0, 0, "", (ip, port)) for ip in look_up()])
        return address.replace("127.0.0.1", "kontiki.test")

    return register


def test_name_with_both_address_families(kontiki_node, name):
    with Client(name(kontiki_node.address, lambda: ["::1", "127.0.0.1"]), timeout=PATIENCE) as db:
        assert db.get("absent") is None


def test_slow_lookup_outlasts_the_call_that_started_it(kontiki_node, name):
    answers, lookups = threading.Event(), []

    def look_up():
        lookups.append(answers.wait(PATIENCE))
        return ["127.0.0.1"]

    with Client(name(kontiki_node.address, look_up), timeout=PATIENCE) as db:
        for _ in range(3):
            with pytest.raises(UnavailableError):
                db.with_timeout(0.05).put("absent", "")
        assert not lookups
        answers.set()
        assert db.get("absent") is None


def test_name_that_appears_and_then_moves(kontiki_node, name):
    answers = iter([None, "::1"])

    def look_up():
        if ip := next(answers, "127.0.0.1"):
            return [ip]
        raise socket.gaierror("unknown name")

    with Client(name(kontiki_node.address, look_up), timeout=PATIENCE) as db:
        assert db.get("absent") is None


def test_endpoints_of_different_clusters_are_refused(kontiki_node, tmp_path):
    with _reserve_address() as other, _reserve_address() as silent:
        with _run_tethered([_program(), "server", "--data", tmp_path / "data", "--listen", other], tmp_path / "log"):
            with Client(other, timeout=PATIENCE) as db:
                db.put("owner", "anna")
            both = Client([kontiki_node.address, other], timeout=PATIENCE)
            with both as db, pytest.raises(InvalidError, match="different clusters"):
                db.get("owner")
        with Client([kontiki_node.address, silent], timeout=PATIENCE) as db:
            assert db.get("absent") is None


def test_token_is_all_that_a_client_of_a_service_needs(tmp_path, name):
    def run(*args):
        return subprocess.run([_program(), *args], env=_environment(), capture_output=True, text=True).stdout

    def admin(*args):
        return until(lambda: run("--endpoints", address, "--secret-file", secret, *args))

    def read(endpoint, key="shop/k", **credentials):
        with Client(endpoint, timeout=PATIENCE, **credentials) as db:
            return db.get(key)

    secret, ca, other_ca = tmp_path / "secret", tmp_path / "ca.crt", tmp_path / "other.crt"
    with _reserve_address() as address:
        for path in (other_ca, ca):
            secret.write_text(run("secret"))
            path.write_text(admin("cert", "ca"))
        server = [_program(), "server", "--data", tmp_path / "data", "--listen", address, "--secret-file", secret]
        with _run_tethered(server, tmp_path / "log"):
            token, service = admin("user", "add", "shop"), name(address)
            run(
                "--endpoints",
                address,
                "--secret-file",
                secret,
                "--timeout",
                f"{PATIENCE}s",
                "user",
                "grant",
                "shop",
                "read",
                "--prefix",
                "shop/",
            )
            assert read(f"https://{service}", token=token) is None
            assert read(service, token=token, tls=Tls(ca, node_name="node.kontiki.internal")) is None
            with pytest.raises(DeniedError, match="shop"):
                read(service, "other", token=token)
            # The certificate has the node's IP address, but it is the name that must match.
            for endpoint, tls in [(service, Tls(ca)), (address, Tls(other_ca))]:
                with pytest.raises(DeniedError, match="not trusted"):
                    read(endpoint, token=token, tls=tls)
    for bad in ["", token[:-5], token[:20] + token[20:].swapcase(), token * 2, secret.read_text(), token.encode()]:
        with pytest.raises((InvalidError, TypeError), match="kontiki user add") as failed:
            Client(address, token=bad)
        assert token[15:30] not in str(failed.value)
