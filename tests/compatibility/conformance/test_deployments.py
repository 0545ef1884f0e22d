"""Pinned deployments, resume and restart on other ones, and services that restart."""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest
from tests.compatibility.conformance import protocol
from tests.compatibility.conformance.conftest import Deploy
from tests.compatibility.conformance.http_client import MISSING_DEPLOYMENT
from tests.compatibility.conformance.scripted_endpoint import (
    Attempt,
    Script,
    ScriptedEndpoint,
    manifest,
    service,
)
from tests.compatibility.conformance.server import Server
from tests.compatibility.conformance.services import (
    SDK_VARIANTS,
    SdkVariant,
    Services,
    prepare,
    variant_params,
)
from tests.compatibility.conformance.services_client import ServicesClient, unique_name
from tests.support.polling import wait_for

from perdure.proto import service_pb2 as pb

StartServices = Callable[..., Services]
# A call on a lost connection takes longer than this.
# Less than the 40 seconds that a lost request takes to time out.
CALL_TIMEOUT_S = 30.0
RESTART_AFTER_INPUT = pytest.mark.differs("restart-deployment")


@pytest.fixture(params=variant_params(*SDK_VARIANTS))
def unique_variant(request: pytest.FixtureRequest) -> SdkVariant:
    """An SDK variant with service names that only this test uses."""
    variant: SdkVariant = request.param
    prepare(variant.language)
    return replace(variant, label=unique_name("Unique").replace("-", ""))


@pytest.fixture
def start_services(tmp_path: Path) -> Iterator[StartServices]:
    """A function that starts services, which end with the test."""
    started: list[Services] = []

    def start(variant: SdkVariant, version: str = "1", max_requests: int = 1_000_000) -> Services:
        services = Services(variant, tmp_path, version, max_requests)
        started.append(services)
        services.start()
        return services

    yield start
    for services in started:
        services.process.kill()


@pytest.mark.slow
def test_running_invocation_stays_on_its_deployment(
    server: Server, unique_variant: SdkVariant, start_services: StartServices
) -> None:
    first = start_services(unique_variant, "one")
    client = ServicesClient(server, unique_variant, first.ledger)
    first.register(server)
    old_key, new_key = unique_name("old"), unique_name("new")
    old = client.send("Versioned/pinned", old_key)
    old_awakeable = client.wait_for_entry(old_key)

    start_services(unique_variant, "two").register(server)
    new = client.send("Versioned/pinned", new_key)
    client.ingress.resolve(client.wait_for_entry(new_key), "go")
    client.ingress.resolve(old_awakeable, "go")

    assert client.wait_for_result(new) == ["two", "two"]
    assert client.wait_for_result(old) == ["one", "one"]


def test_invocation_without_steps_moves_to_latest_deployment(
    server: Server, deploy: Deploy
) -> None:
    name = unique_name("Unpinned")

    async def broken(attempt: Attempt) -> None:
        await protocol.accept(attempt)
        attempt.send(protocol.ERROR, protocol.error("broken", delay_ms=10))
        attempt.end()

    discovery = manifest([service(name, "go")])
    old = deploy(discovery, {f"{name}/go": broken})
    sent = server.ingress.send(name, "go", "x").invocation_id
    old.wait_for_attempt(f"/invoke/{name}/go")
    deploy(discovery, {f"{name}/go": protocol.returning(b'"fixed"')})

    assert server.ingress.attach(sent).json() == "fixed"


def _record_step_and_pause(result: str, journals: list[list[int]]) -> Script:
    """Returns a script that records a step and pauses, and returns ``result`` when resumed.

    It adds the message types of each attempt's journal to ``journals``.
    """

    async def script(attempt: Attempt) -> None:
        _, entries = await protocol.accept(attempt)
        journals.append(protocol.type_codes(entries))
        if protocol.RUN not in protocol.type_codes(entries):
            attempt.send(protocol.RUN, protocol.run(1, "step"))
            attempt.send(protocol.PROPOSE_RUN, protocol.run_result(1, b"recorded"), ack=True)
            await attempt.receive()
            attempt.send(protocol.ERROR, pb.ErrorMessage(code=500, message="x", behavior=pb.PAUSE))
            attempt.end()
            return
        await protocol.finish(attempt, result.encode())

    return script


