"""Commands of ``restate``, Restate's own command line tool."""

import json
from collections.abc import Iterator
from dataclasses import replace
from importlib.metadata import version
from pathlib import Path
from typing import Any

import pytest
from tests.compatibility.conformance.command_line import CommandLine
from tests.compatibility.conformance.http_client import MISSING_INVOCATION
from tests.compatibility.conformance.scripted_endpoint import ScriptedEndpoint, manifest, service
from tests.compatibility.conformance.server import Server
from tests.compatibility.conformance.services import SDK_VARIANTS, Services
from tests.compatibility.conformance.services_client import ServicesClient, unique_name
from tests.support.polling import wait_for

pytestmark = pytest.mark.slow
VARIANT = replace(SDK_VARIANTS[0], label="Cli")


@pytest.fixture(scope="module")
def cli(server: Server, suite_directory: Path) -> CommandLine:
    home = suite_directory / "cli"
    home.mkdir()
    return CommandLine(server, home)


@pytest.fixture(scope="module")
def services(suite_directory: Path) -> Iterator[Services]:
    services = Services(VARIANT, suite_directory)
    services.start()
    yield services
    services.process.kill()


@pytest.fixture(scope="module")
def client(server: Server, services: Services) -> ServicesClient:
    services.register(server)
    return ServicesClient(server, VARIANT, services.ledger)


@pytest.fixture
def endpoint() -> Iterator[ScriptedEndpoint]:
    """An endpoint whose manifest has a service and a virtual object."""
    endpoint = make_endpoint(unique_name("Cli"))
    endpoint.start()
    yield endpoint
    endpoint.stop()


def make_endpoint(name: str, object_type: str = "VIRTUAL_OBJECT") -> ScriptedEndpoint:
    entries: list[dict[str, Any]] = [
        service(name, "go"),
        {"name": f"{name}.Object", "ty": object_type, "handlers": [{"name": "go"}]},
    ]
    return ScriptedEndpoint(manifest(entries))


def service_names(endpoint: ScriptedEndpoint) -> list[str]:
    return [entry["name"] for entry in json.loads(endpoint.discovery.body)["services"]]


# --- The node -----------------------------------------------------------------------------------


def test_whoami(cli: CommandLine, server: Server) -> None:
    done = cli.run("whoami")

    assert f"Admin Service '{server.admin.url}/' is healthy" in done.text
    assert done.row("Advertised", "ingress", "address") == [f"{server.ingress.url}/"]


# --- Deployments --------------------------------------------------------------------------------


def test_registering_deployment(
    cli: CommandLine, server: Server, endpoint: ScriptedEndpoint
) -> None:
    flags = ["--metadata", "team=orders", "--metadata", "v=1", "--extra-header", "x-extra=yes"]
    done = cli.run("deployments", "register", endpoint.uri, *flags)

    deployment = server.admin.deployment_at(endpoint.uri)
    assert done.row("Deployment", "ID:") == [deployment["id"]]
    assert deployment["metadata"] == {"team": "orders", "v": "1"}
    assert deployment["additional_headers"] == {"x-extra": "yes"}
    assert deployment["http_version"] == "HTTP/2.0"
    for name in service_names(endpoint):
        assert server.admin.service(name)["revision"] == 1

    repeated = cli.run("deployments", "register", endpoint.uri)
    assert f"already exists with id {deployment['id']}" in repeated.text

    cli.run("deployments", "register", endpoint.uri, "--force")
    assert server.admin.deployment_at(endpoint.uri)["id"] == deployment["id"]
    assert server.admin.service(service_names(endpoint)[0])["revision"] == 2


def test_registering_breaking_change(
    cli: CommandLine, server: Server, endpoint: ScriptedEndpoint
) -> None:
    cli.run("deployments", "register", endpoint.uri)
    name = service_names(endpoint)[0]
    changed = make_endpoint(name, object_type="SERVICE")
    changed.start()
    try:
        rejected = cli.run_failing("deployments", "register", changed.uri)
        assert "META0006" in rejected.text

        cli.run("deployments", "register", changed.uri, "--breaking")
        document = server.admin.service(f"{name}.Object")
        assert (document["ty"], document["revision"]) == ("Service", 2)

        described = cli.run("services", "describe", name)
        assert described.row("Revision:") == ["2"]
        older_revision = described.row(f"{endpoint.uri}/")
        assert older_revision == ["HTTP", "1", "0", server.admin.deployment_at(endpoint.uri)["id"]]
    finally:
        changed.stop()


