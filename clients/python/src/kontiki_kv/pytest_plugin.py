"""Fixtures that pytest finds once the package is installed."""

import uuid
from collections.abc import Iterator

import pytest

from . import Client
from .testing import Node, start_node


@pytest.fixture(scope="session")
def kontiki_node() -> Iterator[Node]:
    """A real node that all tests of the session share."""
    with start_node() as node:
        yield node


@pytest.fixture
def kontiki_namespace(kontiki_node: Node) -> Iterator[str]:
    """The name of an empty namespace, which is deleted after the test."""
    name = f"test-{uuid.uuid4().hex}"
    kontiki_node.run("namespace", "create", name)
    yield name
    kontiki_node.run("namespace", "delete", name, "--now")


@pytest.fixture
def kontiki_client(kontiki_node: Node, kontiki_namespace: str) -> Iterator[Client]:
    """A blocking client in the test's namespace. Its timeout allows for a busy machine."""
    with Client(kontiki_node.address, timeout=60) as client:
        yield client.namespace(kontiki_namespace)
