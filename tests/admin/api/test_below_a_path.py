"""The admin port behind a proxy that passes its own path on."""

from collections.abc import Iterator

import pytest
from msgspec.structs import replace
from tests.admin.api.running_node import HttpResponse, RunningNode
from tests.support.ports import free_port

from perdure.node.config.model import AdminConfig
from perdure.node.config.values import Address

HTML = {"accept": "text/html"}


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    address = Address("127.0.0.1", free_port())
    admin = AdminConfig(bind_address=address, advertised_address="https://ops.example/perdure/")
    node = RunningNode(
        tmp_path_factory.mktemp("path"), configure=lambda config: replace(config, admin=admin)
    )
    node.start()
    node.admin_url = f"http://{address}"
    yield node
    node.stop()


@pytest.mark.slow
def test_requests_with_and_without_the_path_are_the_same(node: RunningNode) -> None:
    def get(path: str) -> HttpResponse:
        return node.admin("GET", path, headers=HTML)

    for path in ("/ui/", "/ui/docs/ui", "/ui/manual/ui.md", "/deployments?x=1", "/v3/version"):
        assert get(path).status == 200
    for path in ("/ui/services", "/ui/manual/ui.md", "/perdure/views", "/v5/deployments"):
        assert get(f"/perdure{path}").body == get(path).body
    for start in ("/", "/perdure", "/perdure/"):
        assert get(start).headers["location"] == "/perdure/ui/"
    assert "is_complete" in get("/perdure/deployments").json()  # a route of its own
    assert get("/perdurex/ui/").status == 404
