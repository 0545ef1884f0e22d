"""Handlers change schedules by calls of ``perdure.Schedules``."""

import asyncio
import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.compatibility.conformance.server import Server
from tests.support.calls import Response, post_json, request
from tests.support.child_process import ChildProcess
from tests.support.polling import wait_for
from tests.support.ports import free_port, is_listening

from perdure import Object, Service, TerminalError, handler
from perdure.core.hashing import key_partition_key
from perdure.core.ids import format_invocation_id
from perdure.embed.engine import Embedded
from perdure.engine.tables.invocations import Invocation
from perdure.engine.tables.schedules import schedule_key
from perdure.node.builtin.call import Call
from perdure.node.schedules.fields import is_from_client

_JSON = {"content-type": "application/json"}
YEARLY = {"call": "Jobs/run", "input": "hi", "cron": "0 0 1 1 *"}
jobs = Service("Jobs", elsewhere=True)
planner = Service("Planner", elsewhere=True)


class Schedules(Object, name="perdure.Schedules", elsewhere=True):
    """Declares the built-in service, as any program can."""

    @handler
    async def put(self, schedule: dict[str, Any]) -> dict[str, Any]: ...

    @handler
    async def trigger(self) -> dict[str, Any]: ...

    @handler
    async def describe(self) -> dict[str, Any] | None: ...


@jobs.handler
async def run(text: str) -> str:
    return text


@planner.handler
async def plan(name: str, schedule: dict[str, Any]) -> dict[str, Any]:
    return await Schedules(name).put(schedule)


@planner.handler
async def trigger_twice(name: str) -> list[dict[str, Any]]:
    return [await Schedules(name).trigger() for _ in range(2)]


@planner.handler
async def describe(name: str) -> dict[str, Any] | None:
    return await Schedules(name).describe()


def test_calls_count_once_and_in_order() -> None:
    async def scenario() -> None:
        async with Embedded(None, jobs, planner) as engine:
            assert await engine.call(describe, "a") is None
            planned = await engine.call(plan, "a", YEARLY | {"overlap": "allow"})
            assert planned["next_at"].endswith("-01-01T00:00:00.000Z")
            first, second = await engine.call(trigger_twice, "a")
            assert first["status"] == second["status"] == "running"
            assert first["invocation_id"] != second["invocation_id"]
            found = await engine.call(describe, "a")
            assert found is not None
            assert found["status"] == "active"
            assert found["definition"]["call"] == "Jobs/run"

    asyncio.run(scenario())


