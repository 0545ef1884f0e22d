"""A node allows timed idempotency keys only once no older release can receive them."""

from unittest.mock import patch

from tests.node.ingress.ingress_harness import ScenarioRunner

from perdure.core.errors import NotImplementedHere


def test_confirmation_waits_for_the_upgrade_and_ids_never_change(runner: ScenarioRunner) -> None:
    client, timed = runner.harness.clients["HTTP/1.1"], f"perdure-auto-t{'1' * 31}"

    def send(key: str) -> tuple[bool, str]:
        reply = runner.run(client.post("/Greeter/greet/send", "Ada", idempotency_key=key))
        return "x-perdure-timed-keys" in reply.headers, reply.headers["x-restate-id"]

    gateway = runner.harness.runtime.gateway
    with patch.object(gateway, "check_hold", side_effect=NotImplementedHere("held")):
        held = [send("perdure-auto-1"), send(timed)]
    assert [is_confirmed for is_confirmed, _ in held] == [False, False]
    assert [send("perdure-auto-1"), send(timed)] == [(True, id) for _, id in held]
    assert not send("order-1")[0]
