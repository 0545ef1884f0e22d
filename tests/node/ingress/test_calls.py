"""Calls and sends over real sockets and real partitions, with both HTTP versions."""

import asyncio
import json
from unittest.mock import patch

import pytest
from tests.node.ingress.client import Client, check_error, fresh_key
from tests.node.ingress.ingress_harness import ScenarioRunner

from perdure.core.ids import parse_invocation_id
from perdure.engine.commands.commands import AdoptRules
from perdure.engine.tables.invocations import Scheduled
from perdure.engine.tables.ruleset import Rule, rule_key
from perdure.node.registry.pool_members import HandlerPools, Pool
from perdure.proto.templates import Template

JSON = ("content-type", "application/json")


def test_call_of_a_service(runner: ScenarioRunner, client: Client) -> None:
    async def scenario() -> None:
        reply = await client.post("/Greeter/greet", "Ada")
        assert (reply.status, reply.body) == (200, b'"Hello Ada"')
        assert reply.headers["content-type"] == "application/json"
        assert parse_invocation_id(reply.headers["x-restate-id"])
        assert "idempotency-expires" not in reply.headers
        assert "x-restate-error-source" not in reply.headers
        assert "date" in reply.headers
        for target in ("//Greeter/greet", "/Greeter/greet/", "/restate/call/Greeter/greet"):
            assert (await client.post(target, "Ada")).body == b'"Hello Ada"'

    runner.run(scenario())


@pytest.mark.parametrize("method", ["GET", "POST"])
def test_call_without_input_or_output(runner: ScenarioRunner, client: Client, method: str) -> None:
    async def scenario() -> None:
        reply = await client.request(method, "/Greeter/silent")
        assert (reply.status, reply.body) == (200, b"")
        assert "content-type" not in reply.headers
        assert "x-restate-id" in reply.headers

    runner.run(scenario())


@pytest.mark.parametrize(
    ("segment", "key"),
    [
        ("k", "k"),
        ("a%2Fb", "a/b"),
        ("a+b%20c", "a+b c"),
        ("a%zz", "a%zz"),
        ("", ""),
        ("%C3%A4", "ä"),
    ],
)
def test_keys(runner: ScenarioRunner, client: Client, segment: str, key: str) -> None:
    async def scenario() -> None:
        for target in (f"/Counter/{segment}/key", f"/restate/call/Counter/{segment}/key"):
            assert (await client.request("GET", target)).body.decode() == key

    runner.run(scenario())


def test_handler_sees_path_and_headers(runner: ScenarioRunner, client: Client) -> None:
    async def scenario() -> None:
        fields = [("x-b", "1"), ("X-A".lower(), "2"), ("authorization", "t"), ("cookie", "c=1")]
        fields += [("idempotency-key", fresh_key("headers")), ("x-b", "3"), ("cookie", "d=é")]
        reply = await client.request("GET", "/Greeter/headers?a=%20b", headers=fields)
        seen = [tuple(pair) for pair in json.loads(reply.body)]
        assert seen[0] == ("x-restate-ingress-path", "/Greeter/headers?a=%20b")
        assert [pair for pair in seen if pair[0] in ("x-b", "x-a", "authorization", "cookie")] == [
            ("x-b", "1, 3"),
            ("x-a", "2"),
            ("authorization", "t"),
            ("cookie", "c=1; d=é"),
        ]
        assert not {"host", "connection", "idempotency-key"} & {name for name, _ in seen}
        assert not [name for name, _ in seen if name.startswith(":")]

    runner.run(scenario())


def test_large_body(runner: ScenarioRunner, client: Client) -> None:
    async def scenario() -> None:
        body = bytes(range(256)) * 8 * 1024
        reply = await client.request("POST", "/Greeter/echo", body, [("content-type", "x/y")])
        assert reply.body == body
        assert reply.headers["content-type"] == "application/octet-stream"

    runner.run(scenario())


@pytest.mark.parametrize("code", [200, 418, 599])
def test_terminal_error_is_the_response(runner: ScenarioRunner, client: Client, code: int) -> None:
    async def scenario() -> None:
        body = str(code).encode()
        reply = await client.request("POST", "/Greeter/fail", body, [("content-type", "x/y")])
        document = check_error(reply, code, "invocation")
        assert (document["message"], document["metadata"]) == ("as asked", {"k": "v"})
        assert "x-restate-id" in reply.headers

    runner.run(scenario())


@pytest.mark.parametrize("code", [99, 101, 204, 304, 999, 1000])
def test_error_codes_without_an_http_status(
    runner: ScenarioRunner, client: Client, code: int
) -> None:
    async def scenario() -> None:
        body = str(code).encode()
        reply = await client.request("POST", "/Greeter/fail", body, [("content-type", "x/y")])
        assert reply.status == 500
        assert reply.document["code"] == code
        # The connection is still good.
        assert (await client.post("/Greeter/greet", "Ada")).status == 200

    runner.run(scenario())


