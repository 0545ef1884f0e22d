"""Endpoints that read slowly or never end, URIs with paths, headers, and reported failures."""

import threading
from collections.abc import Callable
from typing import Any

import pytest
from tests.compatibility.conformance import protocol
from tests.compatibility.conformance.conftest import Deploy
from tests.compatibility.conformance.http_client import MISSING_INVOCATION
from tests.compatibility.conformance.scripted_endpoint import Attempt, manifest, service
from tests.compatibility.conformance.server import Server
from tests.compatibility.conformance.services_client import unique_name
from tests.support.polling import DEADLINE_SECONDS, until

from perdure.proto import service_pb2 as pb

HOUR_MS = 3_600_000
STEPS, STEP_BYTES = 100, 100_000
STREAM_WINDOW_BYTES = 65_535

finish = protocol.returning(b'"done"')


async def record_steps(attempt: Attempt) -> None:
    """Records steps with results of 10 MB in total, and then fails the attempt."""
    await protocol.accept(attempt)
    for number in range(1, STEPS + 1):
        attempt.send(protocol.RUN, protocol.run(number))
        attempt.send(
            protocol.PROPOSE_RUN,
            protocol.run_result(number, bytes([number]) * STEP_BYTES),
            ack=True,
        )
    for _ in range(STEPS):
        await attempt.expect(protocol.PROPOSE_RUN_ACK, pb.ProposeRunCompletionAckMessage)
    attempt.send(protocol.ERROR, protocol.error("again", delay_ms=1))
    attempt.end()


@pytest.mark.slow
def test_slow_reader_does_not_block_other_invocations(server: Server, deploy: Deploy) -> None:
    name = unique_name("Slow")
    window_full, may_read = threading.Event(), threading.Event()

    async def read_slowly(attempt: Attempt) -> None:
        if attempt.number == 1:
            await record_steps(attempt)
            return
        start = await attempt.expect(protocol.START, pb.StartMessage)
        await _poll_until(attempt, lambda: attempt.unacknowledged_bytes == STREAM_WINDOW_BYTES)
        window_full.set()
        await _poll_until(attempt, may_read.is_set)
        assert attempt.unacknowledged_bytes == STREAM_WINDOW_BYTES, "more than the window was sent"
        attempt.resume_reading()
        attempt.respond()
        entries = [await attempt.receive() for _ in range(start.known_entries)]
        results = {
            message.completion_id: message.value.content
            for entry in entries
            if entry is not None and entry.type_code == protocol.RUN_DONE
            for message in [entry.parse(pb.NotificationMessage)]
        }
        assert results == {n: bytes([n]) * STEP_BYTES for n in range(1, STEPS + 1)}
        await protocol.finish(attempt, b'"read"')

    scripts = {f"{name}/slow": read_slowly, f"{name}/quick": finish}
    endpoint = deploy(manifest([service(name, "slow", "quick")]), scripts)
    endpoint.pauses_reading = lambda attempt: attempt.path.endswith("/slow") and attempt.number == 2
    invocation = server.ingress.send(name, "slow", "x").invocation_id

    assert window_full.wait(DEADLINE_SECONDS)
    for _ in range(20):
        assert server.ingress.call(name, "quick", "x").json() == "done"
    may_read.set()

    assert server.ingress.attach(invocation).json() == "read"


async def _poll_until(attempt: Attempt, condition: Callable[[], bool]) -> None:
    """Waits for a condition, and fails if the attempt is reset first."""
    await until(lambda: condition() or attempt.is_reset)
    assert condition()


@pytest.mark.slow
def test_attempt_is_aborted_after_abort_timeout(server: Server, deploy: Deploy) -> None:
    name = unique_name("Silent")

    async def script(attempt: Attempt) -> None:
        await protocol.accept(attempt)
        if attempt.number == 1:
            assert await attempt.receive() is None, "the server must first ask for a suspension"
            await attempt.wait_for_reset()
            return
        await protocol.finish(attempt, b'"done"')

    options = {"inactivityTimeout": 50, "abortTimeout": 100}
    deploy(manifest([service(name, "go", **options)]), {f"{name}/go": script})

    assert server.ingress.call(name, "go", "x").json() == "done"


def test_deployment_uri_with_path_and_query(server: Server, deploy: Deploy) -> None:
    name = unique_name("Path")
    endpoint = deploy(manifest([service(name, "go")]), {f"{name}/go": finish})
    uri = f"{endpoint.uri}/some/base?tenant=a&b=c"

    response = server.admin.register(uri)
    assert response.status == 201, response.body
    assert endpoint.discovery_requests[-1].path == "/some/base/discover?tenant=a&b=c"
    assert server.ingress.call(name, "go", "x").json() == "done"
    assert endpoint.attempts[-1].path == f"/some/base/invoke/{name}/go?tenant=a&b=c"


