"""The service protocol in versions 5 to 7, message by message, without an SDK."""

import base64
import json

import pytest
from tests.compatibility.conformance import protocol
from tests.compatibility.conformance.conftest import Deploy
from tests.compatibility.conformance.http_client import CallOptions
from tests.compatibility.conformance.scripted_endpoint import Attempt, frame, manifest, service
from tests.compatibility.conformance.server import Server
from tests.compatibility.conformance.services_client import unique_name
from tests.support.polling import wait_for

from perdure.core.ids import format_awakeable_id, parse_invocation_id
from perdure.proto import service_pb2 as pb

VERSIONS = pytest.mark.parametrize("version", [5, 6, 7])


@pytest.mark.parametrize(("offered", "version"), [(5, 5), (6, 6), (7, 7), (9, 7)])
def test_highest_common_protocol_version_is_used(
    server: Server, deploy: Deploy, offered: int, version: int
) -> None:
    name = unique_name("Versions")

    async def script(attempt: Attempt) -> None:
        start, entries = await protocol.accept(attempt)
        assert attempt.headers["content-type"] == f"application/vnd.restate.invocation.v{version}"
        assert attempt.headers["accept"] == attempt.headers["content-type"]
        assert start.debug_id == attempt.invocation_id
        assert len(start.id) == 24
        assert (start.key, start.partial_state, len(start.state_map)) == ("", True, 0)
        assert start.random_seed != 0
        assert start.retry_count_since_last_stored_entry == 0
        assert protocol.type_codes(entries) == [protocol.INPUT]
        await protocol.finish(attempt, entries[0].parse(pb.InputCommandMessage).value.content)

    discovery = manifest([service(name, "echo")], protocol_versions=(5, offered))
    endpoint = deploy(discovery, {f"{name}/echo": script})
    response = server.ingress.call(name, "echo", "hello")

    assert (response.status, response.body) == (200, b'"hello"')
    (attempt,) = endpoint.attempts_of(response.invocation_id)
    assert attempt.path == f"/invoke/{name}/echo"
    assert "x-restate-service-key" not in attempt.headers


@VERSIONS
def test_acknowledgements_and_order_of_replay(server: Server, deploy: Deploy, version: int) -> None:
    """One attempt runs a step, sleeps and makes a call. The next one replays them."""
    name = unique_name("Order")

    async def caller(attempt: Attempt) -> None:
        start, entries = await protocol.accept(attempt)
        if attempt.number == 1:
            assert start.known_entries == 1
            await _run_sleep_and_call(attempt, name, version)
            attempt.send(protocol.ERROR, protocol.error("retry"))
            attempt.end()
            return
        codes = protocol.type_codes(entries)
        assert codes[:2] == [protocol.INPUT, protocol.RUN]
        assert sorted(codes[2:]) == sorted(
            [
                protocol.SLEEP,
                protocol.SLEEP_DONE,
                protocol.RUN_DONE,
                protocol.CALL,
                protocol.CALL_ID,
                protocol.CALL_DONE,
            ]
        )
        for earlier, later in (
            (protocol.SLEEP, protocol.SLEEP_DONE),
            (protocol.RUN, protocol.RUN_DONE),
            (protocol.CALL_ID, protocol.CALL_DONE),
        ):
            assert codes.index(earlier) < codes.index(later)
        assert codes.index(protocol.CALL_ID) == codes.index(protocol.CALL) + 1
        assert all(entry.flags == 0 for entry in entries)
        run_done = entries[codes.index(protocol.RUN_DONE)].parse(pb.NotificationMessage)
        assert run_done.value.content == b"step"
        await protocol.finish(attempt, b'"done"')

    discovery = manifest([service(name, "caller", "callee")], protocol_versions=(5, version))
    callee = protocol.returning(b'"called"')
    deploy(discovery, {f"{name}/caller": caller, f"{name}/callee": callee})

    assert server.ingress.call(name, "caller", "x").json() == "done"