REFUSED: list[tuple[str, str, list[tuple[str, str]], bytes, int]] = [
    ("GET", "/", [], b"", 400),
    ("POST", "/Greeter", [JSON], b"1", 400),
    ("POST", "/Greeter/greet/foo", [JSON], b"1", 400),
    ("POST", "/openapi/x", [], b"", 404),
    ("POST", "/Unknown/greet", [JSON], b"1", 404),
    ("POST", "/Greeter/nothing", [JSON], b"1", 404),
    ("POST", "/Gr%65eter/greet", [JSON], b"1", 404),
    ("POST", "/Greeter/hidden", [JSON], b"1", 400),
    ("PUT", "/Greeter/greet", [JSON], b"1", 405),
    ("DELETE", "/Greeter/greet", [JSON], b"", 405),
    ("PUT", "/Unknown/greet", [JSON], b"1", 404),
    ("POST", "/Greeter/greet", [], b"1", 400),
    ("POST", "/Greeter/greet", [("content-type", "text/plain")], b"1", 400),
    ("POST", "/Greeter/greet", [JSON], b"", 400),
    ("POST", "/Greeter/silent", [JSON], b"1", 400),
    ("POST", "/Greeter/greet?delay=1s", [JSON], b"1", 400),
    ("POST", "/Greeter/greet/send?delay=foo", [JSON], b"1", 400),
    ("POST", "/Flow/w/run", [JSON, ("idempotency-key", "k")], b"1", 400),
    ("POST", "/restate/scope/s%20s/call/Greeter/greet", [JSON], b"1", 400),
    ("POST", "/Greeter/greet?limit-key=a", [JSON], b"1", 400),
    ("POST", "/Greeter/greet", [JSON, ("x-restate-limit-key", "a/b")], b"1", 400),
    ("POST", "/Greeter/greet", [JSON, ("x-perdure-urgency", "8")], b"1", 400),
    ("POST", "/Counter/%ff%fe/add", [JSON], b"1", 400),
]


@pytest.mark.slow
@pytest.mark.parametrize(("method", "target", "headers", "body", "status"), REFUSED)
def test_refused_requests(
    runner: ScenarioRunner,
    client: Client,
    method: str,
    target: str,
    headers: list[tuple[str, str]],
    body: bytes,
    status: int,
) -> None:
    async def scenario() -> None:
        reply = await client.request(method, target, body, headers)
        assert check_error(reply, status)["restate_code"].startswith("REQ")
        assert "x-restate-id" not in reply.headers

    runner.run(scenario())


def test_send(runner: ScenarioRunner, client: Client) -> None:
    async def scenario() -> None:
        for target in ("/Greeter/wait/send", "/restate/send/Greeter/wait"):
            reply = await client.request("POST", target)
            assert reply.status == 202
            assert reply.document == {
                "invocationId": reply.headers["x-restate-id"],
                "status": "Accepted",
            }

    runner.run(scenario())


def test_delayed_send_is_scheduled(runner: ScenarioRunner, client: Client) -> None:
    async def scenario() -> None:
        key = fresh_key("delayed")
        first = await client.post("/Greeter/greet/send?delay=P1D", "Ada", idempotency_key=key)
        assert first.document["status"] == "Accepted"
        id_ = parse_invocation_id(first.document["invocationId"])
        row = runner.harness.runtime.gateway.store(int.from_bytes(id_[:8])).invocations.get(id_)
        assert isinstance(row, Scheduled)
        assert first.document["executionTime"].endswith("000000Z")
        again = await client.post("/Greeter/greet/send?delay=1s", "Ada", idempotency_key=key)
        assert again.document == {**first.document, "status": "PreviouslyAccepted"}

    runner.run(scenario())


def test_delay_of_zero(runner: ScenarioRunner, client: Client) -> None:
    async def scenario() -> None:
        key = fresh_key("now")
        sent = await client.post("/Greeter/greet/send?delay=0s", "Ada", idempotency_key=key)
        assert "executionTime" in sent.document
        reply = await client.get(f"/restate/attach/{sent.document['invocationId']}")
        assert reply.body == b'"Hello Ada"'

    runner.run(scenario())


@pytest.mark.parametrize("key", ["k", "", "with blanks, and more"])
def test_idempotency_key_repeats_the_response(
    runner: ScenarioRunner, client: Client, key: str
) -> None:
    async def scenario() -> None:
        target = f"/Counter/{fresh_key('idempotent')}/add"
        first = await client.post(target, "Ada", idempotency_key=key)
        assert (first.status, first.body) == (200, b'"Hello Ada"')
        assert "idempotency-expires" not in first.headers
        again = await client.post(target, "Bob", idempotency_key=key)
        assert (again.status, again.body) == (200, b'"Hello Ada"')
        assert again.headers["x-restate-id"] == first.headers["x-restate-id"]
        assert again.headers["idempotency-expires"].endswith("+00:00")
        sent = await client.post(f"{target}/send", "Cyd", idempotency_key=key)
        assert sent.status == 202
        assert sent.document == {
            "invocationId": first.headers["x-restate-id"],
            "status": "PreviouslyAccepted",
        }

    runner.run(scenario())


