"""The routes that continue from a failure, with Restate's SDK and with limited permissions."""

import pytest
from tests.admin.api.running_node import RunningNode, serve

pytestmark = pytest.mark.slow
PATH = "/internal/invocations_batch_operations/continue"


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    url, process = serve("tests.admin.api.continued_services:APP")
    node = RunningNode(tmp_path_factory.mktemp("continuing"))
    node.start()
    try:
        assert node.admin("POST", "/deployments", {"uri": url}).status == 201
        yield node
    finally:
        node.stop()
        process.kill()
        process.wait()


def fail(node, order):
    id = node.send("/Shop/invoice/send", order)
    node.wait_status(id, "completed")
    return id


def continue_as(node, id, *services):
    grant = {"name": "-".join(services).lower(), "role": "operator", "services": services}
    key = node.admin("POST", "/perdure/keys", grant).json()["key"]
    headers = {"content-type": "application/json", "authorization": f"Bearer {key}"}
    return node.admin("POST", PATH, {"invocation_ids": [id]}, headers=headers).json()


def read_result(node, id):
    return node.ingress("GET", f"/restate/invocation/{id}/attach").json()


def test_handlers_of_another_sdk_continue(node):
    id = fail(node, "a")
    assert node.admin("POST", f"{PATH}/preview", {"invocation_ids": [id]}).json()["callees"] == 1
    assert node.admin("POST", PATH, {"invocation_ids": [id]}).json()["callees"] == 1
    assert read_result(node, id) == [1, 2]


def test_operator_needs_permission_for_each_callee(node):
    id = fail(node, "b")
    (skip,) = continue_as(node, id, "Shop")["skipped"]
    assert skip["code"] == "callee_skipped"
    assert "Mailer" not in skip["reason"]
    assert continue_as(node, id, "Shop", "Mailer")["callees"] == 1
    assert read_result(node, id) == [1, 2]
