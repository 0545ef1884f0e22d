"""An event that lacks its workflow's key is rejected, rather than merged with other events."""

import json

import pytest
from tests.admin.api.running_node import RunningNode, request


@pytest.mark.parametrize("handler", ["run", "confirm"])
def test_workflow_needs_a_key(server: RunningNode, handler: str) -> None:
    path = "/perdure/webhooks/payments"
    settings = {"verify": "none", "to": f"service://Flow/{handler}", "key": "{input:/order}"}
    assert server.admin("PUT", path, settings).status == 200
    for event in ({}, {"order": None}, {"order": ""}, {"order": [1]}):
        response = request(server.ingress_url, "POST", path, json.dumps(event).encode(), {})
        assert response.status == 400, event
        assert "{input:/order}" in response.json()["message"]
    if handler == "run":
        assert request(server.ingress_url, "POST", path, b'{"order": "none"}', {}).status == 202
    assert server.admin("DELETE", path).status < 300
