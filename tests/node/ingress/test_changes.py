"""``/perdure/invocations/…``: cancels, and signals with a name."""

import pytest
from tests.node.ingress.client import UNKNOWN_ID, Client, check_error
from tests.node.ingress.ingress_harness import ScenarioRunner

from perdure.core.errors import OutcomeUnknown
from perdure.engine.tables.invocations import HandlerKind, Target
from perdure.node.partition.gateway import FoundInvocation

_PATH = f"/perdure/invocations/{UNKNOWN_ID}"


@pytest.mark.parametrize(
    ("method", "path", "status"),
    [
        ("POST", f"{_PATH}/cancel", 404),
        ("POST", f"{_PATH}/cancel/?now", 404),
        ("POST", f"{_PATH}/signals/paid/resolve", 404),
        ("POST", f"{_PATH}/signals/a%2Fb/reject", 404),
        ("GET", f"{_PATH}/cancel", 405),
        ("PUT", f"{_PATH}/cancel", 405),
        ("PUT", f"{_PATH}/signals/paid/resolve", 400),
        ("GET", f"{_PATH}/output/?now", 404),
        ("POST", f"{_PATH}/status", 405),
        ("POST", f"{_PATH}/kill", 400),
        ("POST", f"{_PATH}/signals//resolve", 400),
        ("POST", f"{_PATH}/signals/paid/send", 400),
        ("POST", f"{_PATH}/signals/%FF/resolve", 400),
        ("POST", "/perdure/invocations/inv_1/cancel", 400),
        ("POST", "/perdure/invocations/", 400),
        ("POST", "/perdure/nothing", 404),
    ],
)
def test_refusals_name_their_reason(
    runner: ScenarioRunner, client: Client, method: str, path: str, status: int
) -> None:
    async def scenario() -> None:
        check_error(await client.request(method, path), status)

    runner.run(scenario())


def test_value_that_is_no_json_is_refused(runner: ScenarioRunner, client: Client) -> None:
    async def scenario() -> None:
        headers = [("content-type", "application/json")]
        reply = await client.request("POST", f"{_PATH}/signals/paid/resolve", b"yes", headers)
        check_error(reply, 400)

    runner.run(scenario())


@pytest.mark.parametrize("is_proposed", [True, False])
def test_error_says_whether_a_signal_may_have_arrived(
    runner: ScenarioRunner, client: Client, monkeypatch: pytest.MonkeyPatch, is_proposed: bool
) -> None:
    found = FoundInvocation(Target("Shop", "buy", None, HandlerKind.SERVICE), None, 0, True)
    error = OutcomeUnknown("the leader has stopped")

    async def scenario() -> None:
        reply = await client.request("POST", f"{_PATH}/signals/paid/resolve")
        check_error(reply, 503)
        assert ("x-restate-id" in reply.headers) == is_proposed

    gateway = runner.harness.ingress._gateway
    monkeypatch.setattr(
        gateway, "look_up", lambda _, on_found: on_found(found if is_proposed else error)
    )
    monkeypatch.setattr(gateway, "propose", lambda _, __, ___, on_lost, **____: on_lost(error))
    runner.run(scenario())


def test_strangers_from_other_machines_end_nothing(
    runner: ScenarioRunner, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        check_error(await client.request("POST", f"{_PATH}/cancel"), 403)
        check_error(await client.request("POST", f"{_PATH}/signals/paid/resolve"), 404)

    monkeypatch.setattr(runner.harness.ingress._gate, "is_local", False)
    runner.run(scenario())