def test_registering_over_http_1(cli: CommandLine, server: Server, tmp_path: Path) -> None:
    services = Services(replace(SDK_VARIANTS[1], label="CliHttp1"), tmp_path)
    services.start()
    try:
        cli.run("deployments", "register", services.uri, "--use-http1.1")
        name = f"{services.variant.prefix}Basics"
        deployment = server.admin.service(name)["deployment_id"]

        described = cli.run("deployments", "describe", deployment)

        assert described.row("Transport:") == ["HTTP/1.1"]
        assert described.row("Protocol", "Style:") == ["Request/Response"]
        assert described.row("SDK", "Version") == [f"restate-sdk-python/{version('restate-sdk')}"]
        assert server.ingress.call(name, "greet", "you").json() == "hello you"
    finally:
        services.process.kill()


def test_registering_unreachable_endpoint(cli: CommandLine) -> None:
    done = cli.run_failing("deployments", "register", make_endpoint("Unreachable").uri)

    assert "META0003" in done.text


def test_listing_and_describing_deployments(
    cli: CommandLine, client: ServicesClient, services: Services
) -> None:
    name = client.service_name("Basics")
    deployment = client.admin.service(name)["deployment_id"]
    url = f"{services.uri}/"
    key = unique_name("active")
    running = [client.send("Waiting/awakeable", key), client.send("Queue/hold", key, key)]
    for invocation in running:
        client.admin.wait_for_status(invocation, "running")

    assert cli.run("deployments", "list").row(url)[:2] == ["HTTP", deployment]
    row = cli.run("deployments", "list", "--extra").row(url)
    # Column 2 is the number of active invocations, without those that have recorded nothing.
    assert row[:2] == ["HTTP", "Active"]
    assert row[3] == deployment

    described = cli.run("deployments", "describe", deployment)
    assert described.row("ID:") == [deployment]
    assert described.row("Transport:") == ["HTTP/2.0"]
    assert described.row("Protocol", "Style:") == ["Bidirectional", "Stream"]
    assert described.row("Protocol:") == ["[5,", "7]"]
    assert described.row("greet") == ["JSON", "string", "JSON", "string"]
    extra = cli.run("deployments", "describe", deployment, "--extra")
    assert extra.row("greet") == ["JSON", "string", "JSON", "string", "0"]

    for invocation in running:
        client.admin.kill(invocation)


def test_removing_deployment(cli: CommandLine, server: Server, endpoint: ScriptedEndpoint) -> None:
    cli.run("deployments", "register", endpoint.uri)
    deployment = server.admin.deployment_at(endpoint.uri)["id"]

    # Removing the latest deployment of a service needs --force.
    cli.run_unchecked("deployments", "remove", deployment)
    assert server.admin.get(f"/deployments/{deployment}").status == 200

    cli.run("deployments", "remove", deployment, "--force")
    assert server.admin.get(f"/deployments/{deployment}").status == 404
    cli.run_failing("deployments", "describe", deployment)


# --- Services -----------------------------------------------------------------------------------


def test_listing_and_describing_services(cli: CommandLine, client: ServicesClient) -> None:
    store, hidden = client.service_name("Store"), client.service_name("Hidden")
    deployment = client.admin.service(store)["deployment_id"]

    listed = cli.run("services", "list")
    revision = str(client.admin.service(store)["revision"])
    columns = [revision, "virtual", "object", "HTTP", deployment]
    assert listed.row("[public]", store) == columns
    assert listed.row("[private]", hidden)
    assert cli.run("services", "list", "--extra").row("[public]", store)[:5] == columns
    assert hidden not in cli.run("services", "list", "--public-only").text

    described = cli.run("services", "describe", store)
    assert described.row("Name:") == [store]
    assert described.row("Service", "type:") == ["VirtualObject"]
    assert described.row("Deployment", "ID:") == [deployment]
    assert described.row("add") == ["JSON", "integer", "JSON", "integer"]
    cli.run_failing("services", "describe", "Missing")