@pytest.mark.parametrize(
    ("deployment", "result"), [("", 1), ("keep", 1), ("latest", 2), ("first", 1), ("second", 2)]
)
def test_resuming_paused_invocation_on_other_deployment(
    server: Server, deploy: Deploy, deployment: str, result: int
) -> None:
    name = unique_name("Resumed")
    discovery = manifest([service(name, "go")], protocol_versions=(6, 7))
    journals: tuple[list[list[int]], list[list[int]]] = ([], [])
    ids: dict[str, str] = {}

    def deploy_revision(label: str, index: int) -> None:
        script = _record_step_and_pause(str(index + 1), journals[index])
        endpoint = deploy(discovery, {f"{name}/go": script})
        ids[label] = server.admin.deployment_at(endpoint.uri)["id"]

    deploy_revision("first", 0)
    sent = server.ingress.send(name, "go", "x").invocation_id
    server.admin.wait_for_status(sent, "paused")
    deploy_revision("second", 1)

    query = f"?deployment={ids.get(deployment, deployment)}" if deployment else ""
    assert server.admin.request("PATCH", f"/invocations/{sent}/resume{query}").status == 200

    assert server.ingress.attach(sent).json() == result
    assert journals[result - 1][-1] == [protocol.INPUT, protocol.RUN, protocol.RUN_DONE]


def test_changing_uri_of_deployment_moves_its_invocations(server: Server, deploy: Deploy) -> None:
    name = unique_name("Moved")
    discovery = manifest([service(name, "go")])
    old = deploy(discovery, {f"{name}/go": _record_step_and_pause("1", [])})
    deployment = server.admin.deployment_at(old.uri)["id"]
    sent = server.ingress.send(name, "go", "x").invocation_id
    server.admin.wait_for_status(sent, "paused")
    target = ScriptedEndpoint(discovery)
    target.add_script(f"{name}/go", _record_step_and_pause("2", []))
    target.start()
    try:
        change = {"uri": target.uri, "additional_headers": {"x-moved": "yes"}}
        moved = server.admin.send_json("PATCH", f"/deployments/{deployment}", change)
        assert moved.status == 200, moved.body
        assert moved.json()["id"] == deployment
        assert moved.json()["uri"] == f"{target.uri}/"
        assert server.admin.resume(sent).status == 200

        assert server.ingress.attach(sent).json() == 2
        (attempt,) = target.attempts_of(sent)
        assert attempt.headers["x-moved"] == "yes"
    finally:
        target.stop()


def test_resuming_on_unsuitable_deployment_is_rejected(server: Server, deploy: Deploy) -> None:
    name = unique_name("Unsuitable")
    script = _record_step_and_pause("1", [])
    first = deploy(
        manifest([service(name, "go")], protocol_versions=(7, 7)), {f"{name}/go": script}
    )
    sent = server.ingress.send(name, "go", "x").invocation_id
    server.admin.wait_for_status(sent, "paused")
    older = deploy(
        manifest([service(name, "go")], protocol_versions=(5, 6)), {f"{name}/go": script}
    )

    def resume(deployment: str) -> int:
        path = f"/invocations/{sent}/resume?deployment={deployment}"
        return server.admin.request("PATCH", path).status

    for deployment in (
        server.admin.deployment_at(older.uri)["id"],
        "latest",
        MISSING_DEPLOYMENT,
        "nonsense",
    ):
        assert resume(deployment) == 400
    assert server.admin.status(sent) == "paused"
    assert resume(server.admin.deployment_at(first.uri)["id"]) == 200
    assert server.ingress.attach(sent).json() == 1
    assert resume("latest") == 409


