"""Services that break the protocol: the attempt fails, and a retry continues from the journal."""

import json
from collections.abc import Callable

import pytest
from tests.compatibility.conformance import protocol
from tests.compatibility.conformance.conftest import Deploy
from tests.compatibility.conformance.scripted_endpoint import (
    Attempt,
    Discovery,
    ScriptedEndpoint,
    frame,
    manifest,
    service,
)
from tests.compatibility.conformance.server import Server
from tests.compatibility.conformance.services_client import unique_name

from perdure.proto import service_pb2 as pb

Failure = Callable[[Attempt], None]


def _send_and_end(content: bytes) -> Failure:
    def fail(attempt: Attempt) -> None:
        attempt.send_bytes(content)
        attempt.end()

    return fail


def _drop_within_frame(attempt: Attempt) -> None:
    attempt.send_bytes(frame(protocol.OUTPUT, b"x" * 100)[:50])
    attempt.drop_connection()


FAILURES: dict[str, Failure] = {
    "stream ends without End": _send_and_end(b""),
    "truncated frame header": _send_and_end(b"\x04\x01\x00"),
    "truncated frame": _send_and_end(frame(protocol.OUTPUT, b"x" * 100)[:50]),
    "random bytes": _send_and_end(bytes(range(256))),
    "unknown control message": _send_and_end(frame(0x03FF, b"abc")),
    "Start from the service": _send_and_end(frame(protocol.START, b"")),
    "notification from the service": _send_and_end(frame(protocol.SLEEP_DONE, b"\x08\x01\x22\x00")),
    "acknowledgement from the service": _send_and_end(frame(protocol.COMMAND_ACK, b"\x08\x01")),
    "malformed message": _send_and_end(frame(protocol.SLEEP, b"\xff\xff\xff\xff")),
    "step without result": _send_and_end(frame(protocol.PROPOSE_RUN, b"\x08\x01")),
    "frame of 4 GiB": _send_and_end(b"\x04\x01\x00\x00\xff\xff\xff\xff"),
    "error": _send_and_end(frame(protocol.ERROR, protocol.error("failed").SerializeToString())),
    "error 570": _send_and_end(frame(protocol.ERROR, protocol.error("x", 570).SerializeToString())),
    "stream reset": Attempt.reset,
    "lost connection": Attempt.drop_connection,
    "connection lost within a frame": _drop_within_frame,
}


@pytest.mark.parametrize("failure", FAILURES.values(), ids=FAILURES.keys())
def test_failed_attempt_keeps_recorded_steps(
    server: Server, deploy: Deploy, failure: Failure
) -> None:
    name = unique_name("Misbehaving")

    async def script(attempt: Attempt) -> None:
        _, entries = await protocol.accept(attempt)
        if attempt.number == 1:
            attempt.send(protocol.RUN, protocol.run(1, "step"))
            attempt.send(protocol.PROPOSE_RUN, protocol.run_result(1, b"recorded"))
            await attempt.expect(protocol.RUN_DONE, pb.NotificationMessage)
            failure(attempt)
            return
        assert protocol.type_codes(entries) == [protocol.INPUT, protocol.RUN, protocol.RUN_DONE]
        assert entries[2].parse(pb.NotificationMessage).value.content == b"recorded"
        await protocol.finish(attempt, b'"retried"')

    deploy(manifest([service(name, "go")], protocol_versions=(5, 6)), {f"{name}/go": script})
    response = server.ingress.call(name, "go", "x")

    assert (response.status, response.json()) == (200, "retried")


RESPONSE_HEADERS: dict[str, tuple[int, dict[str, str]]] = {
    "404": (404, {}),
    "500": (500, {}),
    "503 with Retry-After": (503, {"retry-after": "0"}),
    "429": (429, {}),
    "415": (415, {}),
    "413": (413, {}),
    "redirect": (302, {"location": "/other"}),
    "204": (204, {}),
    "no content type": (200, {}),
    "JSON": (200, {"content-type": "application/json"}),
    "other protocol version": (200, {"content-type": "application/vnd.restate.invocation.v4"}),
    "content type with parameter": (
        200,
        {"content-type": "application/vnd.restate.invocation.v7; a=b"},
    ),
}


@pytest.mark.parametrize(
    ("status", "headers"), RESPONSE_HEADERS.values(), ids=RESPONSE_HEADERS.keys()
)
def test_wrong_response_headers_are_retried(
    server: Server, deploy: Deploy, status: int, headers: dict[str, str]
) -> None:
    name = unique_name("Headers")

    async def script(attempt: Attempt) -> None:
        if attempt.number == 1:
            attempt.respond(status, headers)
            attempt.end()
            return
        await protocol.accept(attempt)
        await protocol.finish(attempt, b'"retried"')

    endpoint = deploy(manifest([service(name, "go")]), {f"{name}/go": script})
    response = server.ingress.call(name, "go", "x")

    assert response.json() == "retried"
    assert len(endpoint.attempts_of(response.invocation_id)) == 2


