"""Server and services are killed during calls. Each call must take effect exactly once."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest
from tests.compatibility.conformance.http_client import Response
from tests.compatibility.conformance.server import Server
from tests.compatibility.conformance.services import (
    SDK_VARIANTS,
    SdkVariant,
    Services,
    prepare,
    variant_params,
)
from tests.compatibility.conformance.services_client import ServicesClient
from tests.support.polling import wait_for

pytestmark = pytest.mark.long
KILLS, CALLERS, CALLS_EACH = 3, 8, 25


@pytest.fixture(params=variant_params(*SDK_VARIANTS))
def services(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Services]:
    variant: SdkVariant = replace(request.param, label="Restart")
    prepare(variant.language)
    services = Services(variant, tmp_path)
    services.start()
    yield services
    services.process.kill()


@pytest.fixture
def client(services: Services, tmp_path: Path) -> Iterator[ServicesClient]:
    """Uses a separate server, because the tests kill it."""
    server = Server(tmp_path / "server")
    server.start()
    services.register(server)
    yield ServicesClient(server, services.variant, services.ledger)
    server.kill()


def test_server_and_services_killed_between_steps(
    client: ServicesClient, services: Services
) -> None:
    steps = 200
    invocation = client.send("Steps/many", {"key": "many", "count": steps, "size": 10})
    for kill in (1, 2):
        client.wait_for_entry("many step", kill * steps // 3)
        services.process.kill()
        if kill == 2:
            client.server.kill()
            client.server.start()
        services.start()

    assert _retry(lambda: client.ingress.attach(invocation)).json() == steps * 10
    executed = [int(index) for index in client.ledger.entries("many step")]
    # Only the step that a kill interrupts may run again.
    assert sorted(set(executed)) == list(range(steps))
    assert executed == sorted(executed)
    assert len(executed) <= steps + 2


def test_server_killed_under_load(client: ServicesClient) -> None:
    waiting = client.send("Suspending/awakeable", "waiting")
    awakeable = client.wait_for_entry("waiting")
    with ThreadPoolExecutor(CALLERS) as pool:
        callers = [pool.submit(_call_repeatedly, client, caller) for caller in range(CALLERS)]
        for kill in range(1, KILLS + 1):
            # The kills are spread over the whole time in which calls are made.
            _wait_for_steps(client, kill * CALLERS * CALLS_EACH // (KILLS + 1))
            client.server.kill()
            client.server.start()
        for finished in callers:
            finished.result()

    for caller in range(CALLERS):
        assert client.call_json("Store/total", key=f"counter {caller}") == CALLS_EACH
        for index in range(CALLS_EACH):
            # A step is repeated only if a kill came after it ran and before it was recorded.
            assert 1 <= client.ledger.count(f"step {caller}-{index}") <= 1 + KILLS
    assert _retry(lambda: client.ingress.resolve(awakeable, "resolved")).status == 202
    assert client.wait_for_result(waiting) == {"value": "resolved"}


def _call_repeatedly(client: ServicesClient, caller: int) -> None:
    for index in range(CALLS_EACH):
        key = f"{caller}-{index}"
        step: dict[str, object] = {"key": f"step {key}", "value": key}
        assert _call(client, "Steps/once", step, key).json() == key
        total = _call(client, "Store/add", 1, key, f"counter {caller}").json()
        assert total == index + 1, "a call was lost, repeated or reordered"


def _call(
    client: ServicesClient, target: str, body: object, idempotency_key: str, key: str | None = None
) -> Response:
    return _retry(lambda: client.call(target, body, key, idempotency_key))


def _retry(request: Callable[[], Response]) -> Response:
    """Repeats a request until the response comes from the invocation.

    The idempotency key makes it safe to repeat a call.
    """

    def attempt() -> Response | None:
        try:
            response = request()
        except OSError:
            return None
        is_ingress_error = (
            response.status >= 400 and response.headers.get("x-restate-error-source") == "ingress"
        )
        return None if is_ingress_error else response

    return wait_for(attempt, what="a response from the invocation")


def _wait_for_steps(client: ServicesClient, count: int) -> None:
    wait_for(lambda: len(set(client.ledger.keys("step "))) >= count, what=f"{count} steps")
