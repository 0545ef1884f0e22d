"""``/send-many``: each input is treated like a send of its own."""

import json
from base64 import b64encode
from typing import Any
from unittest.mock import DEFAULT, Mock, patch

import pytest
from tests.node.ingress.client import Client, Reply, check_error, fresh_key
from tests.node.ingress.ingress_harness import ScenarioRunner

from perdure.access.caller import ANONYMOUS, Caller, Limits
from perdure.core.errors import Overloaded
from perdure.core.limits import BULK_SEND_BYTES_MAX, BULK_SEND_INPUTS_MAX
from perdure.web.codec_interface import RequestHead
from perdure.web.exchange import Exchange


def item(value: object, key: str | None = None, **fields: str) -> dict[str, Any]:
    return {"body": b64encode(json.dumps(value).encode()).decode(), "idempotencyKey": key, **fields}


def outcomes(reply: Reply) -> list[str | int]:
    assert reply.status == 200, reply
    return [each.get("status") or each["code"] for each in reply.document]


@pytest.mark.parametrize(
    "path",
    [
        "/Greeter/greet/{}",
        "/Greeter/greet/{}?delay=1h",
        "/Counter/a%2Fb/add/{}",
        "/restate/{}/Greeter/greet",
        "/restate/scope/acme/{}/Counter/k/add",
    ],
)
def test_inputs_get_the_ids_of_single_sends(runner: ScenarioRunner, client: Client, path: str):
    keys = [fresh_key("key") for _ in range(3)]
    first = runner.run(client.post(path.format("send"), 1, idempotency_key=keys[1]))
    reply = runner.run(client.post(path.format("send-many"), [item(1, key) for key in keys]))
    assert outcomes(reply) == ["Accepted", "PreviouslyAccepted", "Accepted"]
    assert reply.document[1]["invocationId"] == first.document["invocationId"]
    last = runner.run(client.post(path.format("send"), 1, idempotency_key=keys[2])).document
    assert last == reply.document[2] | {"status": "PreviouslyAccepted"}


def test_each_invocation_gets_its_own_body(runner: ScenarioRunner, client: Client) -> None:
    reply = runner.run(client.post("/Greeter/echo/send-many", [item(1), item(22), {}, item(3)]))
    paths = [f"/restate/attach/{each['invocationId']}" for each in reply.document]
    assert [runner.run(client.get(path)).body for path in paths] == [b"1", b"22", b"", b"3"]


def test_invalid_inputs_dont_affect_the_others(runner: ScenarioRunner, client: Client) -> None:
    def send(path: str, *inputs: object) -> list[str | int]:
        return outcomes(runner.run(client.post(f"{path}/send-many", inputs)))

    valid, wrong_type = item("a", fresh_key("key")), item("a", contentType="text/plain")
    inputs = valid, item("a", "k" * 100_000), wrong_type, {}, item("a")
    assert send("/Greeter/greet", *inputs) == ["Accepted", 400, 400, 400, "Accepted"]
    assert send("/Greeter/hidden", item("a"), item("b")) == [400, 400]
    assert send("/Greeter/unknown", item("a")) == [404]
    assert send("/Greeter/greet") == []


def test_invalid_requests(runner: ScenarioRunner, client: Client) -> None:
    path, too_many = "/Greeter/echo/send-many", [{}] * (BULK_SEND_INPUTS_MAX + 1)
    for body in (too_many, {}, [1], [{"body": "?"}], [{"headers": {}}]):
        check_error(runner.run(client.post(path, body)), 400)
    check_error(runner.run(client.post(path, [{}], idempotency_key="k")), 400)
    check_error(runner.run(client.post(path, [item("x" * BULK_SEND_BYTES_MAX)])), 413)
    check_error(runner.run(client.get(path)), 405)


def test_nothing_is_submitted_after_an_overload(runner: ScenarioRunner, client: Client) -> None:
    gateway = runner.harness.runtime.gateway
    propose = Mock(wraps=gateway.propose)
    propose.side_effect = [DEFAULT, Overloaded("the log is full")]
    with patch.object(gateway, "propose", propose):
        reply = runner.run(client.post("/Greeter/echo/send-many", [{}] * 4))
    assert outcomes(reply) == ["Accepted", 503, 503, 503]
    assert propose.call_count == 2


def test_each_input_counts_towards_the_rate_of_a_key(runner: ScenarioRunner) -> None:
    connection = Mock()
    exchange = Exchange(connection, RequestHead(1, b"POST", b"/Greeter/echo/send-many", [], False))
    exchange.caller = Caller("key/slow", ANONYMOUS.grants, Limits(rate=3, at_once=1))
    exchange.body = b"[{}, {}, {}, {}, {}]"
    ingress = runner.harness.ingress

    async def scenario() -> None:
        with patch.object(ingress._gate.throttle, "_clock", Mock(monotonic=lambda: 0.0)):
            ingress.on_head(exchange)
            ingress.on_exchange(exchange)
        await runner.harness.wait_until(lambda: exchange.is_finished)

    runner.run(scenario())
    _, status, _, body = connection.respond.call_args.args
    assert outcomes(Reply(status, {}, body)) == ["Accepted"] * 3 + [429] * 2