async def _run_sleep_and_call(attempt: Attempt, name: str, version: int) -> None:
    attempt.send(protocol.RUN, protocol.run(1), ack=True)
    assert (await attempt.expect(protocol.COMMAND_ACK, pb.CommandAckMessage)).command_index == 1
    attempt.send(protocol.PROPOSE_RUN, protocol.run_result(1, b"step"), ack=True)
    if version == 7:
        ack = await attempt.expect(protocol.PROPOSE_RUN_ACK, pb.ProposeRunCompletionAckMessage)
        assert ack.completion_id == 1
    else:
        run_done = await attempt.expect(protocol.RUN_DONE, pb.NotificationMessage)
        assert (run_done.completion_id, run_done.value.content) == (1, b"step")
    attempt.send(protocol.SLEEP, protocol.sleep(2))
    sleep_done = await attempt.expect(protocol.SLEEP_DONE, pb.NotificationMessage)
    assert (sleep_done.completion_id, sleep_done.WhichOneof("result")) == (2, "void")
    call = protocol.call(name, "callee", b"1", id_completion=3, result_completion=4)
    attempt.send(protocol.CALL, call, ack=True)
    call_id = await attempt.expect(protocol.CALL_ID, pb.NotificationMessage)
    assert call_id.invocation_id.startswith("inv_1")
    assert (await attempt.expect(protocol.COMMAND_ACK, pb.CommandAckMessage)).command_index == 3
    call_done = await attempt.expect(protocol.CALL_DONE, pb.NotificationMessage)
    assert (call_done.completion_id, call_done.value.content) == (4, b'"called"')


@VERSIONS
def test_caller_and_callee_suspend_and_resume(server: Server, deploy: Deploy, version: int) -> None:
    """The server ends an inactive stream. Both handlers then suspend and are resumed later."""
    name = unique_name("Suspend")

    async def caller(attempt: Attempt) -> None:
        _, entries = await protocol.accept(attempt)
        if attempt.number == 1:
            call = protocol.call(name, "callee", b"3", id_completion=1, result_completion=2)
            attempt.send(protocol.CALL, call)
            await attempt.expect(protocol.CALL_ID, pb.NotificationMessage)
            assert await attempt.receive() is None
            attempt.send(protocol.SUSPENSION, protocol.suspension(version, [2], [1]))
            attempt.end()
            return
        assert protocol.type_codes(entries) == [
            protocol.INPUT,
            protocol.CALL,
            protocol.CALL_ID,
            protocol.CALL_DONE,
        ]
        await protocol.finish(attempt, entries[3].parse(pb.NotificationMessage).value.content)

    async def callee(attempt: Attempt) -> None:
        _, entries = await protocol.accept(attempt)
        if attempt.number == 1:
            attempt.send(protocol.RUN, protocol.run(1))
            assert await attempt.receive() is None
            attempt.send(protocol.SUSPENSION, protocol.suspension(version, [], [17, 1]))
            attempt.end()
            return
        assert protocol.type_codes(entries) == [protocol.INPUT, protocol.RUN, protocol.SIGNAL]
        signal = entries[2].parse(pb.NotificationMessage)
        assert signal.signal_idx == 17
        await protocol.finish(attempt, signal.value.content)

    options = {"inactivityTimeout": 50}
    services = [service(name, "caller", "callee", **options)]
    endpoint = deploy(
        manifest(services, protocol_versions=(5, version)),
        {f"{name}/caller": caller, f"{name}/callee": callee},
    )
    sent = server.ingress.send(name, "caller", "x")
    callee_attempt = endpoint.wait_for_attempt(f"/invoke/{name}/callee", ended=True)
    response = server.ingress.resolve(awakeable_id(callee_attempt, 17), "resolved")
    assert response.status == 202

    assert server.ingress.attach(sent.invocation_id).json() == "resolved"
    assert len(endpoint.attempts_of(sent.invocation_id)) == 2
    assert len(endpoint.attempts_of(callee_attempt.invocation_id)) == 2


