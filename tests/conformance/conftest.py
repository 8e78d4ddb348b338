"""Runs each case with each client. docs/internals/clients.md explains how to add one."""

import os
import shlex
import sys
import uuid
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from cluster import PATIENCE, Cluster
from driver import Driver


def pytest_addoption(parser):
    parser.addoption("--driver", metavar="COMMAND", help="run the conformance cases with this driver, not the built-in ones")


def pytest_generate_tests(metafunc):
    if "flavour" in metafunc.fixturenames:
        metafunc.parametrize("flavour", ["custom"] if metafunc.config.getoption("driver") else ["rust", "blocking", "asyncio"])


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    """Runs the cases of one cluster in one process. A copy of each cluster in each process would overload a small machine."""
    for item in items:
        for name in {"shared_cluster", "divisible_cluster", "closed_cluster"}.intersection(item.fixturenames):
            item.add_marker(pytest.mark.xdist_group(name))


@pytest.fixture(scope="session")
def shared_cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        cluster.create()
        yield cluster


@pytest.fixture
def cluster(shared_cluster):
    yield shared_cluster
    shared_cluster.proxy.heal()


@pytest.fixture(scope="class")
def divisible_cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("divisible"), can_cut=True) as cluster:
        cluster.create()
        yield cluster


@pytest.fixture(scope="class")
def closed_cluster(tmp_path_factory):
    """A cluster with TLS, in which `anna` may use the prefix `anna/`. The folder has her certificate files."""
    with Cluster(tmp_path_factory.mktemp("closed")) as cluster:
        cluster.environment["KONTIKI_SECRET"] = cluster.run("secret")
        (cluster.folder / "other-ca.crt").write_text(cluster.run("cert", "ca"))
        cluster.environment["KONTIKI_SECRET"] = cluster.run("secret")
        cluster.create()
        cluster.run("cert", "user", "anna")
        cluster.run("user", "grant", "anna", "read,write", "--prefix", "anna/")
        yield cluster


@pytest.fixture
def p():
    """A key prefix that no other case uses."""
    return f"{uuid.uuid4().hex[:12]}/"


@pytest.fixture
def connect(pytestconfig):
    """A function that starts a driver, and connects it to a cluster."""

    def start(flavour, cluster, timeout=PATIENCE, proxies=None, **fields):
        if flavour == "custom":
            command = shlex.split(pytestconfig.getoption("driver"))
        elif flavour == "rust":
            command = [os.environ["CONFORMANCE_DRIVER"]]
        else:
            command = [sys.executable, Path(__file__).with_name("python_driver.py"), flavour]
        driver = drivers.enter_context(closing(Driver(command)))
        driver("connect", proxies=proxies or cluster.proxy.addresses, timeout_ms=timeout * 1000, **fields)
        return driver

    with ExitStack() as drivers:
        yield start


@pytest.fixture
def client(connect, flavour, cluster):
    return connect(flavour, cluster)