def test_put_marks_the_origin_and_logs_a_naive_time_once(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("perdure.node.schedules.schedule_service._reported", set())

    async def scenario() -> None:
        async with Embedded(None, jobs, planner) as engine:
            naive = YEARLY | {"until": "2090-01-01T09:00"}
            for name, fields in (("a", naive | {"zone": "UTC"}), ("b", naive), ("c", naive)):
                await engine.call(plan, name, fields)
            store = engine._engine.node.components.runtime.gateway.store(key_partition_key("a"))
            assert is_from_client(store.schedules.get(schedule_key("a")).definition)

    asyncio.run(scenario())
    (record,) = [each for each in caplog.records if "schedule.zone.missing" in each.getMessage()]
    assert record.fields["schedule"] == "b"


def test_repeated_attempt_triggers_no_second_run() -> None:
    async def scenario() -> None:
        async with Embedded(None, jobs, planner) as engine:
            await engine.call(plan, "a", YEARLY | {"overlap": "allow"})
            runs = await engine.call(trigger_twice, "a")
            node = engine._engine.node
            store = node.components.runtime.gateway.store(key_partition_key("a"))
            calls = [id for id, row in store.invocations.scan(b"", 100) if _is_trigger(row)]
            function = node.builtin._functions["/invoke/perdure.Schedules/trigger"]
            for id in calls:
                call = Call(
                    id=format_invocation_id(id),
                    key="a",
                    input=b"",
                    headers=(),
                    failures=1,
                    waited_ms=0,
                )
                again = json.loads(await function(call))
                assert again["invocation_id"] in [run["invocation_id"] for run in runs]
            assert len(calls) == 2
            assert len(store.schedule_runs.scan_from(schedule_key("a"), b"", 100)) == 2

    asyncio.run(scenario())


def _is_trigger(row: Invocation) -> bool:
    target = row.spec.target
    return (target.service, target.handler) == ("perdure.Schedules", "trigger")


@pytest.mark.parametrize(
    ("schedule", "code", "reason"),
    [
        ({"call": "Jobs/walk", "cron": "@daily"}, 404, "no handler Jobs/walk"),
        ({"call": "perdure.Schedules/a/remove", "at": "2030-01-01"}, 400, "built into perdure"),
        ({"call": "Jobs/run", "input": "a", "cron": "soon"}, 400, "soon"),
        ({"call": "Jobs/run", "kron": "@daily"}, 400, "kron"),
        ({"call": "Jobs/run", "cron": "@daily"}, 400, "Jobs/run needs an input"),
    ],
)
def test_bad_schedules_are_failures_with_a_reason(
    schedule: dict[str, Any], code: int, reason: str
) -> None:
    async def scenario() -> None:
        async with Embedded(None, jobs, planner) as engine:
            with pytest.raises(TerminalError, match=reason) as caught:
                await engine.call(plan, "a", schedule)
            assert caught.value.code == code

    asyncio.run(scenario())


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    server = Server(tmp_path / "server")
    server.start()
    yield server
    server.stop()


@pytest.mark.long
def test_handlers_of_other_sdks_change_schedules_but_clients_do_not(
    server: Server, tmp_path: Path
) -> None:
    port = free_port()
    command = [sys.executable, "-m", "hypercorn", "-b", f"127.0.0.1:{port}", "planner:app"]
    service = ChildProcess(command, {}, tmp_path / "service.log", Path(__file__).parent)
    ingress = int(server.ingress.url.rpartition(":")[2])
    admin = int(server.admin.url.rpartition(":")[2])

    async def change(*steps: list[object]) -> Any:
        return (await post_json(ingress, "/Planner/change", steps)).json()

    async def look(name: str) -> Response:
        return await request(admin, "GET", f"/perdure/schedules/{name}")

    async def scenario() -> None:
        added = await post_json(admin, "/deployments", {"uri": f"http://127.0.0.1:{port}"})
        assert added.status == 201
        refused = await post_json(ingress, "/perdure.Schedules/a/put", YEARLY)
        assert refused.status == 400
        assert "only other handlers" in refused.body.decode()
        hook = {"verify": "none", "to": "service://perdure.Schedules/put", "key": "a"}
        body = json.dumps(hook).encode()
        made = await request(admin, "PUT", "/perdure/webhooks/w", body, _JSON)
        assert made.status == 200
        sent = await post_json(ingress, "/perdure/webhooks/w", YEARLY)
        output = f"/restate/invocation/{sent.json()['invocationId']}/attach"
        assert (await request(ingress, "GET", output)).status == 403
        planned, _, paused = await change(
            ["a", "put", YEARLY], ["a", "pause", None], ["a", "describe", None]
        )
        assert planned["next_at"].endswith("-01-01T00:00:00.000Z")
        assert paused["status"] == "paused"
        _, triggered = await change(["a", "resume", None], ["a", "trigger", {"overlap": "allow"}])
        output = f"/restate/invocation/{triggered['invocation_id']}/attach"
        assert (await request(ingress, "GET", output)).status == 200
        shown = (await look("a")).json()
        assert shown["runs"][0]["cause"] == "trigger"
        assert await change(["a", "remove", None], ["a", "remove", None]) == [None, None]
        assert (await look("a")).status == 404

    service.start()
    try:
        wait_for(lambda: is_listening(port), what="service listening")
        asyncio.run(scenario())
    finally:
        service.stop()
