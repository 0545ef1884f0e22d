"""Attach, output and lookup in all forms; awakeables; health."""

import itertools

import msgspec
import pytest
from tests.node.ingress.client import UNKNOWN_ID, Client, Reply, check_error
from tests.node.ingress.endpoint import AWAKEABLE_INDEX
from tests.node.ingress.ingress_harness import ScenarioRunner

from perdure.core.errors import BadRequest
from perdure.core.ids import (
    format_awakeable_id,
    format_invocation_id,
    make_invocation_id,
    parse_invocation_id,
)
from perdure.engine.commands.commands import Cancel, Kill
from perdure.node.ingress.awakeables import read_value
from perdure.node.registry.model import Registry

_FRESH = itertools.count()
UNKNOWN_AWAKEABLE = format_awakeable_id(make_invocation_id(1, 2), 17)


def fresh(stem: str) -> str:
    """Returns a key that no other test uses."""
    return f"{stem}{next(_FRESH)}"


def awakeable_of(reply: Reply, index: int = AWAKEABLE_INDEX) -> str:
    """Returns the awakeable of the invocation that a send started."""
    return format_awakeable_id(parse_invocation_id(reply.headers["x-restate-id"]), index)


def by_id(id_: str) -> dict[str, object]:
    return {"target": "invocation", "invocationId": id_}


def by_call(service: str, handler: str, idempotency_key: str, key: str | None) -> dict[str, object]:
    return {
        "target": "idempotentInvocation",
        "service": service,
        "handler": handler,
        "idempotencyKey": idempotency_key,
        **({"key": key} if key is not None else {}),
    }


@pytest.mark.parametrize(
    ("service", "key"), [("Greeter", None), ("Counter", "a/b"), ("Counter", "")]
)
def test_all_forms_name_the_same_invocation(
    runner: ScenarioRunner, client: Client, service: str, key: str | None
) -> None:
    async def scenario() -> None:
        idempotency_key = fresh("forms")
        segment = "" if key is None else "/" + key.replace("/", "%2F")
        fields = [("idempotency-key", idempotency_key)]
        sent = await client.request("POST", f"/{service}{segment}/wait/send", headers=fields)
        id_ = sent.headers["x-restate-id"]
        named = by_call(service, "wait", idempotency_key, key)
        path = f"/restate/invocation/{service}{segment}/wait/{idempotency_key}"
        forms = [
            ("GET", f"/restate/invocation/{id_}/", ""),
            ("GET", f"{path}/", ""),
            ("GET", "/restate/", f"/{id_}"),
        ]
        for method, before, after in forms:
            check_error(await client.request(method, f"{before}output{after}"), 470)
        check_error(await client.post("/restate/output", named), 470)
        found = await client.post("/restate/lookup", named)
        assert (found.status, found.document) == (200, {"invocationId": id_})

        attached = [client.start(method, f"{b}attach{a}") for method, b, a in forms]
        again = client.start("POST", f"/{service}{segment}/wait", headers=fields)
        statistics = runner.harness.ingress.statistics
        await runner.harness.wait_until(lambda: statistics().pending == len(attached) + 1)
        await runner.harness.endpoint.wait_started(f"{service}/wait")
        resolved = await client.request("POST", f"/restate/a/{awakeable_of(sent)}/resolve", b"done")
        assert (resolved.status, resolved.body) == (202, b"")
        for pending in (*attached, again):
            reply = await pending.reply()
            assert (reply.status, reply.body) == (200, b"done")
            assert reply.headers["x-restate-id"] == id_
            assert reply.headers["content-type"] == "application/octet-stream"
            assert "idempotency-expires" not in reply.headers
        for verb in ("attach", "output"):
            for method, before, after in forms:
                reply = await client.request(method, f"{before}{verb}{after}")
                assert (reply.status, reply.body) == (200, b"done")
                assert "idempotency-expires" in reply.headers
            assert (await client.post(f"/restate/{verb}", named)).body == b"done"

    runner.run(scenario())