@pytest.mark.parametrize(
    ("query", "result"),
    [
        ("", 2),
        ("?deployment=latest", 2),
        ("?deployment=keep", 1),
        pytest.param("?from=1", 1, marks=RESTART_AFTER_INPUT),
        pytest.param("?from=2", 1, marks=RESTART_AFTER_INPUT),
        ("?from=2&deployment=latest", 2),
    ],
)
def test_restarting_on_chosen_deployment(
    server: Server, deploy: Deploy, query: str, result: int
) -> None:
    name = unique_name("Restarted")
    discovery = manifest([service(name, "go")], protocol_versions=(6, 7))

    def deploy_revision(result: str) -> None:
        async def script(attempt: Attempt) -> None:
            _, entries = await protocol.accept(attempt)
            if protocol.RUN not in protocol.type_codes(entries):
                attempt.send(protocol.RUN, protocol.run(1, "step"))
                attempt.send(protocol.PROPOSE_RUN, protocol.run_result(1, b"recorded"), ack=True)
                await attempt.receive()
            await protocol.finish(attempt, result.encode())

        deploy(discovery, {f"{name}/go": script})

    deploy_revision("1")
    completed = server.ingress.call(name, "go", "x")
    assert completed.json() == 1
    deploy_revision("2")

    path = f"/invocations/{completed.invocation_id}/restart-as-new{query}"
    response = server.admin.request("PATCH", path)
    assert response.status == 200, response.body

    assert server.ingress.attach(response.json()["new_invocation_id"]).json() == result


@pytest.mark.slow
@pytest.mark.parametrize("service", ["Waiting", "Suspending"])
def test_invocation_continues_after_service_restart(
    server: Server, unique_variant: SdkVariant, start_services: StartServices, service: str
) -> None:
    services = start_services(unique_variant)
    client = ServicesClient(server, unique_variant, services.ledger)
    services.register(server)
    key = unique_name("killed")
    invocation = client.send(f"{service}/awakeable", key)
    awakeable = client.wait_for_entry(key)

    services.process.kill()
    assert client.ingress.resolve(awakeable, "resolved").status == 202
    sent_meanwhile = client.send("Basics/greet", "you")
    services.start()

    assert client.wait_for_result(invocation) == {"value": "resolved"}
    assert client.wait_for_result(sent_meanwhile) == "hello you"
    assert set(client.ledger.entries(key)) == {awakeable}


@pytest.mark.long
@pytest.mark.differs("ping-on-goaway", sometimes=True)
def test_service_that_closes_connections_delays_no_call(
    server: Server, start_services: StartServices
) -> None:
    """The service closes each connection after 20 requests."""
    variant = replace(SDK_VARIANTS[0], label=unique_name("Closing").replace("-", ""))
    services = start_services(variant, max_requests=20)
    client = ServicesClient(server, variant, services.ledger)
    services.register(server)
    keys = [unique_name("closing") for _ in range(300)]

    def measure_call(key: str) -> float:
        started = time.monotonic()
        assert client.call_json("Steps/once", {"key": key, "value": key}) == key
        return time.monotonic() - started

    with ThreadPoolExecutor(16) as pool:
        assert max(pool.map(measure_call, keys)) < CALL_TIMEOUT_S

    # A step runs again if its connection closes before the result is recorded.
    counts = [client.ledger.count(key) for key in keys]
    assert min(counts) == 1
    assert sum(counts) < 2 * len(keys)


@pytest.mark.slow
def test_registering_deployment_again(
    server: Server, unique_variant: SdkVariant, start_services: StartServices
) -> None:
    services = start_services(unique_variant)
    first = services.register(server)
    again = services.register(server)
    forced = services.register(server, force=True)

    assert (first.status, again.status, forced.status) == (201, 200, 200)
    ids = {response.json()["id"] for response in (first, again, forced)}
    assert len(ids) == 1
    revisions = {service["revision"] for service in forced.json()["services"]}
    assert revisions == {2}
    names = {service["name"] for service in forced.json()["services"]}
    wait_for(
        lambda: names <= set(server.ingress.get("/restate/health").json()["services"]),
        what="the health check lists the services",
    )