@pytest.mark.differs("inbox-tables")
def test_status_of_services(cli: CommandLine, client: ServicesClient) -> None:
    key, ledger_key = unique_name("status"), unique_name("holder")
    queue = client.service_name("Queue")
    holder = client.send("Queue/hold", ledger_key, key)
    client.wait_for_entry(ledger_key)
    inboxed = client.send("Queue/process", "x", key)
    scheduled = client.send("Queue/processed", key=unique_name("status"), delay="1h")
    client.admin.wait_for_status(inboxed, "pending")

    done = cli.run("services", "status", queue)

    assert done.row("process")[:6] == ["1", "-", "-", "-", "-", "-"]
    assert done.row("processed")[:2] == ["-", "1"]
    assert done.row("hold")[3] == "1"
    assert done.row(key)[:3] == ["1", holder, "(running)"]
    assert inboxed in done.text
    assert cli.run("services", "status").row(queue)
    for invocation in (scheduled, inboxed, holder):
        assert client.admin.kill(invocation).status == 200


def test_patching_configuration_of_service(cli: CommandLine, client: ServicesClient) -> None:
    workflow = client.service_name("Workflow")
    cli.run("services", "config", "patch", workflow, "--idempotency-retention", "2h")
    flags = ["--abort-timeout", "30s", "--workflow-completion-retention", "1h", "--public", "false"]
    cli.run("services", "config", "patch", workflow, *flags)

    shown = cli.run("services", "config", "view", workflow)
    document = client.admin.service(workflow)

    assert shown.row("Idempotent", "requests", "retention:") == ["2h"]
    assert shown.row("Abort", "timeout:") == ["30s"]
    assert shown.row("Public:") == ["false"]
    assert document["public"] is False
    assert client.call("Workflow/status", key="k").status == 400
    cli.run("services", "config", "patch", workflow, "--public", "true")
    assert client.call("Workflow/status", key="k").status == 200

    # Only workflows have this retention.
    flags = ["--workflow-completion-retention", "1h"]
    cli.run_failing("services", "config", "patch", client.service_name("Steps"), *flags)


def test_editing_configuration_of_service(cli: CommandLine, client: ServicesClient) -> None:
    steps = client.service_name("Steps")
    before = client.admin.service(steps)
    done = cli.run_with_editor("", "services", "config", "edit", steps)
    assert "No changes requested" in done.text

    example = '# abort_timeout = "10min"'
    changes = f"assert {example!r} in text\n" + "text = text.replace({!r}, {!r})"
    cli.run_with_editor(
        changes.format(example, 'abort_timeout = "45s"'), "services", "config", "edit", steps
    )
    document = client.admin.service(steps)
    assert cli.run("services", "config", "view", steps).row("Abort", "timeout:") == ["45s"]
    for setting in ("public", "idempotency_retention", "inactivity_timeout"):
        assert document[setting] == before[setting]


# --- Invocations --------------------------------------------------------------------------------


@pytest.mark.long
def test_listing_invocations(cli: CommandLine, client: ServicesClient) -> None:
    key = unique_name("listed")
    suspended = client.send("Suspending/awakeable", key)
    scheduled = client.send("Store/add", 1, key, delay="1h")
    paused = client.send("Failing/pause_after_retries", key)
    client.admin.wait_for_status(suspended, "suspended")
    client.admin.wait_for_status(paused, "paused")
    # Sent last, because the order by age is tested below.
    failed = client.send("Failing/terminal_error", {"code": 418, "message": "teapot"})
    assert client.ingress.attach(failed).status == 418

    def listed(*flags: str) -> set[str]:
        text = cli.run("invocations", "list", "--limit", "200", *flags).text
        all_ids = (suspended, scheduled, paused, failed)
        return {invocation for invocation in all_ids if invocation in text}

    assert listed() == {suspended, scheduled, paused}
    assert listed("--all") == {suspended, scheduled, paused, failed}
    assert listed("--status", "suspended") == {suspended}
    assert listed("--status", "paused", "--status", "scheduled") == {paused, scheduled}
    assert listed("--status", "completed") == {failed}
    assert listed("--service", client.service_name("Failing"), "--all") == {paused, failed}
    assert listed("--handler", "awakeable") == {suspended}
    assert listed("--key", key) == {scheduled}
    assert listed("--zombie") == set()
    assert listed("--virtual-objects-only") == {scheduled}
    assert listed("--completion-result", "failure") == {failed}
    assert listed("--completion-result", "success") == set()
    flags = ["--service", client.service_name("Failing"), "--all", "--oldest-first"]
    by_age = cli.run("invocations", "list", *flags)
    assert by_age.text.index(paused) < by_age.text.index(failed)
    deployment = client.admin.service(client.service_name("Failing"))["deployment_id"]
    assert failed in cli.run("invocations", "list", "--all", "--deployment", deployment).text
    assert "[418] teapot" in cli.run("invocations", "list", "--all").text
    for invocation in (suspended, scheduled, paused):
        assert client.admin.kill(invocation).status == 200