def awakeable_id(attempt: Attempt, signal: int) -> str:
    """Builds the id of an awakeable from the invocation's id and a signal, as SDKs do."""
    start = attempt.received[0].parse(pb.StartMessage)
    raw = start.id + signal.to_bytes(4, "big")
    return "sign_1" + base64.urlsafe_b64encode(raw).decode().rstrip("=")


def test_suspension_on_completed_sleep_resumes_at_once(server: Server, deploy: Deploy) -> None:
    """The sleep ends before the suspension arrives, and the service hasn't read its completion."""
    name = unique_name("Race")

    async def script(attempt: Attempt) -> None:
        _, entries = await protocol.accept(attempt)
        if attempt.number == 1:
            attempt.send(protocol.SLEEP, protocol.sleep(1))
            attempt.send(protocol.SUSPENSION, protocol.suspension(6, [1], [1]))
            attempt.end()
            return
        assert protocol.type_codes(entries) == [protocol.INPUT, protocol.SLEEP, protocol.SLEEP_DONE]
        await protocol.finish(attempt, b"1")

    deploy(manifest([service(name, "go")], protocol_versions=(5, 6)), {f"{name}/go": script})

    assert server.ingress.call(name, "go", "x").json() == 1


@VERSIONS
def test_suspension_without_completions_is_retried(
    server: Server, deploy: Deploy, version: int
) -> None:
    name = unique_name("Empty")

    async def script(attempt: Attempt) -> None:
        await protocol.accept(attempt)
        if attempt.number == 1:
            # Version 7 ignores the fields that earlier versions use.
            completions = [] if version < 7 else [1]
            empty = protocol.suspension(6, completions, completions)
            attempt.send(protocol.SUSPENSION, empty)
            attempt.end()
            return
        await protocol.finish(attempt, b'"retried"')

    deploy(manifest([service(name, "go")], protocol_versions=(5, version)), {f"{name}/go": script})

    assert server.ingress.call(name, "go", "x").json() == "retried"


def test_awaiting_on_and_own_awakeable_in_version_7(server: Server, deploy: Deploy) -> None:
    """Completing an own awakeable returns a signal. ``AwaitingOn`` has no effect on the journal."""
    name = unique_name("Version7")

    async def script(attempt: Attempt) -> None:
        _, entries = await protocol.accept(attempt)
        if attempt.number == 2:
            expected = [
                protocol.INPUT,
                protocol.RUN,
                protocol.RUN_DONE,
                protocol.COMPLETE_AWAKEABLE,
                protocol.SIGNAL,
            ]
            assert protocol.type_codes(entries) == expected
            await protocol.finish(attempt, entries[4].parse(pb.NotificationMessage).value.content)
            return
        attempt.send(protocol.RUN, protocol.run(1, "step"))
        attempt.send(protocol.PROPOSE_RUN, protocol.run_result(1, b"x"), ack=True)
        await attempt.expect(protocol.PROPOSE_RUN_ACK, pb.ProposeRunCompletionAckMessage)
        awaiting_on = pb.AwaitingOnMessage(awaiting_on=protocol.suspension(7, [1], [1]).awaiting_on)
        attempt.send(protocol.AWAITING_ON, awaiting_on)
        completion = pb.CompleteAwakeableCommandMessage(
            awakeable_id=awakeable_id(attempt, 17), value=protocol.value(b'"completed"')
        )
        attempt.send(protocol.COMPLETE_AWAKEABLE, completion)
        attempt.send(protocol.AWAITING_ON, awaiting_on)
        signal = await attempt.expect(protocol.SIGNAL, pb.NotificationMessage)
        assert (signal.signal_idx, signal.value.content) == (17, b'"completed"')
        attempt.send(protocol.ERROR, protocol.error("again"))
        attempt.end()

    deploy(manifest([service(name, "go")]), {f"{name}/go": script})

    assert server.ingress.call(name, "go", "x").json() == "completed"


