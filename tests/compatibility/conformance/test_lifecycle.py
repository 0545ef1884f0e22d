"""Results of cancel, kill, pause, resume, purge and restart in each status of an invocation."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from tests.compatibility.conformance import protocol
from tests.compatibility.conformance.conftest import endpoint_deployer
from tests.compatibility.conformance.http_client import MISSING_INVOCATION, CallOptions, Response
from tests.compatibility.conformance.scripted_endpoint import Attempt, manifest, service
from tests.compatibility.conformance.server import Server
from tests.compatibility.conformance.services_client import unique_name
from tests.support.polling import wait_for

from perdure.core.ids import format_awakeable_id, parse_invocation_id
from perdure.proto import service_pb2 as pb

HOUR_MS = 3_600_000


async def hold(attempt: Attempt) -> None:
    """Waits for a cancellation, and suspends when the server ends the stream."""
    _, entries = await protocol.accept(attempt)
    if protocol.SIGNAL in protocol.type_codes(entries):
        await protocol.fail(attempt, 409, "cancelled")
        return
    received = await attempt.receive()
    if received is None:
        attempt.send(protocol.SUSPENSION, protocol.suspension(7, [], [17, 1]))
        attempt.end()
        return
    assert received.type_code == protocol.SIGNAL
    await protocol.fail(attempt, 409, "cancelled")


async def back_off(attempt: Attempt) -> None:
    if attempt.number > 1:
        await hold(attempt)
        return
    await protocol.accept(attempt)
    attempt.send(protocol.ERROR, protocol.error("not now", delay_ms=HOUR_MS))
    attempt.end()


async def pause(attempt: Attempt) -> None:
    if attempt.number > 1:
        await hold(attempt)
        return
    await protocol.accept(attempt)
    attempt.send(protocol.ERROR, pb.ErrorMessage(code=500, message="stop", behavior=pb.PAUSE))
    attempt.end()


finish = protocol.returning(b'"done"')


class Invocations:
    """Creates invocations with a given status."""

    def __init__(self, server: Server, name: str) -> None:
        self.ingress, self.admin = server.ingress, server.admin
        self.name = name
        self._sent: list[str] = []

    def send(self, handler: str, options: CallOptions | None = None, suffix: str = "") -> str:
        response = self.ingress.send(f"{self.name}{suffix}", handler, "x", options)
        assert response.status == 202, response.body
        self._sent.append(response.invocation_id)
        return response.invocation_id

    def create(self, status: str) -> str:
        """Returns a new invocation that has this status."""
        match status:
            case "absent":
                return MISSING_INVOCATION
            case "scheduled":
                invocation = self.send("finish", CallOptions(delay="1h"))
            case "pending":
                key = unique_name("key")
                holder = self.send("hold", CallOptions(key=key), ".Object")
                self.admin.wait_for_status(holder, "running")
                invocation = self.send("hold", CallOptions(key=key), ".Object")
            case "suspended":
                invocation = self.send("hold", suffix=".Suspending")
            case "completed":
                invocation = self.send("finish")
            case _:
                handlers = {"running": "hold", "backing-off": "back_off", "paused": "pause"}
                invocation = self.send(handlers[status])
        self.admin.wait_for_status(invocation, status)
        return invocation

    def change(self, invocation: str, operation: str) -> Response:
        return self.admin.request("PATCH", f"/invocations/{invocation}/{operation}")

    def kill_all(self) -> None:
        for invocation in self._sent:
            self.admin.kill(invocation)


@pytest.fixture(scope="module")
def name(server: Server) -> Iterator[str]:
    """Name of a service. An object and a service that suspends have the same name with a suffix."""
    name = unique_name("Lifecycle")
    scripts = {"hold": hold, "back_off": back_off, "pause": pause, "finish": finish}
    services = [
        service(name, *scripts),
        service(f"{name}.Object", *scripts, ty="VIRTUAL_OBJECT"),
        service(f"{name}.Suspending", *scripts, inactivityTimeout=50),
    ]
    targets = {
        f"{name}{suffix}/{handler}": script
        for suffix in ("", ".Object", ".Suspending")
        for handler, script in scripts.items()
    }
    with endpoint_deployer(server) as deploy:
        deploy(manifest(services), targets)
        yield name


@pytest.fixture
def invocations(server: Server, name: str) -> Iterator[Invocations]:
    invocations = Invocations(server, name)
    yield invocations
    invocations.kill_all()


# For each operation and status: the status code of the response, and the status afterwards.
OPERATIONS: dict[str, dict[str, tuple[int, str]]] = {
    "cancel": {
        "absent": (404, "absent"),
        "scheduled": (200, "absent"),
        "pending": (200, "absent"),
        "running": (202, "completed"),
        "backing-off": (202, "completed"),
        "suspended": (202, "completed"),
        "paused": (202, "completed"),
        "completed": (409, "completed"),
    },
    "kill": {
        "absent": (404, "absent"),
        "scheduled": (200, "absent"),
        "pending": (200, "absent"),
        "running": (200, "completed"),
        "backing-off": (200, "completed"),
        "suspended": (200, "completed"),
        "paused": (200, "completed"),
        "completed": (409, "completed"),
    },
    "pause": {
        "absent": (404, "absent"),
        "scheduled": (409, "scheduled"),
        "pending": (409, "pending"),
        "running": (202, "paused"),
        "backing-off": (202, "paused"),
        "suspended": (202, "paused"),
        "paused": (200, "paused"),
        "completed": (409, "completed"),
    },
    "resume": {
        "absent": (404, "absent"),
        "scheduled": (425, "scheduled"),
        "pending": (425, "pending"),
        "running": (200, "running"),
        "backing-off": (200, "running"),
        "suspended": (200, "suspended"),
        "paused": (200, "running"),
        "completed": (409, "completed"),
    },
    # None of them has recorded a step, so each attempt runs on the latest deployment.
    "resume?deployment=latest": {
        "absent": (404, "absent"),
        "scheduled": (425, "scheduled"),
        "pending": (425, "pending"),
        "running": (200, "running"),
        "backing-off": (200, "running"),
        "suspended": (200, "suspended"),
        "paused": (200, "running"),
        "completed": (409, "completed"),
    },
    "purge": {
        "absent": (404, "absent"),
        "scheduled": (409, "scheduled"),
        "pending": (409, "pending"),
        "running": (409, "running"),
        "backing-off": (409, "backing-off"),
        "suspended": (409, "suspended"),
        "paused": (409, "paused"),
        "completed": (200, "absent"),
    },
    "purge-journal": {
        "absent": (404, "absent"),
        "scheduled": (409, "scheduled"),
        "pending": (409, "pending"),
        "running": (409, "running"),
        "backing-off": (409, "backing-off"),
        "suspended": (409, "suspended"),
        "paused": (409, "paused"),
        "completed": (200, "completed"),
    },
    "restart-as-new": {
        "absent": (404, "absent"),
        "scheduled": (425, "scheduled"),
        "pending": (425, "pending"),
        "running": (409, "running"),
        "backing-off": (409, "backing-off"),
        "suspended": (409, "suspended"),
        "paused": (409, "paused"),
        "completed": (200, "completed"),
    },
}
# The invocations here back off for an hour.
BACKING_OFF = pytest.param("backing-off", marks=pytest.mark.differs("backing-off-status"))


def _operation_cases() -> list[Any]:
    cases: list[Any] = []
    for operation, results in OPERATIONS.items():
        for status, (status_code, status_after) in results.items():
            marks = BACKING_OFF.marks if status == "backing-off" else ()
            values = (operation, status, status_code, status_after)
            cases.append(pytest.param(*values, id=f"{operation} {status}", marks=marks))
    return cases


@pytest.mark.parametrize(("operation", "status", "status_code", "status_after"), _operation_cases())
def test_operation_in_each_status(
    invocations: Invocations, operation: str, status: str, status_code: int, status_after: str
) -> None:
    invocation = invocations.create(status)

    response = invocations.change(invocation, operation)

    assert response.status == status_code, response.body
    invocations.admin.wait_for_status(invocation, status_after)


@pytest.mark.parametrize(
    ("status", "status_code"),
    [
        ("absent", 404),
        ("scheduled", 470),
        ("pending", 470),
        ("running", 470),
        pytest.param("backing-off", 470, marks=BACKING_OFF.marks),
        ("suspended", 470),
        ("paused", 470),
        ("completed", 200),
    ],
)
def test_output_in_each_status(invocations: Invocations, status: str, status_code: int) -> None:
    response = invocations.ingress.output(invocations.create(status))

    assert response.status == status_code


@pytest.mark.parametrize("status", ["running", BACKING_OFF, "suspended", "paused"])
def test_killing_ends_waiting_call(invocations: Invocations, status: str) -> None:
    key = unique_name("waiting")
    handler, suffix = {
        "running": ("hold", ""),
        "backing-off": ("back_off", ""),
        "suspended": ("hold", ".Suspending"),
        "paused": ("pause", ""),
    }[status]
    options = CallOptions(idempotency_key=key)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(
            invocations.ingress.call, f"{invocations.name}{suffix}", handler, "x", options
        )
        invocation = invocations.send(handler, options, suffix)
        invocations.admin.wait_for_status(invocation, status)
        assert invocations.change(invocation, "kill").status == 200
        response = waiting.result()

    assert response.status == 409
    assert response.headers["x-restate-error-source"] == "invocation"
    assert response.invocation_id == invocation


@pytest.mark.parametrize("operation", ["cancel", "kill"])
def test_ending_inboxed_invocation_ends_waiting_call(
    invocations: Invocations, operation: str
) -> None:
    key = unique_name("key")
    holder = invocations.send("hold", CallOptions(key=key), ".Object")
    invocations.admin.wait_for_status(holder, "running")
    options = CallOptions(key=key, idempotency_key=key)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(
            invocations.ingress.call, f"{invocations.name}.Object", "finish", "x", options
        )
        invocation = invocations.send("finish", options, ".Object")
        invocations.admin.wait_for_status(invocation, "pending")
        assert invocations.change(invocation, operation).status == 200
        response = waiting.result()

    # The earlier call returns the cancellation. The invocation itself no longer exists.
    assert response.status == 409
    assert invocations.ingress.attach(invocation).status == 404


@pytest.mark.parametrize("operation", ["cancel", "kill"])
@pytest.mark.parametrize("delay", ["P3650D", "36000d"])
def test_ending_invocation_scheduled_in_years(
    invocations: Invocations, operation: str, delay: str
) -> None:
    invocation = invocations.send("finish", CallOptions(delay=delay))
    invocations.admin.wait_for_status(invocation, "scheduled")

    assert invocations.change(invocation, operation).status == 200

    assert invocations.ingress.output(invocation).status == 404
    assert invocations.change(invocation, operation).status == 404


def test_purging_journal_keeps_result(invocations: Invocations) -> None:
    invocation = invocations.create("completed")
    invocations.change(invocation, "purge-journal")

    def journal() -> list[dict[str, object]]:
        return invocations.admin.query(f"select index from sys_journal where id = '{invocation}'")

    wait_for(lambda: journal() == [], what="the journal is purged")
    assert invocations.ingress.output(invocation).json() == "done"
    assert invocations.change(invocation, "restart-as-new").status == 410


def test_restart_as_new_keeps_original_invocation(invocations: Invocations) -> None:
    invocation = invocations.create("completed")
    response = invocations.change(invocation, "restart-as-new")
    restarted = response.json()["new_invocation_id"]

    assert restarted != invocation
    assert invocations.ingress.attach(restarted).json() == "done"
    assert invocations.ingress.output(invocation).json() == "done"
    assert invocations.change(invocation, "restart-as-new?from=999").status == 400
    invocations.change(invocation, "purge")
    invocations.admin.wait_for_status(invocation, "absent")
    assert invocations.admin.status(restarted) == "completed"


def test_resolving_awakeable_without_running_invocation_has_no_effect(
    invocations: Invocations,
) -> None:
    for status in ("completed", "absent"):
        invocation = invocations.create(status)
        response = invocations.ingress.resolve(
            format_awakeable_id(parse_invocation_id(invocation), 17), "late"
        )
        assert response.status == 202
        assert invocations.admin.status(invocation) == status


# --- Retention ----------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def without_retention(server: Server) -> Iterator[str]:
    """Name of a service that keeps neither results nor journals.

    A workflow with this name and the suffix ``.Workflow`` keeps no results either. A service with
    the suffix ``.Results`` keeps results, but no journals.
    """
    name = unique_name("NoRetention")
    no_retention = {"idempotencyRetention": 0, "journalRetention": 0}
    services = [
        service(name, "finish", **no_retention),
        service(f"{name}.Results", "finish", idempotencyRetention=HOUR_MS, journalRetention=0),
        service(
            f"{name}.Workflow",
            ty="WORKFLOW",
            handlers=[{"name": "finish", "ty": "WORKFLOW", "workflowCompletionRetention": 0}],
        ),
    ]
    scripts = {f"{entry['name']}/finish": finish for entry in services}
    with endpoint_deployer(server) as deploy:
        deploy(manifest(services), scripts)
        yield name


def test_without_retention_only_waiting_call_gets_result(
    server: Server, without_retention: str
) -> None:
    response = server.ingress.call(without_retention, "finish", "x")

    assert response.json() == "done"
    assert "idempotency-expires" not in response.headers
    assert server.ingress.output(response.invocation_id).status == 404
    assert server.ingress.attach(response.invocation_id).status == 404
    assert server.admin.purge(response.invocation_id).status == 404


def test_idempotency_key_without_retention_can_be_reused(
    server: Server, without_retention: str
) -> None:
    options = CallOptions(idempotency_key=unique_name("key"))
    first = server.ingress.call(without_retention, "finish", "x", options)
    second = server.ingress.call(without_retention, "finish", "x", options)

    assert first.json() == second.json() == "done"
    assert first.invocation_id == second.invocation_id, "the id is derived from the idempotency key"
    assert "idempotency-expires" not in second.headers


def test_workflow_without_retention_runs_again(server: Server, without_retention: str) -> None:
    options = CallOptions(key=unique_name("key"))
    for _ in range(2):
        response = server.ingress.call(f"{without_retention}.Workflow", "finish", "x", options)
        assert response.json() == "done"


def test_results_are_kept_without_journal(server: Server, without_retention: str) -> None:
    options = CallOptions(idempotency_key=unique_name("key"))
    first = server.ingress.call(f"{without_retention}.Results", "finish", "x", options)
    again = server.ingress.call(f"{without_retention}.Results", "finish", "x", options)

    assert again.json() == "done"
    assert "idempotency-expires" in again.headers
    restart = f"/invocations/{first.invocation_id}/restart-as-new"
    assert server.admin.request("PATCH", restart).status == 410