def test_workflow(runner: ScenarioRunner, client: Client) -> None:
    async def scenario() -> None:
        key = fresh("w ")
        path = f"/restate/workflow/Flow/{key.replace(' ', '%20')}"
        named = {"target": "workflow", "workflowName": "Flow", "workflowKey": key}
        check_error(await client.get(f"{path}/output"), 404)
        sent = await client.post(f"/Flow/{key.replace(' ', '%20')}/run/send", 1)
        check_error(await client.get(f"{path}/output"), 470)
        attached = client.start("GET", f"{path}/attach")
        await client.request("POST", f"/restate/awakeables/{awakeable_of(sent)}/resolve", b"7")
        assert (await attached.reply()).body == b"7"
        assert (await client.get(f"{path}/output")).body == b"7"
        assert (await client.post("/restate/attach", named)).body == b"7"
        assert (await client.get(f"{path}/output")).headers["content-type"] == "application/json"

    runner.run(scenario())


def test_result_of_a_call_without_a_key_is_kept(runner: ScenarioRunner, client: Client) -> None:
    async def scenario() -> None:
        reply = await client.post("/Greeter/greet", "Ada")
        output = await client.get(f"/restate/output/{reply.headers['x-restate-id']}")
        assert (output.status, output.body) == (200, b'"Hello Ada"')

    runner.run(scenario())


def test_no_result_is_kept_without_retention(runner: ScenarioRunner, client: Client) -> None:
    async def scenario() -> None:
        reply = await client.request("POST", "/Greeter/forgotten")
        assert reply.status == 200
        check_error(await client.get(f"/restate/output/{reply.headers['x-restate-id']}"), 404)

    runner.run(scenario())


def test_unknown_invocation(runner: ScenarioRunner, client: Client) -> None:
    async def scenario() -> None:
        attached = await client.get(f"/restate/attach/{UNKNOWN_ID}")
        check_error(attached, 404, "invocation")
        assert attached.headers["x-restate-id"] == UNKNOWN_ID
        check_error(await client.get(f"/restate/output/{UNKNOWN_ID}"), 404)
        check_error(await client.get("/restate/invocation/Unknown/greet/k/output"), 404)
        check_error(await client.get("/restate/workflow/Unknown/k/output"), 404)
        looked = {"target": "workflow", "workflowName": "Unknown", "workflowKey": "k"}
        assert (await client.post("/restate/lookup", looked)).status == 200

    runner.run(scenario())


@pytest.mark.parametrize(
    ("method", "target", "status"),
    [
        ("GET", "/restate/attach/inv_1x", 400),
        ("POST", f"/restate/attach/{UNKNOWN_ID}", 405),
        ("GET", "/restate/attach", 405),
        ("POST", "/restate/attach", 400),
        ("GET", "/restate/lookup", 405),
        ("POST", f"/restate/invocation/{UNKNOWN_ID}/attach", 405),
        ("GET", f"/restate/invocation/{UNKNOWN_ID}/cancel", 404),
        ("POST", "/restate/health", 405),
        ("POST", "/restate/awakeables/sign_1x/resolve", 400),
        (
            "GET",
            f"/restate/awakeables/{UNKNOWN_AWAKEABLE}/resolve",
            405,
        ),
        ("POST", "/restate/foo", 404),
    ],
)
def test_refused_requests(
    runner: ScenarioRunner, client: Client, method: str, target: str, status: int
) -> None:
    async def scenario() -> None:
        reply = await client.request(method, target, b"{" if method == "POST" else b"")
        check_error(reply, status)
        assert ("allow" in reply.headers) == (status == 405)

    runner.run(scenario())


def test_rejected_awakeable_fails_its_invocation(runner: ScenarioRunner, client: Client) -> None:
    async def scenario() -> None:
        sent = await client.request("POST", "/Greeter/wait/send")
        id_ = sent.headers["x-restate-id"]
        attached = client.start("GET", f"/restate/invocation/{id_}/attach")
        for _ in range(2):  # the second has no effect
            reply = await client.request(
                "POST", f"/restate/a/{awakeable_of(sent)}/reject", b"not \xff today"
            )
            assert (reply.status, reply.body) == (202, b"")
            assert "content-type" not in reply.headers
        document = check_error(await attached.reply(), 500, "invocation")
        assert document["message"] == "not \ufffd today"

    runner.run(scenario())


