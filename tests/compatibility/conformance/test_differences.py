"""Intended differences from the reference server. docs/compatibility.md lists them."""

import http.client
import json
from urllib.parse import urlsplit

import pytest
from tests.compatibility.conformance import protocol
from tests.compatibility.conformance.conftest import Deploy
from tests.compatibility.conformance.http_client import (
    MISSING_INVOCATION,
    CallOptions,
)
from tests.compatibility.conformance.scripted_endpoint import Attempt, manifest, service
from tests.compatibility.conformance.server import Server
from tests.compatibility.conformance.services_client import unique_name
from tests.support.polling import DEADLINE_SECONDS, wait_for

from perdure.core.ids import format_awakeable_id, parse_invocation_id
from perdure.proto import service_pb2 as pb

BODY_BYTES_MAX = 32 * 1024 * 1024
JSON = {"content-type": "application/json"}
# Awakeable ids contain a signal number. SDKs number awakeables from 17, and signal 1 cancels.
CANCEL_SIGNAL, AWAKEABLE = (
    format_awakeable_id(parse_invocation_id(MISSING_INVOCATION), number) for number in (1, 17)
)

finish = protocol.returning(b"1")


@pytest.mark.differs("no-implicit-idempotency-key")
def test_call_without_idempotency_key_keeps_no_result(server: Server, deploy: Deploy) -> None:
    name = unique_name("NoKey")
    discovery = manifest([service(name, "go", journalRetention=0)])
    deploy(discovery, {f"{name}/go": finish})
    response = server.ingress.call(name, "go", "x")

    assert response.json() == 1
    assert server.ingress.output(response.invocation_id).status == 404


@pytest.mark.differs("error-format")
def test_error_for_large_content_length_is_json(server: Server) -> None:
    connection = http.client.HTTPConnection(
        urlsplit(server.ingress.url).netloc, timeout=DEADLINE_SECONDS
    )
    try:
        connection.putrequest("POST", "/Any/handler")
        connection.putheader("content-length", str(BODY_BYTES_MAX + 1))
        connection.endheaders()
        response = connection.getresponse()
        assert response.status == 413
        assert json.loads(response.read())["code"] == 413
    finally:
        connection.close()


@pytest.mark.differs("admin-error-format")
@pytest.mark.parametrize(
    ("method", "path", "body", "status"),
    [
        ("POST", "/deployments", b"{", 400),
        ("GET", "/deployments/nonsense", None, 400),
        ("GET", "/missing", None, 404),
        ("DELETE", "/health", None, 405),
    ],
)
def test_admin_errors_are_json(
    server: Server, method: str, path: str, body: bytes | None, status: int
) -> None:
    response = server.admin.request(method, path, body, JSON)

    assert response.status == status
    assert response.json()["message"]
    assert response.json()["restate_code"]


@pytest.mark.differs("private-after-deploy")
def test_private_service_stays_private_after_deploy(server: Server, deploy: Deploy) -> None:
    name = unique_name("Internal")
    discovery = manifest([service(name, "go")])
    deploy(discovery, {})
    assert server.admin.send_json("PATCH", f"/services/{name}", {"public": False}).status == 200
    deploy(discovery, {f"{name}/go": finish})

    assert server.admin.service(name)["public"] is False
    assert server.ingress.call(name, "go", "x").status == 400


@pytest.mark.parametrize("operation", ["attach", "output", "lookup"])
@pytest.mark.parametrize("body", [b"", b"{", b"{}", b"[]", b'{"target":"invocation"}'])
def test_malformed_invocation_target_returns_400(
    server: Server, operation: str, body: bytes
) -> None:
    assert server.ingress.request("POST", f"/restate/{operation}", body, JSON).status == 400


@pytest.mark.differs("terminal-error-status")
@pytest.mark.parametrize("code", [204, 304, 600, 999])
def test_error_code_that_is_no_http_status_returns_500(
    server: Server, deploy: Deploy, code: int
) -> None:
    name = unique_name("Codes")

    async def script(attempt: Attempt) -> None:
        await protocol.accept(attempt)
        await protocol.fail(attempt, code, "out of stock")

    deploy(manifest([service(name, "go")]), {f"{name}/go": script})
    response = server.ingress.call(name, "go", "x")

    assert response.status == 500
    assert response.json()["code"] == code