def test_describing_invocations(cli: CommandLine, client: ServicesClient) -> None:
    key = unique_name("described")
    completed = client.send("Steps/once", {"key": key, "value": 1}, idempotency_key=key)
    client.wait_for_result(completed)
    suspended = client.send("Suspending/awakeable", key)
    client.admin.wait_for_status(suspended, "suspended")

    text = cli.run("invocations", "describe", completed).text
    assert f"{client.service_name('Steps')}/once" in text
    assert "completed with success" in text
    assert key in text
    for line in ("Command: Input", "Command: Run [once]", "Notification: Run", "Command: Output"):
        assert line in text

    assert cli.run("invocations", "describe", suspended).row("Status:")[0] == "suspended"
    cli.run_failing("invocations", "describe", MISSING_INVOCATION)
    client.admin.kill(suspended)


def test_cancelling_and_killing_invocations(cli: CommandLine, client: ServicesClient) -> None:
    key = unique_name("ended")
    cancelled, killed = (client.send("Suspending/awakeable", f"{key}{n}") for n in (1, 2))
    scheduled = [client.send("Store/add", 1, key, delay="1h") for _ in range(3)]
    client.admin.wait_for_status(cancelled, "suspended")
    client.admin.wait_for_status(killed, "suspended")

    assert "Cancelled 1 invocations" in cli.run("invocations", "cancel", cancelled).text
    assert "Killed 1 invocations" in cli.run("invocations", "kill", killed).text

    # The handler catches the cancellation and returns its code.
    assert client.wait_for_result(cancelled) == {"code": 409, "message": "cancelled"}
    assert client.ingress.attach(killed).status == 409

    done = cli.run("invocations", "cancel", f"{client.service_name('Store')}/{key}")
    assert "Cancelled 3 invocations" in done.text
    assert {client.admin.status(each) for each in scheduled} == {"absent"}
    cli.run_failing("invocations", "kill", killed)

    store = client.service_name("Store")
    for query in (store, f"{store}/{key}/add"):
        invocation = client.send("Store/add", 1, key, delay="1h")
        assert "Killed 1 invocations" in cli.run("invocations", "cancel", "--kill", query).text
        assert client.admin.status(invocation) == "absent"


def test_purging_and_restarting_invocations(cli: CommandLine, client: ServicesClient) -> None:
    key = unique_name("restarted")
    first = client.send("Steps/once", {"key": key, "value": "v"})
    client.wait_for_result(first)

    restarted = cli.run("invocations", "restart-as-new", first)
    assert "Restarted 1 invocations" in restarted.text
    wait_for(lambda: client.ledger.count(key) == 2, what="the step ran again")

    assert "Purged 1 invocations" in cli.run("invocations", "purge", first).text
    wait_for(lambda: client.admin.status(first) == "absent", what="the invocation is purged")
    cli.run_failing("invocations", "restart-as-new", first)


def test_pausing_and_resuming_invocations(cli: CommandLine, client: ServicesClient) -> None:
    key = unique_name("paused")
    invocation = client.send("Waiting/awakeable", key)
    awakeable = client.wait_for_entry(key)
    client.admin.wait_for_status(invocation, "running")

    assert "Paused 1 invocations" in cli.run("invocations", "pause", invocation).text
    client.admin.wait_for_status(invocation, "paused")
    client.ingress.resolve(awakeable, "resolved")
    assert "Resumed 1 invocations" in cli.run("invocations", "resume", invocation).text

    assert client.wait_for_result(invocation) == {"value": "resolved"}


def test_resuming_on_chosen_deployment(cli: CommandLine, client: ServicesClient) -> None:
    key, store = unique_name("chosen"), client.service_name("Store")
    invocation = client.send("Failing/pause_after_retries", key)
    client.admin.wait_for_status(invocation, "paused")
    deployment = client.admin.service(store)["deployment_id"]
    client.ledger.add(f"{key} fixed")

    cli.run("invocations", "resume", invocation, "--deployment", "latest")

    assert client.wait_for_result(invocation) == 4
    described = cli.run("invocations", "describe", invocation)
    assert described.row("Deployment:")[0] == deployment


# --- State and SQL ------------------------------------------------------------------------------


