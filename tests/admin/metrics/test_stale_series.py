"""Counters of removed services, hooks and webhooks are no longer among the metrics."""

from pathlib import Path

import pytest
from tests.admin.api.running_node import RunningNode, request

_JSON = {"content-type": "application/json"}


@pytest.mark.slow
def test_removed_names_have_no_metrics(tmp_path: Path) -> None:
    node = RunningNode(tmp_path)
    node.start()
    try:
        added = node.admin("POST", "/deployments", {"uri": node.service}).json()
        node.send("/Probe/echo/send", "hello")
        settings = {"verify": "github", "to": "service://Probe/echo", "secrets": ["env:HOME"]}
        assert node.admin("PUT", "/perdure/webhooks/shop", settings).status == 200
        request(node.ingress_url, "POST", "/perdure/webhooks/shop", b"{}", _JSON)

        def names() -> set[str]:
            text = request(node.node_url, "GET", "/metrics", b"", {}).body.decode()
            return {name for name in ('"Probe"', '"shop"') if name in text}

        assert names() == {'"Probe"', '"shop"'}
        assert node.admin("DELETE", "/perdure/webhooks/shop").status == 204
        assert names() == {'"Probe"'}
        assert node.admin("DELETE", f"/deployments/{added['id']}?force=true").status == 202
        assert names() == set()
    finally:
        node.stop()