@pytest.mark.parametrize(
    ("method", "path"),
    [
        pytest.param(
            "POST", f"{CANCEL_SIGNAL}/resolve", marks=pytest.mark.differs("reserved-signals")
        ),
        pytest.param(
            "POST", f"{AWAKEABLE}/resolve/more", marks=pytest.mark.differs("awakeable-path")
        ),
        pytest.param(
            "GET", "nonsense/resolve", marks=pytest.mark.differs("malformed-awakeable-id")
        ),
    ],
)
def test_invalid_awakeable_request_returns_400(server: Server, method: str, path: str) -> None:
    response = server.ingress.request(method, f"/restate/awakeables/{path}", b"1", JSON)

    assert response.status == 400


@pytest.mark.differs("delay-precision", sometimes=True)
def test_delayed_call_starts_within_its_second(server: Server, deploy: Deploy) -> None:
    name = unique_name("Delayed")
    deploy(manifest([service(name, "go")]), {f"{name}/go": finish})

    def starts_within_its_second() -> bool:
        sent = server.ingress.send(name, "go", "x", CallOptions(delay="10ms"))
        assert server.ingress.attach(sent.invocation_id).status == 200
        where = f"where id = '{sent.invocation_id}'"
        (row,) = server.admin.query(f"select running_at from sys_invocation {where}")
        second = len("2026-12-22T10:11:12")
        return str(row["running_at"])[:second] == sent.json()["executionTime"][:second]

    # Unless the second ends just then, or the machine is busy.
    wait_for(starts_within_its_second, what="a delayed call starts within its second")


@pytest.mark.differs("pause-after-step")
def test_pausing_waits_for_running_step(server: Server, deploy: Deploy) -> None:
    name = unique_name("Gentle")

    async def script(attempt: Attempt) -> None:
        _, entries = await protocol.accept(attempt)
        if attempt.number == 2:
            await protocol.finish(attempt, b"%d" % len(entries))
            return
        attempt.send(protocol.RUN, pb.RunCommandMessage(result_completion_id=1))
        assert await attempt.receive() is None  # the server has ended its side
        result = pb.ProposeRunCompletionMessage(result_completion_id=1, value=b"1")
        attempt.send(protocol.PROPOSE_RUN, result)
        attempt.send(protocol.SUSPENSION, protocol.suspension(7, [1], [1]))
        attempt.end()

    endpoint = deploy(manifest([service(name, "go")]), {f"{name}/go": script})
    sent = server.ingress.send(name, "go", "x").invocation_id
    endpoint.wait_for_attempt(f"/invoke/{name}/go")
    assert server.admin.pause(sent).status == 202
    server.admin.wait_for_status(sent, "paused")
    assert server.admin.resume(sent).status == 200

    assert server.ingress.attach(sent).json() == 3  # input, step and its result


@pytest.mark.differs("read-endpoints")
def test_reading_invocation_without_sql(server: Server, deploy: Deploy) -> None:
    name = unique_name("Read")
    deploy(manifest([service(name, "go")]), {f"{name}/go": finish})
    invocation = server.ingress.call(name, "go", "x").invocation_id

    response = server.admin.get(f"/perdure/invocations/{invocation}")

    assert response.status == 200
    assert response.json()["status"] == "completed"
    assert [entry["type"] for entry in response.json()["journal"]] == ["Input", "Output"]


@pytest.mark.differs("future-nesting")
def test_deeply_nested_future_pauses_invocation(server: Server, deploy: Deploy) -> None:
    name = unique_name("Deep")
    future = pb.Future(waiting_signals=[17], combinator_type=pb.FIRST_COMPLETED)
    for _ in range(95):
        outer = pb.Future(combinator_type=pb.FIRST_COMPLETED)
        outer.nested_futures.append(future)
        future = outer

    async def script(attempt: Attempt) -> None:
        await protocol.accept(attempt)
        attempt.send(protocol.SUSPENSION, pb.SuspensionMessage(awaiting_on=future))
        attempt.end()

    deploy(manifest([service(name, "go")]), {f"{name}/go": script})
    invocation = server.ingress.send(name, "go", "x").invocation_id

    server.admin.wait_for_status(invocation, "paused")
    assert server.admin.kill(invocation).status == 200
