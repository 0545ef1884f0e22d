"""Old versions of programs leave the registry of a running node."""

from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace
from tests.admin.api.running_node import RunningNode
from tests.sdk.connected_processes import connected, write_program
from tests.support.polling import wait_for

from perdure.admin.api.deployments import version_retirement
from perdure.node.registry.model import Registry
from perdure.node.workers.retirement import VERSION_KEPT_MS

pytestmark = pytest.mark.long


@pytest.fixture
def server(tmp_path: Path) -> Iterator[RunningNode]:
    node = RunningNode(tmp_path / "data")
    node.start()
    yield node
    node.stop()


def test_unneeded_versions_go_and_may_come_back(server: RunningNode, tmp_path: Path) -> None:
    url = server.ingress_url
    for version in ("v1", "v2", "v3"):
        with connected(write_program(tmp_path, version), url) as process:
            if version == "v2":
                body = {"card": "7", "seconds": 3600}
                sent = server.send("/Shop/buy/send", body)
                # From its first recorded step on, an invocation needs its version.
                wait_for(partial(server.describe, sent), lambda shown: "deployment" in shown)
            process.terminate()
            process.wait(60)
    first, second, third = _ids(server)
    _retire(server)
    assert _ids(server) == [first, second, third]
    _let_a_day_pass(server)
    _retire(server)
    assert _ids(server) == [second, third]  # an invocation needs one, and the other is the latest
    server.admin("PATCH", f"/invocations/{sent}/kill")
    _retire(server)
    _let_a_day_pass(server)
    with connected(write_program(tmp_path, "v2"), url):
        _retire(server)
        assert _ids(server) == [second, third]
        refused = server.admin("DELETE", f"/deployments/{second}")
        assert refused.status == 409 and "stop them first" in refused.json()["message"]
        server.admin("DELETE", f"/deployments/{second}?force=true")
        assert wait_for(lambda: _ids(server), lambda ids: len(ids) == 2) == [third, second]


def _ids(server: RunningNode) -> list[str]:
    """Returns the ids of the deployments, oldest first."""
    return [each["id"] for each in server.admin("GET", "/deployments").json()["deployments"]]


def _retire(server: RunningNode) -> None:
    administration = server.node.administration
    assert administration is not None
    server._run(version_retirement.retire(administration.application._context))


def _let_a_day_pass(server: RunningNode) -> None:
    """Lets versions be unneeded for a day longer."""

    def edit(registry: Registry) -> Registry:
        aged = {
            id: replace(each, unneeded_since_ms=max(each.unneeded_since_ms - VERSION_KEPT_MS, 0))
            for id, each in registry.deployments.items()
        }
        return replace(registry, deployments=aged)

    async def change() -> None:
        await server.node.components.registry.change(edit)

    server._run(change())