Command = pb.CallCommandMessage | pb.SetStateCommandMessage | pb.GetPromiseCommandMessage
INVALID_COMMANDS: dict[str, Command] = {
    "key for a service without keys": pb.CallCommandMessage(
        service_name="SELF", handler_name="go", key="k", result_completion_id=2
    ),
    "empty idempotency key": pb.CallCommandMessage(
        service_name="SELF", handler_name="go", idempotency_key="", result_completion_id=2
    ),
    "state of a service without keys": pb.SetStateCommandMessage(
        key=b"k", value=protocol.value(b"v")
    ),
    "promise outside a workflow": pb.GetPromiseCommandMessage(key="p", result_completion_id=2),
}
_TYPES = {
    pb.CallCommandMessage: protocol.CALL,
    pb.SetStateCommandMessage: protocol.SET_STATE,
    pb.GetPromiseCommandMessage: protocol.GET_PROMISE,
}


@pytest.mark.parametrize("command", INVALID_COMMANDS.values(), ids=INVALID_COMMANDS.keys())
def test_invalid_command_is_not_recorded(
    server: Server,
    deploy: Deploy,
    command: Command,
) -> None:
    name = unique_name("Invalid")
    if isinstance(command, pb.CallCommandMessage):
        call = pb.CallCommandMessage()
        call.CopyFrom(command)
        call.service_name = name
        command = call

    async def script(attempt: Attempt) -> None:
        _, entries = await protocol.accept(attempt)
        assert protocol.type_codes(entries) == [protocol.INPUT]
        if attempt.number == 1:
            attempt.send(_TYPES[type(command)], command)
            assert await attempt.receive() is None
            attempt.end()
            return
        await protocol.finish(attempt, b"2")

    deploy(manifest([service(name, "go")]), {f"{name}/go": script})

    assert server.ingress.call(name, "go", "x").json() == 2


def test_call_waits_until_callee_is_registered(server: Server, deploy: Deploy) -> None:
    caller_name, callee_name = unique_name("Caller"), unique_name("Callee")

    async def caller(attempt: Attempt) -> None:
        await protocol.accept(attempt)
        call = protocol.call(callee_name, "go", id_completion=1, result_completion=2)
        attempt.send(protocol.CALL, call)
        if await attempt.receive() is None:
            attempt.end()
            return
        result = await attempt.expect(protocol.CALL_DONE, pb.NotificationMessage)
        await protocol.finish(attempt, result.value.content)

    endpoint = deploy(manifest([service(caller_name, "go")]), {f"{caller_name}/go": caller})
    sent = server.ingress.send(caller_name, "go", "x").invocation_id
    endpoint.wait_for_attempt(f"/invoke/{caller_name}/go")
    script = protocol.returning(b'"result"')
    deploy(manifest([service(callee_name, "go")]), {f"{callee_name}/go": script})

    assert server.ingress.attach(sent).json() == "result"


def _manifest_json(**changes: object) -> bytes:
    """Returns a valid manifest with these changes. ``None`` removes a field."""
    fields: dict[str, object] = {
        "protocolMode": "BIDI_STREAM",
        "minProtocolVersion": 5,
        "maxProtocolVersion": 7,
        "services": [service("Invalid", "go")],
        **changes,
    }
    return json.dumps({name: value for name, value in fields.items() if value is not None}).encode()


INVALID_MANIFESTS: dict[str, Discovery] = {
    "not JSON": Discovery(b"{"),
    "JSON array": Discovery(b"[]"),
    "wrong content type": Discovery(_manifest_json(), content_type="application/json"),
    "unknown manifest version": Discovery(
        _manifest_json(), content_type="application/vnd.restate.endpointmanifest.v99+json"
    ),
    "404": Discovery(_manifest_json(), status=404),
    "redirect": Discovery(_manifest_json(), status=302),
    "no protocol mode": Discovery(_manifest_json(protocolMode=None)),
    "unknown protocol mode": Discovery(_manifest_json(protocolMode="UNKNOWN")),
    "no services": Discovery(_manifest_json(services=None)),
    "protocol versions too old": Discovery(
        _manifest_json(minProtocolVersion=1, maxProtocolVersion=4)
    ),
    "protocol versions too new": Discovery(
        _manifest_json(minProtocolVersion=8, maxProtocolVersion=9)
    ),
    "protocol versions reversed": Discovery(
        _manifest_json(minProtocolVersion=7, maxProtocolVersion=5)
    ),
    "reserved service name": Discovery(_manifest_json(services=[service("RestateService", "go")])),
    "invalid service name": Discovery(_manifest_json(services=[service("no name", "go")])),
    "invalid handler name": Discovery(_manifest_json(services=[service("Invalid", "a b")])),
    "unknown service type": Discovery(_manifest_json(services=[service("Invalid", ty="OTHER")])),
    "exclusive handler of a service": Discovery(
        _manifest_json(
            services=[service("Invalid", handlers=[{"name": "go", "ty": "EXCLUSIVE"}])],
        )
    ),
}


@pytest.mark.parametrize("discovery", INVALID_MANIFESTS.values(), ids=INVALID_MANIFESTS.keys())
def test_invalid_manifest_is_rejected(server: Server, discovery: Discovery) -> None:
    endpoint = ScriptedEndpoint(discovery)
    endpoint.start()
    try:
        response = server.admin.register(endpoint.uri)
    finally:
        endpoint.stop()

    assert 400 <= response.status < 600
    assert response.json()["message"]
    assert server.ingress.call("Invalid", "go", "x").status == 404


def test_registering_unreachable_endpoint(server: Server) -> None:
    endpoint = ScriptedEndpoint(manifest([]))

    response = server.admin.register(endpoint.uri)

    assert response.status == 500
    assert response.json()["message"]