@pytest.mark.parametrize(
    ("content_type", "body", "value"),
    [
        ("application/json", b'"yes"', b'"yes"'),
        ("Application/JSON; charset=utf-8", b'\xef\xbb\xbf {"a": 1}', b' {"a": 1}'),
        ("application/json", b"", b""),
        ("application/json", b"[" * 100_000 + b"]" * 100_000, b"[" * 100_000 + b"]" * 100_000),
        ("application/json", b"yes", None),
        ("application/json", b"{'a': 1}", None),
        ("application/json", b'"yes" "no"', None),
        ("application/problem+JSON; charset=utf-8", b"yes", None),
        ("application/cloudevents+json", b'{"a": 1}', b'{"a": 1}'),
        ("text/plain", b"yes", b"yes"),
        ("application/x-www-form-urlencoded", b"\xff", b"\xff"),
        ("", b"yes", b"yes"),
    ],
)
def test_awakeables_are_not_resolved_with_broken_json(
    content_type: str, body: bytes, value: bytes | None
) -> None:
    if value is not None:
        assert read_value(body, content_type) == value
    else:
        with pytest.raises(BadRequest, match="declared as JSON"):
            read_value(body, content_type)


def test_resolving_with_broken_json_is_refused(runner: ScenarioRunner, client: Client) -> None:
    async def scenario() -> None:
        sent = await client.request("POST", "/Greeter/wait/send")
        path = f"/restate/awakeables/{awakeable_of(sent)}/resolve"
        reply = await client.request("POST", path, b"yes", [("content-type", "application/json")])
        assert "in double quotes" in check_error(reply, 400)["message"]
        reply = await client.request("POST", path, b"True", [("content-type", "application/json")])
        assert "must be lowercase" in check_error(reply, 400)["message"]
        reply = await client.request("POST", path, b'"yes"', [("content-type", "application/json")])
        assert reply.status == 202

    runner.run(scenario())


def test_unknown_awakeables_are_accepted(runner: ScenarioRunner, client: Client) -> None:
    async def scenario() -> None:
        for id_ in (UNKNOWN_AWAKEABLE, UNKNOWN_AWAKEABLE.replace("sign", "prom")):
            for verb in ("resolve", "reject"):
                reply = await client.request("POST", f"/restate/awakeables/{id_}/{verb}")
                assert (reply.status, reply.body) == (202, b"")

    runner.run(scenario())


@pytest.mark.parametrize("is_kill", [False, True])
def test_ended_by_an_operator(runner: ScenarioRunner, client: Client, is_kill: bool) -> None:
    async def scenario() -> None:
        key = fresh("ended")
        count = len([name for name, _ in runner.harness.endpoint.started if name == "Counter/wait"])
        call = client.start("POST", f"/Counter/{key}/wait")
        waiting = await runner.harness.endpoint.wait_started("Counter/wait", count + 1)
        behind = client.start("POST", f"/Counter/{key}/wait")
        attached = client.start("GET", f"/restate/attach/{format_invocation_id(waiting)}")
        await runner.harness.wait_until(lambda: runner.harness.ingress.statistics().pending == 3)
        command = Kill(waiting) if is_kill else Cancel(waiting)
        gateway = runner.harness.runtime.gateway
        gateway.propose(command, int.from_bytes(waiting[:8]), lambda _: None, _fail)
        for pending in (call, attached):
            reply = await pending.reply()
            check_error(reply, 409, "invocation")
            assert reply.headers["x-restate-id"] == format_invocation_id(waiting)
        next_one = await runner.harness.endpoint.wait_started(
            "Counter/wait", count + 2 + (not is_kill)
        )
        gateway.propose(Kill(next_one), int.from_bytes(next_one[:8]), lambda _: None, _fail)
        check_error(await behind.reply(), 409, "invocation")

    runner.run(scenario())


def test_cancelled_before_its_start(runner: ScenarioRunner, client: Client) -> None:
    async def scenario() -> None:
        sent = await client.post("/Greeter/greet/send?delay=1d", "Ada")
        id_text = sent.headers["x-restate-id"]
        id_ = parse_invocation_id(id_text)
        attached = client.start("GET", f"/restate/attach/{id_text}")
        await runner.harness.wait_until(lambda: runner.harness.ingress.statistics().pending == 1)
        gateway = runner.harness.runtime.gateway
        gateway.propose(Cancel(id_), int.from_bytes(id_[:8]), lambda _: None, _fail)
        check_error(await attached.reply(), 409, "invocation")
        check_error(await client.get(f"/restate/attach/{id_text}"), 404, "invocation")

    runner.run(scenario())


def test_output_of_an_unregistered_handler(runner: ScenarioRunner, client: Client) -> None:
    async def scenario() -> None:
        reply = await client.post("/Greeter/greet", "Ada")
        target = f"/restate/output/{reply.headers['x-restate-id']}"
        registry = runner.harness.catalogue.registry
        runner.harness.set_registry(Registry())
        check_error(await client.get(target), 404)
        assert (await client.get("/restate/health")).document == {"services": []}
        runner.harness.set_registry(registry)
        assert (await client.get(target)).status == 200

    runner.run(scenario())


