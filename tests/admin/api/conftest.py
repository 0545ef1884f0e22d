"""Nodes that the tests of one module share.

A node runs in the tests' own process. If it outlived its module, the faults that other modules
inject would reach it too.
"""

from collections.abc import Iterator

import pytest
from tests.admin.api.running_node import RunningNode, serve


@pytest.fixture(scope="module")
def empty_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    """A node without registered services."""
    server = RunningNode(tmp_path_factory.mktemp("admin-empty"))
    server.start()
    yield server
    server.stop()


@pytest.fixture(scope="session")
def services_url() -> Iterator[str]:
    url, process = serve("tests.admin.api.services:APP")
    yield url
    process.kill()
    process.wait()


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory, services_url: str) -> Iterator[RunningNode]:
    """A node on which the services of ``services.py`` are registered."""
    server = RunningNode(tmp_path_factory.mktemp("admin"))
    server.service = services_url
    server.start()
    response = server.admin("POST", "/deployments", {"uri": server.service})
    assert response.status == 201, response
    yield server
    server.stop()
