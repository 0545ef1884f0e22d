"""Scopes, limit keys, and rules that limit how many invocations run at the same time."""

import asyncio
import json
from pathlib import Path

import pytest
from tests.compatibility.conformance import protocol
from tests.compatibility.conformance.conftest import Deploy, endpoint_deployer
from tests.compatibility.conformance.scope_gate import JSON, Gate
from tests.compatibility.conformance.scripted_endpoint import Attempt, manifest, service
from tests.compatibility.conformance.sdk_builds import TOOLCHAINS
from tests.compatibility.conformance.server import Server
from tests.compatibility.conformance.services import SDK_VARIANTS, variant_params
from tests.compatibility.conformance.services_client import ServicesClient, unique_name
from tests.support.polling import wait_for

from perdure.core.ids import format_awakeable_id, parse_invocation_id
from perdure.proto import service_pb2 as pb

# --- Places ---------------------------------------------------------------------------------------


def test_suspended_and_paused_ones_free_their_place(gate: Gate) -> None:
    gate.rule("s", 1)
    waits = gate.send(target=f"{gate.name}/wait")
    gate.server.admin.wait_for_status(waits, "suspended")
    runs, last = gate.send(), gate.send()
    assert gate.started([runs, last]) == [0]
    _signal(gate, waits)
    wait_for(lambda: gate.statuses([waits]) == ["ready"], what="the woken one waits for room")
    gate.open(runs)
    wait_for(lambda: gate.statuses([waits, last]) == ["running", "pending"], what="it goes first")
    gate.open(waits)
    gate.server.admin.wait_for_status(last, "running")
    assert gate.server.admin.pause(last).status == 202


def _signal(gate: Gate, id: str) -> None:
    awakeable = format_awakeable_id(parse_invocation_id(id), 17)
    assert gate.server.ingress.resolve(awakeable, 1).status == 202


@pytest.mark.slow
def test_short_retry_delay_keeps_the_place(gate: Gate) -> None:
    gate.rule("s", 1)
    fails = gate.send(target=f"{gate.name}/fail", body=1500)
    other = gate.send()
    # The other call holds the only place from now on, so the retry must have come first.
    gate.server.admin.wait_for_status(other, "running")
    gate.server.admin.wait_for_status(fails, "completed")
    gate.open(other)


@pytest.mark.differs("backing-off-status")
def test_long_retry_delay_frees_the_place(gate: Gate) -> None:
    gate.rule("s", 1)
    fails = gate.send(target=f"{gate.name}/fail", body=3_600_000)
    other = gate.send()
    gate.server.admin.wait_for_status(other, "running")
    gate.open(other)
    assert gate.statuses([fails]) == ["backing-off"]
    gate.server.admin.kill(fails)


@pytest.mark.differs("backing-off-status")
def test_new_deployment_ends_a_long_retry_delay(server: Server, deploy: Deploy) -> None:
    """Without that, the next attempt would come after an hour."""
    name, scope = unique_name("Moves"), unique_name("m")[:30]

    async def run(attempt: Attempt) -> None:
        await protocol.accept(attempt)
        await protocol.finish(attempt, b"1")

    hourly = {**service(name, "run"), "retryPolicyInitialInterval": 3_600_000}
    with endpoint_deployer(server) as deploy_briefly:
        deploy_briefly(manifest([hourly]), {f"{name}/run": run})
    path = f"/restate/scope/{scope}/send/{name}/run"
    id = server.ingress.request("POST", path, b"1", JSON).invocation_id
    server.admin.wait_for_status(id, "backing-off")
    deploy(manifest([hourly]), {f"{name}/run": run})
    server.admin.wait_for_status(id, "completed")


def test_exclusive_call_takes_lock_and_place_together(gate: Gate) -> None:
    gate.rule("s", 1)
    busy = gate.send()
    waits = gate.send(target=f"{gate.object}/k/hold")
    locks = f"select acquired_by from sys_locks where scope = '{gate.scope}'"
    assert gate.statuses([waits]) == ["pending"]
    assert gate.server.admin.query(locks) == []
    gate.open(busy)
    gate.server.admin.wait_for_status(waits, "running")
    assert gate.server.admin.query(locks) == [{"acquired_by": waits}]
    gate.rule("s", 5)
    behind = gate.send("key", target=f"{gate.object}/k/hold")
    outside = gate.server.ingress.request("POST", f"/{gate.object}/k/hold/send", b"1", JSON)
    assert gate.started([behind, outside.invocation_id]) == [1], "each scope has its own objects"
    gate.opened.add(outside.invocation_id)


