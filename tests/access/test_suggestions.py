"""Requests with a misspelled name or on the wrong port get advice that reveals nothing hidden."""

import pytest
from tests.access.conftest import KEYS, bearer
from tests.admin.api.running_node import RunningNode, request

from perdure import Service, SyncClient, TerminalError

pytestmark = pytest.mark.slow
probe = Service("Probe", elsewhere=True)


@probe.handler
async def echo(text: str) -> str: ...


def _message(url: str, path: str, key: str = "admin") -> str:
    return request(url, "GET", path, b"", bearer(key)).json()["message"]


@pytest.mark.parametrize(
    ("path", "advice"),
    [
        ("/probe/echo", "did you mean 'Probe'?"),
        ("/perdure/send/Prob/echo", "did you mean 'Probe'?"),
        ("/Probe/Echo", "did you mean 'echo'?"),
        ("/Probe/banana", "perdure services describe Probe"),
        ("/Banana/echo", "start its program"),
        ("/ui/", "admin port"),
        ("/ui/services", "admin port"),
        ("/perdure/invocations/inv_1", "admin port"),
        ("/perdure/overview", "admin port"),
    ],
)
def test_advice_on_the_ingress(closed_node: RunningNode, path: str, advice: str) -> None:
    assert advice in _message(closed_node.ingress_url, path)


def test_advice_requires_permission(closed_node: RunningNode) -> None:
    assert "Probe" not in _message(closed_node.ingress_url, "/probe/echo", "limited")
    assert closed_node.ingress_url not in _message(closed_node.admin_url, "/Probe/echo", "nobody")


def test_private_names_are_not_suggested(closed_node: RunningNode) -> None:
    def set_public(is_public: bool) -> None:
        headers = {"content-type": "application/json", **bearer("admin")}
        body = {"public": is_public}
        assert closed_node.admin("PATCH", "/services/Probe", body, headers=headers).status == 200

    set_public(False)
    try:
        assert "Probe" not in _message(closed_node.ingress_url, "/probe/echo")
        assert "echo" not in _message(closed_node.ingress_url, "/Probe/Echo")
    finally:
        set_public(True)


def test_client_with_its_ports_swapped(closed_node: RunningNode) -> None:
    ingress, admin = closed_node.ingress_url, closed_node.admin_url
    with SyncClient(admin, admin_url=ingress, token=KEYS["admin"]) as client:
        with pytest.raises(TerminalError, match=f"use the ingress at {ingress}"):
            client.call(echo, "tea")
        with pytest.raises(TerminalError, match="use the admin port"):
            list(client.list())
