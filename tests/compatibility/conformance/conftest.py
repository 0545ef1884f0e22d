"""Fixtures: a server for the whole suite, and services that start when a test first needs them."""

from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import pytest
from tests.compatibility.conformance.scope_gate import Gate
from tests.compatibility.conformance.scripted_endpoint import Discovery, Script, ScriptedEndpoint
from tests.compatibility.conformance.server import Server
from tests.compatibility.conformance.services import (
    OLDER_PROTOCOL_VARIANTS,
    SDK_VARIANTS,
    SdkVariant,
    Services,
    prepare,
    variant_params,
)
from tests.compatibility.conformance.services_client import ServicesClient

Deploy = Callable[[Discovery, Mapping[str, Script]], ScriptedEndpoint]


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Adds the reasons of ``differs`` marks to the JUnit report, which ``make compat`` reads."""
    for item in items:
        for mark in item.iter_markers("differs"):
            item.user_properties.append(("differs", mark.args[0]))
            if mark.kwargs.get("sometimes"):
                item.user_properties.append(("sometimes", "yes"))


@pytest.fixture(scope="session")
def suite_directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("conformance")


@pytest.fixture(scope="session")
def server(suite_directory: Path) -> Iterator[Server]:
    server = Server(suite_directory / "server")
    server.start()
    yield server
    server.kill()


@pytest.fixture(scope="session", params=variant_params(*SDK_VARIANTS, *OLDER_PROTOCOL_VARIANTS))
def variant(request: pytest.FixtureRequest) -> SdkVariant:
    variant: SdkVariant = request.param
    prepare(variant.language)
    return variant


@pytest.fixture(scope="session")
def services_by_variant() -> Iterator[dict[SdkVariant, Services]]:
    """Holds the services that run. Each module goes through the variants, and starts none twice."""
    started: dict[SdkVariant, Services] = {}
    yield started
    for services in started.values():
        services.process.kill()


@pytest.fixture(scope="session")
def services(
    variant: SdkVariant, suite_directory: Path, services_by_variant: dict[SdkVariant, Services]
) -> Services:
    if variant not in services_by_variant:
        services_by_variant[variant] = Services(variant, suite_directory)
        services_by_variant[variant].start()
    return services_by_variant[variant]


@pytest.fixture(scope="session")
def client(server: Server, services: Services) -> Iterator[ServicesClient]:
    """Runs the test once for each SDK variant."""
    services.register(server)
    client = ServicesClient(server, services.variant, services.ledger)
    yield client
    client.kill_all()  # the server would retry them for the rest of the run


@contextmanager
def endpoint_deployer(server: Server) -> Generator[Deploy, None, None]:
    """Yields a function that starts and registers a scripted endpoint.

    All endpoints stop at the end, where the first error of a script is raised.
    """
    endpoints: list[ScriptedEndpoint] = []

    def deploy(discovery: Discovery, scripts: Mapping[str, Script]) -> ScriptedEndpoint:
        endpoint = ScriptedEndpoint(discovery)
        for target, script in scripts.items():
            endpoint.add_script(target, script)
        endpoint.start()
        endpoints.append(endpoint)
        response = server.admin.register(endpoint.uri)
        assert response.status == 201, response.body
        return endpoint

    try:
        yield deploy
    finally:
        for endpoint in endpoints:
            endpoint.stop()


@pytest.fixture
def deploy(server: Server) -> Iterator[Deploy]:
    with endpoint_deployer(server) as deploy:
        yield deploy


@pytest.fixture
def gate(server: Server, deploy: Deploy) -> Iterator[Gate]:
    gate = Gate(server, deploy)
    yield gate
    gate.remove_rules()
    left = f"select id from sys_invocation where scope = '{gate.scope}' and status <> 'completed'"
    for row in server.admin.query(left):
        server.admin.kill(row["id"])