def test_cancellation_signal_of_caller_and_callee(server: Server, deploy: Deploy) -> None:
    """Signal 1 cancels an invocation. The caller forwards it to its callee."""
    name = unique_name("Cancel")

    async def caller(attempt: Attempt) -> None:
        await protocol.accept(attempt)
        call = protocol.call(name, "callee", id_completion=1, result_completion=2)
        attempt.send(protocol.CALL, call)
        callee_id = (await attempt.expect(protocol.CALL_ID, pb.NotificationMessage)).invocation_id
        signal = await attempt.expect(protocol.SIGNAL, pb.NotificationMessage)
        assert (signal.signal_idx, signal.WhichOneof("result")) == (1, "void")
        cancel = pb.SendSignalCommandMessage(target_invocation_id=callee_id, idx=1, void=pb.Void())
        attempt.send(protocol.SEND_SIGNAL, cancel)
        await protocol.fail(attempt, 409, "cancelled")

    async def callee(attempt: Attempt) -> None:
        await protocol.accept(attempt)
        signal = await attempt.expect(protocol.SIGNAL, pb.NotificationMessage)
        assert signal.signal_idx == 1
        await protocol.fail(attempt, 409, "cancelled")

    scripts = {f"{name}/caller": caller, f"{name}/callee": callee}
    endpoint = deploy(manifest([service(name, "caller", "callee")]), scripts)
    sent = server.ingress.send(name, "caller", "x").invocation_id
    endpoint.wait_for_attempt(f"/invoke/{name}/callee")

    assert server.admin.cancel(sent).status == 202

    response = server.ingress.attach(sent)
    assert (response.status, response.json()["message"]) == (409, "cancelled")
    callee_id = endpoint.wait_for_attempt(f"/invoke/{name}/callee").invocation_id
    assert server.ingress.attach(callee_id).status == 409


def test_retry_count_and_duration_of_failing_step(server: Server, deploy: Deploy) -> None:
    """The SDK chooses the delay of a retry. ``Start`` has the number and the total duration."""
    name = unique_name("Counters")
    starts: list[tuple[int, int, int]] = []

    async def script(attempt: Attempt) -> None:
        start, entries = await protocol.accept(attempt)
        count = start.retry_count_since_last_stored_entry
        duration = start.duration_since_last_stored_entry
        starts.append((start.known_entries, count, duration))
        if attempt.number == 1:
            attempt.send(protocol.RUN, protocol.run(1, "failing step"))
        if attempt.number < 3:
            attempt.send(protocol.ERROR, protocol.error("failed", delay_ms=100 * attempt.number))
            attempt.end()
            return
        assert protocol.type_codes(entries) == [protocol.INPUT, protocol.RUN]
        attempt.send(protocol.PROPOSE_RUN, protocol.run_result(1, b"x"), ack=True)
        await attempt.expect(protocol.PROPOSE_RUN_ACK, pb.ProposeRunCompletionAckMessage)
        await protocol.finish(attempt, b"3")

    deploy(manifest([service(name, "go")]), {f"{name}/go": script})

    assert server.ingress.call(name, "go", "x").json() == 3
    assert [(known, count) for known, count, _ in starts] == [(1, 0), (2, 1), (2, 2)]
    # Timers have a resolution of 1 ms, so the delay of 100 ms may be 99.
    assert 99 <= starts[1][2] < starts[2][2]
    assert starts[2][2] >= 300