def test_additional_headers_are_sent_with_each_request(server: Server, deploy: Deploy) -> None:
    name = unique_name("Headers")
    endpoint = deploy(manifest([service(name, "go")]), {f"{name}/go": finish})
    headers = {"x-Gateway": "internal", "authorization": "Bearer token"}
    body = {"uri": f"{endpoint.uri}/gateway", "additional_headers": headers}

    response = server.admin.send_json("POST", "/deployments", body)
    assert response.status == 201, response.body
    assert server.ingress.call(name, "go", "x").json() == "done"

    for request in (endpoint.discovery_requests[-1], endpoint.attempts[-1]):
        assert request.path.startswith("/gateway/")
        assert request.headers["x-gateway"] == "internal"
        assert request.headers["authorization"] == "Bearer token"


def test_handler_gets_output_of_other_invocations(server: Server, deploy: Deploy) -> None:
    name = unique_name("Output")

    async def wait(attempt: Attempt) -> None:
        await protocol.accept(attempt)
        await attempt.wait_for_reset()

    async def get_outputs(attempt: Attempt) -> None:
        await protocol.accept(attempt)
        for index, invocation in enumerate((completed, running, MISSING_INVOCATION), start=1):
            command = pb.GetInvocationOutputCommandMessage(
                invocation_id=invocation, result_completion_id=index
            )
            attempt.send(protocol.GET_OUTPUT, command)
        notifications = [
            await attempt.expect(protocol.GET_OUTPUT_DONE, pb.NotificationMessage) for _ in range(3)
        ]
        outputs = {each.completion_id: each for each in notifications}
        assert outputs[1].value.content == b'"done"'
        assert outputs[2].WhichOneof("result") == "void"
        assert outputs[3].failure.code == 404
        await protocol.finish(attempt, b'"received"')

    scripts = {f"{name}/wait": wait, f"{name}/get_outputs": get_outputs, f"{name}/finish": finish}
    endpoint = deploy(manifest([service(name, "wait", "get_outputs", "finish")]), scripts)
    completed = server.ingress.call(name, "finish", "x").invocation_id
    running = server.ingress.send(name, "wait", "x").invocation_id
    endpoint.wait_for_attempt(f"/invoke/{name}/wait")

    assert server.ingress.call(name, "get_outputs", "x").json() == "received"
    assert server.admin.kill(running).status == 200


@pytest.mark.differs("backing-off-status")
@pytest.mark.parametrize(
    ("failure", "code"),
    [
        (protocol.error("the code has changed", 570, HOUR_MS), "RT0016"),
        (protocol.error("broken", 500, HOUR_MS), "RT0007"),
    ],
)
def test_sql_shows_last_failure_with_its_code(
    server: Server, deploy: Deploy, failure: pb.ErrorMessage, code: str
) -> None:
    invocation = _failing_invocation(server, deploy, failure)
    columns = "retry_count, last_failure, last_failure_error_code"
    query = f"select {columns} from sys_invocation where id = '{invocation}'"
    (row,) = server.admin.query(query)

    assert row["retry_count"] >= 1
    assert failure.message in row["last_failure"]
    assert row["last_failure_error_code"] == code
    assert server.admin.kill(invocation).status == 200


@pytest.mark.differs("read-endpoints")
def test_admin_api_shows_journal_mismatch_with_its_code(server: Server, deploy: Deploy) -> None:
    invocation = _failing_invocation(
        server, deploy, protocol.error("the code has changed", 570, HOUR_MS)
    )
    document: dict[str, Any] = server.admin.get(f"/perdure/invocations/{invocation}").json()

    assert "RT0016" in str(document["last_failure"])
    assert "RT0016" in str(document["events"])
    assert server.admin.kill(invocation).status == 200


def _failing_invocation(server: Server, deploy: Deploy, failure: pb.ErrorMessage) -> str:
    """Returns an invocation whose first attempt has failed, with the retry in an hour."""
    name = unique_name("Failing")

    async def script(attempt: Attempt) -> None:
        await protocol.accept(attempt)
        attempt.send(protocol.ERROR, failure)
        attempt.end()

    deploy(manifest([service(name, "go")]), {f"{name}/go": script})
    invocation = server.ingress.send(name, "go", "x").invocation_id
    server.admin.wait_for_status(invocation, "backing-off")
    return invocation