def test_output_keeps_its_content_type(runner: ScenarioRunner, client: Client) -> None:
    """A newer revision of the handler may return something else."""

    async def scenario() -> None:
        headers = [("content-type", "application/json"), ("idempotency-key", fresh("type"))]
        call = ("POST", "/Greeter/kept", b"1", headers)
        id_ = (await client.request(*call)).headers["x-restate-id"]
        registry = runner.harness.catalogue.registry
        newer = msgspec.json.encode(registry).replace(b"application/json", b"text/csv")
        runner.harness.set_registry(msgspec.json.decode(newer, type=Registry))
        headers[0] = ("content-type", "text/csv")
        for reply in (await client.get(f"/restate/output/{id_}"), await client.request(*call)):
            assert (reply.status, reply.headers["content-type"]) == (200, "application/json")
        reply = await client.request("POST", "/Greeter/kept", b"1", headers[:1])
        assert reply.headers["content-type"] == "text/csv"
        runner.harness.set_registry(registry)

    runner.run(scenario())


def test_status(runner: ScenarioRunner, client: Client) -> None:
    async def scenario() -> None:
        async def status(id_: str) -> object:
            reply = await client.get(f"/restate/status/{id_}")
            assert (reply.status, reply.headers["x-restate-id"]) == (200, id_)
            assert (await client.post("/restate/status", by_id(id_))).document == reply.document
            return reply.document

        key = fresh("status")
        scheduled = await client.request("POST", "/Greeter/wait/send?delay=1h")
        running = await client.request("POST", f"/Counter/{key}/wait/send")
        queued = await client.request("POST", f"/Counter/{key}/wait/send")
        ids = [reply.headers["x-restate-id"] for reply in (scheduled, running, queued)]
        started = ("Counter/wait", parse_invocation_id(ids[1]))
        await runner.harness.wait_until(lambda: started in runner.harness.endpoint.started)
        stages = [await status(id_) for id_ in ids]
        assert stages == [{"stage": "created"}, {"stage": "started"}, {"stage": "created"}]
        await client.request("POST", f"/restate/a/{awakeable_of(running)}/resolve", b"1")
        await client.get(f"/restate/attach/{ids[1]}")
        assert await status(ids[1]) == {"stage": "completed"}
        await client.request("POST", f"/restate/a/{awakeable_of(queued)}/resolve", b"1")

        failed = await client.request("POST", "/Greeter/fail", b"418", [("content-type", "x/y")])
        error = {"code": 418, "message": "as asked", "metadata": {"k": "v"}}
        assert await status(failed.headers["x-restate-id"]) == {
            "stage": "completed",
            "error": error,
        }
        check_error(await client.get(f"/restate/status/{UNKNOWN_ID}"), 404)
        check_error(await client.post("/restate/status", by_id(UNKNOWN_ID)), 404)

    runner.run(scenario())


def test_head_has_the_headers_of_get(runner: ScenarioRunner, client: Client) -> None:
    async def scenario() -> None:
        id_ = (await client.post("/Greeter/greet", "Ada")).headers["x-restate-id"]
        for target in ("/restate/health", f"/restate/output/{id_}", f"/restate/status/{id_}"):
            expected, reply = await client.get(target), await client.request("HEAD", target)
            assert (reply.status, reply.body) == (200, b"")
            assert reply.headers["content-length"] == str(len(expected.body))
        refused = await client.request("HEAD", "/Greeter/silent")
        assert (refused.status, refused.headers["allow"]) == (405, "GET, POST")

    runner.run(scenario())


def test_health(runner: ScenarioRunner, client: Client) -> None:
    async def scenario() -> None:
        for target in ("/restate/health", "/restate/health/x/y"):
            reply = await client.get(target)
            assert (reply.status, reply.headers["content-type"]) == (200, "application/json")
            assert reply.document == {"services": ["Counter", "Flow", "Greeter"]}

    runner.run(scenario())


def _fail(error: Exception) -> None:
    raise error


def test_wrong_awakeable_id_gets_advice(runner: ScenarioRunner, client: Client) -> None:
    reply = runner.run(client.request("POST", "/restate/awakeables/inv_1a/resolve"))
    assert "starting with sign_1" in check_error(reply, 400)["message"]