@pytest.mark.parametrize(("behavior", "status"), [(pb.FAIL, 403), (pb.PAUSE, 200)])
def test_error_behavior_fails_or_pauses_invocation(
    server: Server, deploy: Deploy, behavior: "pb.ErrorBehavior", status: int
) -> None:
    name = unique_name("Behavior")

    async def script(attempt: Attempt) -> None:
        await protocol.accept(attempt)
        if attempt.number == 1:
            attempt.send(protocol.ERROR, pb.ErrorMessage(code=403, message="no", behavior=behavior))
            attempt.end()
            return
        await protocol.finish(attempt, b"2")

    endpoint = deploy(manifest([service(name, "go")]), {f"{name}/go": script})
    sent = server.ingress.send(name, "go", "x").invocation_id
    if behavior == pb.PAUSE:
        server.admin.wait_for_status(sent, "paused")
        assert len(endpoint.attempts_of(sent)) == 1
        assert server.admin.resume(sent).status == 200

    assert server.ingress.attach(sent).status == status


@pytest.mark.differs("early-signals")
def test_invocation_starts_with_signals_that_came_early(server: Server, deploy: Deploy) -> None:
    name = unique_name("Early")

    async def script(attempt: Attempt) -> None:
        _, entries = await protocol.accept(attempt)
        await protocol.finish(attempt, b"%d" % protocol.type_codes(entries).count(protocol.SIGNAL))

    deploy(manifest([service(name, "go")]), {f"{name}/go": script})
    sent = server.ingress.send(name, "go", "x", CallOptions(delay="4s")).invocation_id
    awakeable = format_awakeable_id(parse_invocation_id(sent), 17)
    assert server.ingress.resolve(awakeable, "early").status == 202

    assert server.ingress.attach(sent).json() == 1


def test_last_output_before_end_is_the_result(server: Server, deploy: Deploy) -> None:
    name = unique_name("Outputs")

    async def script(attempt: Attempt) -> None:
        await protocol.accept(attempt)
        attempt.send(protocol.OUTPUT, protocol.output(b"1"))
        attempt.send(protocol.OUTPUT, protocol.output(b"2"))
        attempt.send(protocol.END)
        attempt.send(protocol.OUTPUT, protocol.output(b"3"))
        attempt.send(protocol.ERROR, protocol.error("too late"))
        attempt.end()

    deploy(manifest([service(name, "go")]), {f"{name}/go": script})

    assert server.ingress.call(name, "go", "x").json() == 2


def test_replayed_commands_keep_unknown_fields(server: Server, deploy: Deploy) -> None:
    """SDKs compare replayed commands with their own, so the bytes must be the same."""
    name = unique_name("Bytes")
    unknown_field = b"\xca\x3e\x03new"  # number 1001
    payload = protocol.run(1, "a step").SerializeToString() + unknown_field

    async def script(attempt: Attempt) -> None:
        _, entries = await protocol.accept(attempt)
        if attempt.number == 1:
            attempt.send_bytes(frame(protocol.RUN, payload))
            attempt.send(protocol.ERROR, protocol.error("again"))
            attempt.end()
            return
        assert entries[1].payload == payload
        await protocol.finish(attempt, b"1")

    deploy(manifest([service(name, "go")]), {f"{name}/go": script})

    assert server.ingress.call(name, "go", "x").json() == 1


def test_killing_invocation_resets_its_stream(server: Server, deploy: Deploy) -> None:
    name = unique_name("Kill")

    async def script(attempt: Attempt) -> None:
        await protocol.accept(attempt)
        await attempt.wait_for_reset()

    endpoint = deploy(manifest([service(name, "go")]), {f"{name}/go": script})
    sent = server.ingress.send(name, "go", "x").invocation_id
    attempt = endpoint.wait_for_attempt(f"/invoke/{name}/go")

    assert server.admin.kill(sent).status == 200

    assert server.ingress.attach(sent).status == 409
    wait_for(lambda: attempt.is_reset, what="the stream is reset")