def test_reading_patching_and_clearing_state(cli: CommandLine, client: ServicesClient) -> None:
    key, store = unique_name("state"), client.service_name("Store")
    client.call_json("Store/write", {"total": 5, "name": "x", "list": [1, 2]}, key)

    def read_state() -> Any:
        return json.loads(cli.run("state", "get", store, key, "--plain").output)

    assert cli.run("state", "get", store, key).row("total") == ["5"]
    assert read_state() == {"total": 5, "name": "x", "list": [1, 2]}
    assert cli.run("state", "get", store, key, "--binary").row("total") == ['"NQ=="']

    patch = [{"op": "replace", "path": "/total", "value": 7}, {"op": "remove", "path": "/name"}]
    cli.run("state", "patch", store, key, "--patch", json.dumps(patch))
    wait_for(lambda: client.call_json("Store/total", key=key) == 7, what="the patch is applied")
    assert read_state() == {"total": 7, "list": [1, 2]}

    change = [{"op": "replace", "path": "/total", "value": 8}]
    cli.run("state", "patch", store, key, "--force", "--patch", json.dumps(change))
    wait_for(lambda: client.call_json("Store/total", key=key) == 8, what="the patch is applied")

    cli.run("state", "clear", f"{store}/{key}")
    wait_for(lambda: client.call_json("Store/names", key=key) == [], what="the state is cleared")
    assert read_state() == {}
    cli.run_failing("state", "get", client.service_name("Basics"), key)


def test_editing_state(cli: CommandLine, client: ServicesClient) -> None:
    key, store = unique_name("edited"), client.service_name("Store")
    client.call_json("Store/write", {"total": 5, "list": [1, 2]}, key)

    cli.run_with_editor(
        "assert '\"total\": 5' in text\ntext = text.replace('\"total\": 5', '\"total\": 6')",
        *("state", "edit", store, key),
    )
    wait_for(lambda: client.call_json("Store/total", key=key) == 6, what="the edit is applied")
    assert client.call_json("Store/names", key=key) == ["list", "total"]

    cli.run_with_editor("text = '{\"total\": 7}'", "state", "edit", store, key)
    wait_for(lambda: client.call_json("Store/total", key=key) == 7, what="the edit is applied")
    assert client.call_json("Store/names", key=key) == ["total"]


def test_editing_state_that_changes_in_between(cli: CommandLine, client: ServicesClient) -> None:
    key, store = unique_name("conflict"), client.service_name("Store")
    client.call_json("Store/write", {"total": 5}, key)
    url = f"{client.server.ingress.url}/{store}/{key}/write"
    headers = {"content-type": "application/json"}

    def write_while_editing(total: int) -> str:
        """Returns editor changes that also write another total over HTTP."""
        body = json.dumps({"total": total}).encode()
        request = f"urllib.request.Request({url!r}, {body!r}, {headers!r})"
        return f"urllib.request.urlopen({request}).read()\ntext = '{{\"total\": 1}}'"

    cli.run_with_editor(write_while_editing(8), "state", "edit", store, key)
    # The server has processed the edit before this call.
    assert client.call_json("Store/total", key=key) == 8

    cli.run_with_editor(write_while_editing(9), "state", "edit", "--force", store, key)
    wait_for(lambda: client.call_json("Store/total", key=key) == 1, what="the edit is applied")


def test_sql_queries(cli: CommandLine, client: ServicesClient) -> None:
    key = unique_name("sql")
    ids = sorted(client.send("Store/add", n, f"{key}-{n}", delay="1h") for n in range(3))
    where = f"from sys_invocation where target_service_key like '{key}-%'"

    table = cli.run("sql", f"select id, status {where} order by id")
    assert [table.row(each) for each in ids] == [["scheduled"]] * 3
    assert table.row("3", "rows.")
    count = cli.run("sql", f"select count(*) as n {where}", "--json")
    assert json.loads(count.output) == [{"n": 3}]
    lines = cli.run("sql", f"select id {where} order by id", "--jsonl").output.splitlines()
    assert [json.loads(line)["id"] for line in lines] == ids
    assert cli.run("sql", f"select id {where} and status = 'paused'").row("0", "rows.")
    cli.run_failing("sql", "select nothing from missing")
    for invocation in ids:
        assert client.admin.kill(invocation).status == 200


VQUEUES = pytest.param("vqueues", marks=pytest.mark.differs("queue-pausing"))


@pytest.mark.parametrize("resource", ["kafka-clusters", "subscriptions", VQUEUES])
def test_empty_lists(cli: CommandLine, resource: str) -> None:
    done = cli.run(resource, "list")

    assert done.text.startswith("No ")
