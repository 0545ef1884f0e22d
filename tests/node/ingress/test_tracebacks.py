"""Only callers with the ``look`` permission receive tracebacks."""

import pytest
from tests.admin.api.running_node import RunningNode, request
from tests.sdk.connected_processes import connected

from perdure.access.caller import Caller
from perdure.access.permissions import make_grant
from perdure.engine.tables.invocations import Failure, Target
from perdure.node.ingress.tracebacks import visible_failure
from perdure.proto.step_errors import TRACEBACK

PROGRAM = """
from perdure import Retry, Service

shop = Service("Shop")

@shop.handler(retry=Retry(tries=1), give_up=True)
async def buy() -> float:
    return 1 / 0  # confidential
"""


@pytest.mark.parametrize(("key", "is_shown"), [("eu-1", True), ("us-1", False)])
def test_permission_must_cover_the_target(key, is_shown):
    caller = Caller("oidc/corp/ada", [make_grant("caller"), make_grant("viewer", keys=["eu-"])])
    failure = Failure(500, "no", (("kind", "x"), (TRACEBACK, "source")), "source")
    shown = visible_failure(failure, caller, Target(service="Cart", handler="add", key=key, kind=1))
    assert shown == (failure if is_shown else Failure(500, "no", (("kind", "x"),)))


@pytest.mark.slow
def test_every_route_to_a_failure(tmp_path):
    (program := tmp_path / "shop.py").write_text(PROGRAM)
    node = RunningNode(tmp_path / "data")
    node.start()
    try:
        with connected(program, node.ingress_url):
            for role in ("caller", "operator"):
                key = node.admin("POST", "/perdure/keys", {"name": role, "role": role}).json()
                headers = {"x-perdure-key": key["key"], "idempotency-key": role}
                responses = [
                    request(node.ingress_url, "POST", "/Shop/buy", b"", headers) for _ in range(2)
                ]
                id = responses[0].headers["x-restate-id"]
                for verb in ("attach", "output", "status"):
                    path = f"/restate/{verb}/{id}"
                    responses.append(request(node.ingress_url, "GET", path, b"", headers))
                responses.append(node.admin("POST", "/perdure/call/Shop/buy", headers=headers))
                for response in responses:
                    assert b"ZeroDivisionError" in response.body
                    assert (b"confidential" in response.body) == (role == "operator")
    finally:
        node.stop()