def test_key_and_eager_state_of_virtual_object(server: Server, deploy: Deploy) -> None:
    """``Start`` contains the whole state, sorted by name. The key's header is percent-encoded."""
    name = unique_name("Object")
    key = "k é/1"

    async def script(attempt: Attempt) -> None:
        start, _ = await protocol.accept(attempt)
        assert attempt.headers["x-restate-service-key"] == "k%20%C3%A9%2F1"
        assert start.key == key
        assert not start.partial_state
        state = [(entry.key, entry.value) for entry in start.state_map]
        if not state:
            for entry_name in (b"b", b"a"):
                new_value = protocol.value(2 * entry_name)
                write = pb.SetStateCommandMessage(key=entry_name, value=new_value)
                attempt.send(protocol.SET_STATE, write)
            attempt.send(
                protocol.GET_STATE, pb.GetLazyStateCommandMessage(key=b"a", result_completion_id=1)
            )
            read = await attempt.expect(protocol.GET_STATE_DONE, pb.NotificationMessage)
            assert read.value.content == b"aa"
        else:
            assert state == [(b"a", b"aa"), (b"b", b"bb")]
        await protocol.finish(attempt, b"%d" % len(state))

    entry = {"name": name, "ty": "VIRTUAL_OBJECT", "handlers": [{"name": "go"}]}
    deploy(manifest([entry]), {f"{name}/go": script})

    results = [server.ingress.call(name, "go", "x", CallOptions(key=key)).json() for _ in range(2)]
    assert results == [0, 2]


def test_manifest_selects_keys_of_eager_state(server: Server, deploy: Deploy) -> None:
    name = unique_name("Preload")

    async def script(attempt: Attempt) -> None:
        start, _ = await protocol.accept(attempt)
        found = {entry.key.decode(): entry.value.decode() for entry in start.state_map}
        await protocol.finish(attempt, json.dumps([found, start.partial_state]).encode())

    handlers: list[dict[str, object]] = [
        {"name": "some", "eagerStateKeysWhitelist": ["b", "missing"]},
        {"name": "lazy", "enableLazyState": True},
        {"name": "all"},
    ]
    entry = {"name": name, "ty": "VIRTUAL_OBJECT", "handlers": handlers}
    deploy(manifest([entry]), {f"{name}/{each['name']}": script for each in handlers})
    state = {"object_key": "k", "new_state": {"a": "1", "b": "2"}}
    assert server.admin.send_json("POST", f"/services/{name}/state", state).status == 202

    def call(handler: str) -> object:
        return server.ingress.call(name, handler, "x", CallOptions(key="k")).json()

    wait_for(lambda: call("all") == [{"a": "1", "b": "2"}, False], what="the state is there")
    assert call("some") == [{"b": "2"}, True]
    assert call("lazy") == [{}, True]
    described = {each["name"]: each for each in server.admin.service(name)["handlers"]}
    assert described["some"]["state_preload_policy"] == {"Partial": ["b", "missing"]}
    assert described["lazy"]["state_preload_policy"] == {"Partial": []}
    assert "state_preload_policy" not in described["all"]
    assert server.admin.service(name)["state_preload_policy"] == "All"


def test_request_response_mode_over_http2(server: Server, deploy: Deploy) -> None:
    """The server ends its stream after the replay and sends no notifications."""
    name = unique_name("RequestResponse")

    async def script(attempt: Attempt) -> None:
        _, entries = await protocol.accept(attempt)
        assert await attempt.receive() is None
        if attempt.number == 1:
            attempt.send(protocol.SLEEP, protocol.sleep(1))
            attempt.send(protocol.SUSPENSION, protocol.suspension(7, [1], [1]))
            attempt.end()
            return
        assert protocol.type_codes(entries) == [protocol.INPUT, protocol.SLEEP, protocol.SLEEP_DONE]
        await protocol.finish(attempt, b"1")

    deploy(
        manifest([service(name, "go")], mode="REQUEST_RESPONSE"),
        {f"{name}/go": script},
    )

    assert server.ingress.call(name, "go", "x").json() == 1