def test_queues_take_turns_and_keep_their_order(gate: Gate) -> None:
    gate.rule("s", 1)
    first = gate.send()
    many = [gate.send() for _ in range(3)]
    few = gate.send(target=f"{gate.other}/hold")
    gate.open(first)
    gate.opened.update((*many, few))
    gate.open(*many, few)
    names = {id: name for name, id in zip("abcx", (*many, few), strict=True)}
    order = "".join(
        names[a.invocation_id] for a in gate.endpoint.attempts if a.invocation_id in names
    )
    assert order == "axbc"


# --- Operations -----------------------------------------------------------------------------------


@pytest.mark.parametrize(("operation", "text"), [("cancel", "canceled"), ("kill", "killed")])
def test_waiting_call_is_removed(gate: Gate, operation: str, text: str) -> None:
    gate.rule("s", 1)
    busy, waits = gate.send(), gate.send(idempotency_key="i")
    path = f"/invocations/{waits}/{operation}"
    assert gate.server.admin.request("PATCH", path).status == 200
    assert gate.statuses([busy, waits])[1] == "absent"
    assert gate.send(idempotency_key="i") == waits, "the key is free again"
    assert text


def test_operations_that_need_a_started_invocation(gate: Gate) -> None:
    gate.rule("s", 1)
    gate.send()
    waits = gate.send()
    statuses = {
        name: gate.server.admin.request("PATCH", f"/invocations/{waits}/{name}").status
        for name in ("pause", "resume", "purge", "purge-journal", "restart-as-new")
    }
    assert statuses == {
        "pause": 409,
        "resume": 425,
        "purge": 409,
        "purge-journal": 409,
        "restart-as-new": 425,
    }
    assert gate.server.ingress.output(waits).status == 470
    status = gate.server.ingress.get(f"/restate/invocation/{waits}/status")
    assert status.json()["stage"] == "created"


# --- Identity -------------------------------------------------------------------------------------


def test_scope_is_a_part_of_what_an_invocation_is(gate: Gate) -> None:
    mine = gate.send("a", idempotency_key="same")
    again = gate.request(f"{gate.name}/hold", "b", idempotency_key="same")
    assert (again.invocation_id, again.json()["status"]) == (mine, "PreviouslyAccepted")
    other = gate.send(scope=f"{gate.scope}x", idempotency_key="same")
    assert other != mine
    target = {
        "target": "idempotentInvocation",
        "service": gate.name,
        "handler": "hold",
        "idempotencyKey": "same",
        "scope": gate.scope,
    }
    found = gate.server.ingress.send_json("POST", "/restate/lookup", target)
    assert found.json()["invocationId"] == mine
    (row,) = gate.server.admin.query(
        f"select scope, limit_key from sys_invocation where id = '{mine}'"
    )
    assert row == {"scope": gate.scope, "limit_key": "a"}
    gate.opened.update((mine, other))


def test_state_is_edited_within_a_scope(gate: Gate) -> None:
    edit: dict[str, object] = {"object_key": "k", "new_state": {"a": [49]}, "scope": gate.scope}
    path = f"/services/{gate.object}/state"
    assert gate.server.admin.send_json("POST", path, edit).status == 202
    state = f"select scope, key, value_utf8 from state where service_name = '{gate.object}'"
    wait_for(lambda: gate.server.admin.query(state), what="the state is there")
    row = {"scope": gate.scope, "key": "a", "value_utf8": "1"}
    assert gate.server.admin.query(f"{state} and service_key = 'k'") == [row]
    assert gate.server.admin.query(f"{state} and service_key = 'k' and scope is null") == []
    edit["scope"] = ""
    assert gate.server.admin.send_json("POST", path, edit).status == 400


# --- Commands -------------------------------------------------------------------------------------


@pytest.mark.parametrize("version", [5, 6, 7])
def test_calls_of_handlers_carry_scope_and_limit_key(
    server: Server, deploy: Deploy, version: int
) -> None:
    name, scope = unique_name("Caller"), unique_name("c")[:30]

    async def caller(attempt: Attempt) -> None:
        await protocol.accept(attempt)
        command = protocol.call(name, "callee", b"1", id_completion=1, result_completion=2)
        command.scope, command.limit_key = scope, "a/b/"
        attempt.send(protocol.CALL, command)
        await attempt.expect(protocol.CALL_ID, pb.NotificationMessage)
        done = await attempt.expect(protocol.CALL_DONE, pb.NotificationMessage)
        await protocol.finish(attempt, done.value.content)

    async def callee(attempt: Attempt) -> None:
        start, _ = await protocol.accept(attempt)
        await protocol.finish(attempt, json.dumps([start.scope, start.limit_key]).encode())

    deploy(
        manifest([service(name, "caller", "callee")], protocol_versions=(5, version)),
        {f"{name}/caller": caller, f"{name}/callee": callee},
    )
    found = server.ingress.call(name, "caller", 1)
    assert found.json() == ([scope, "a/b"] if version == 7 else ["", ""])
    rows = server.admin.query(
        f"select target_handler_name as handler, scope, limit_key from sys_invocation "
        f"where target_service_name = '{name}' order by handler"
    )
    assert rows == [
        {"handler": "callee", "scope": scope, "limit_key": "a/b"},
        {"handler": "caller"},
    ]