def test_failure_is_repeated_too(runner: ScenarioRunner, client: Client) -> None:
    async def scenario() -> None:
        fields = [("content-type", "x/y"), ("idempotency-key", fresh_key("failing"))]
        first = await client.request("POST", "/Greeter/fail", b"418", fields)
        again = await client.request("POST", "/Greeter/fail", b"500", fields)
        assert check_error(first, 418, "invocation") == check_error(again, 418, "invocation")
        assert "idempotency-expires" in again.headers
        assert "idempotency-expires" not in first.headers

    runner.run(scenario())


def test_workflow_runs_once(runner: ScenarioRunner, client: Client) -> None:
    async def scenario() -> None:
        key = fresh_key("flow")
        sent = await client.post(f"/Flow/{key}/run/send", 1)
        assert sent.document["status"] == "Accepted"
        again = await client.post(f"/Flow/{key}/run/send", 1)
        assert again.document["status"] == "PreviouslyAccepted"
        called = await client.post(f"/Flow/{key}/run", 1)
        check_error(called, 409, "invocation")
        assert called.headers["x-restate-id"] == sent.document["invocationId"]
        status = await client.post(f"/Flow/{key}/status", "Ada", idempotency_key="k")
        assert status.body == b'"Hello Ada"'

    runner.run(scenario())


async def adopt(runner: ScenarioRunner, rules: tuple[tuple[str, Rule], ...]) -> None:
    """Adds rules to the rules of each partition."""
    for each in runner.harness.runtime.partitions:
        version = each.processor.store.ruleset.version + 1
        adopted = asyncio.get_running_loop().create_future()
        each.leader.propose(AdoptRules(version, rules, ()), 0, adopted.set_result)
        await adopted


def test_call_is_refused_if_too_many_wait(runner: ScenarioRunner, client: Client) -> None:
    scope = fresh_key("full")
    rules = ((rule_key(scope), Rule(rate=(1, 20_000), queue=0)),)

    async def scenario() -> None:
        await adopt(runner, rules)
        headers = [JSON, ("x-perdure-urgency", "0")]
        path = f"/restate/scope/{scope}"
        reply = await client.request("POST", f"{path}/call/Greeter/greet", b'"Ada"', headers)
        assert reply.status == 200
        for verb in ("call", "send"):
            reply = await client.request("POST", f"{path}/{verb}/Greeter/greet", b'"Ada"', headers)
            document = check_error(reply, 429)
            assert document["restate_code"] == "REQ0016"
            assert 1 <= int(reply.headers["retry-after"]) <= 20
            assert scope in document["message"]
            assert "x-restate-id" not in reply.headers

    runner.run(scenario())


def test_calls_enter_shared_pools(runner: ScenarioRunner, client: Client) -> None:
    pool = f"@{fresh_key('shared')}"
    rules = ((rule_key(f"{pool}/*"), Rule(rate=(1, 20_000), queue=0)),)
    members = [Pool(50, pool, (Template(pool), Template("{header:x-tenant}")), None)]

    async def scenario() -> None:
        await adopt(runner, rules)
        for tenant in ("a", "b", "c"):
            headers = [JSON, ("x-tenant", tenant)]
            reply = await client.request("POST", "/Greeter/greet", b'"Ada"', headers)
            assert (reply.status, reply.body) == (200, b'"Hello Ada"')
            for target in ("/Greeter/greet", "/Greeter/greet/send"):
                reply = await client.request("POST", target, b'"Ada"', headers)
                document = check_error(reply, 429)
                assert f"{pool}/{tenant}" in document["message"]
                assert 1 <= int(reply.headers["retry-after"]) <= 20

    with patch.object(
        runner.harness.catalogue, "shared_pools", {"Greeter/greet": HandlerPools(members)}
    ):
        runner.run(scenario())


def test_only_generated_keys_of_plain_services_get_advice(
    runner: ScenarioRunner, client: Client
) -> None:
    async def advice(target: str, key: str) -> str | None:
        reply = await client.post(target, "Ada", idempotency_key=fresh_key(key))
        return reply.headers.get("x-perdure-buckets")

    async def scenario() -> None:
        assert await advice("/Greeter/greet", "perdure-auto-") is None
        with patch.object(runner.harness.runtime.gateway, "advise", lambda *_: b"f0"):
            assert await advice("/Greeter/greet", "perdure-auto-") == "f0"
            assert await advice("/Greeter/greet/send", "perdure-auto-") == "f0"
            assert await advice("/Greeter/greet", "order-") is None
            assert await advice(f"/Counter/{fresh_key('key')}/add", "perdure-auto-") is None

    runner.run(scenario())