@pytest.mark.parametrize(("scope", "limit_key"), [("no spaces", ""), ("", "a"), ("s", "a/b/c")])
@pytest.mark.slow
def test_malformed_scope_in_a_command_fails_the_attempt(
    server: Server, deploy: Deploy, scope: str, limit_key: str
) -> None:
    name = unique_name("Wrong")

    async def script(attempt: Attempt) -> None:
        await protocol.accept(attempt)
        if attempt.number == 1:
            command = protocol.call(name, "go", b"1", id_completion=1, result_completion=2)
            command.scope, command.limit_key = scope, limit_key
            attempt.send(protocol.CALL, command)
            await attempt.wait_for_reset()
        else:
            await protocol.finish(attempt, b"1")

    deploy(manifest([service(name, "go")]), {f"{name}/go": script})
    response = server.ingress.call(name, "go", 1)
    assert response.json() == 1
    events = server.admin.query(
        f"select event_json from sys_journal_events where id = '{response.invocation_id}'"
    )
    assert "RT0024" in events[0]["event_json"]


@pytest.mark.parametrize(
    ("path", "limit_key"),
    [
        ("scope/a%20b/call/{name}/hold", ""),
        (f"scope/{'a' * 37}/call/{{name}}/hold", ""),
        ("scope/a/call/{name}/hold", "a/b/c"),
        ("scope/a/call/{name}/hold", "a b"),
        ("scope/a/attach/{name}/hold", ""),
        ("call/{name}/hold", "a"),
    ],
)
def test_malformed_request_is_refused(gate: Gate, path: str, limit_key: str) -> None:
    headers = {**JSON, "x-restate-limit-key": limit_key}
    target = f"/restate/{path.format(name=gate.name)}"
    response = gate.server.ingress.request("POST", target, b"1", headers)
    assert response.status == 400
    assert response.json()["source"] == "ingress"


# SDKs refuse scopes with older versions of the protocol.
@pytest.mark.parametrize(
    "variant",
    variant_params(*(each for each in SDK_VARIANTS if each.language not in TOOLCHAINS)),
    indirect=True,
    scope="session",
)
def test_sdks_call_objects_in_scopes(client: ServicesClient) -> None:
    key, scope = unique_name("object"), unique_name("s")[:30]

    def add(amount: int, scope: str) -> object:
        arg = {"key": key, "amount": amount, "scope": scope, "limit_key": "tenant/1"}
        return client.call_json("Calls/call_in_scope", arg)

    assert [add(1, scope), add(2, scope), add(5, f"{scope}x")] == [1, 3, 5]
    assert client.call_json("Store/total", key=key) == 0
    rows = client.admin.query(
        f"select distinct limit_key from sys_invocation where scope = '{scope}'"
    )
    assert rows == [{"limit_key": "tenant/1"}]


# --- Kills ----------------------------------------------------------------------------------------


@pytest.mark.long
def test_limit_holds_while_the_server_is_killed(tmp_path: Path) -> None:
    """The service counts the handlers that run. Those of a killed server have lost their
    connection."""
    limit, calls, kills = 3, 60, 3
    running: list[Attempt] = []
    counts: list[int] = []
    name, scope = unique_name("Witness"), "witness"

    async def work(attempt: Attempt) -> None:
        running.append(attempt)
        counts.append(len({each.invocation_id for each in running if not each.is_reset}))
        try:
            await protocol.accept(attempt)
            await asyncio.sleep(0.03)
            running.remove(attempt)
            await protocol.finish(attempt, b"1")
        except AssertionError:
            assert attempt.is_reset

    server = Server(tmp_path / "server")
    server.start()
    try:
        with endpoint_deployer(server) as deploy:
            deploy(manifest([service(name, "work")]), {f"{name}/work": work})
            rule = {"pattern": scope, "limits": {"concurrency": limit}}
            assert server.admin.send_json("PUT", "/limits/rules", [rule]).status == 200
            path = f"/restate/scope/{scope}/send/{name}/work"
            sent = [server.ingress.request("POST", path, b"1", JSON) for _ in range(calls)]
            assert {response.status for response in sent} == {202}
            for kill in range(1, kills + 1):
                wait_for(
                    lambda done=kill: len(counts) > done * calls // (kills + 1), what="progress"
                )
                server.kill()
                server.start()
            for response in sent:
                server.admin.wait_for_status(response.invocation_id, "completed")
            assert server.admin.query("select * from sys_user_limits") == []
    finally:
        server.kill()
    assert max(counts) == limit
