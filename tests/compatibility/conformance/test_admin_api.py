"""Status codes of valid and invalid requests to all routes of the admin API."""

import json
from collections.abc import Iterator

import pytest
from tests.compatibility.conformance import protocol
from tests.compatibility.conformance.conftest import endpoint_deployer
from tests.compatibility.conformance.http_client import MISSING_DEPLOYMENT, MISSING_INVOCATION
from tests.compatibility.conformance.scripted_endpoint import manifest, service
from tests.compatibility.conformance.server import Server
from tests.compatibility.conformance.services_client import unique_name

BATCH = "/internal/invocations_batch_operations"


@pytest.fixture(scope="module")
def placeholders(server: Server) -> Iterator[dict[str, str]]:
    """Placeholders in the requests below, and the values that replace them."""
    name = unique_name("Admin")
    entry = {"name": f"{name}.Object", "ty": "VIRTUAL_OBJECT", "handlers": [{"name": "go"}]}
    with endpoint_deployer(server) as deploy:
        script = protocol.returning(b"1")
        scripts = {f"{name}/go": script, f"{name}.Object/go": script}
        endpoint = deploy(manifest([service(name, "go"), entry]), scripts)
        yield {
            "<service>": name,
            "<deployment>": server.admin.service(name)["deployment_id"],
            "<invocation>": server.ingress.call(name, "go", "x").invocation_id,
            "<uri>": endpoint.uri,
        }


# method, path, JSON body, status
REQUESTS: list[tuple[str, str, object, int]] = [
    ("GET", "/health", None, 200),
    ("HEAD", "/health", None, 200),
    ("GET", "/version", None, 200),
    ("GET", "/openapi", None, 200),
    ("GET", "/v2/services", None, 200),
    ("GET", "/v3/services", None, 200),
    ("GET", "/v4/services", None, 200),
    ("GET", "/v1/services", None, 400),
    ("GET", "/v5/services", None, 200),
    ("GET", "/v6/services", None, 404),
    ("OPTIONS", "/services", None, 405),
    ("POST", "/services", None, 405),
    ("GET", "/metrics", None, 404),
    # Services
    ("GET", "/services/<service>", None, 200),
    ("GET", "/services/Missing", None, 404),
    ("GET", "/services/<service>/handlers", None, 200),
    ("GET", "/services/<service>/handlers/go", None, 200),
    ("GET", "/services/<service>/handlers/missing", None, 404),
    ("GET", "/services/<service>/openapi", None, 200),
    ("GET", "/services/Missing/openapi", None, 404),
    ("PATCH", "/services/<service>", {}, 200),
    ("PATCH", "/services/<service>", {"public": None}, 200),
    ("PATCH", "/services/<service>", {"unknown": 1}, 200),
    ("PATCH", "/services/<service>", {"journal_retention": "long"}, 422),
    ("PATCH", "/services/<service>", {"workflow_completion_retention": "1d"}, 400),
    ("PATCH", "/services/Missing", {}, 404),
    ("PATCH", "/services/Missing", {"public": True}, 404),
    # State
    ("POST", "/services/<service>.Object/state", {"object_key": "k", "new_state": {}}, 202),
    ("POST", "/services/<service>.Object/state", {"object_key": "k", "new_state": {"a": "b"}}, 202),
    ("POST", "/services/<service>.Object/state", {"object_key": "k", "new_state": {"a": [1]}}, 202),
    (
        "POST",
        "/services/<service>.Object/state",
        {"object_key": "k", "new_state": {"a": [256]}},
        422,
    ),
    ("POST", "/services/<service>.Object/state", {"new_state": {}}, 422),
    ("POST", "/services/<service>/state", {"object_key": "k", "new_state": {}}, 400),
    ("POST", "/services/Missing/state", {"object_key": "k", "new_state": {}}, 202),
    ("POST", "/services/Missing/state", {"object_key": "k", "new_state": {"a": [1]}}, 404),
    # Deployments
    ("GET", "/deployments", None, 200),
    ("GET", "/deployments/<deployment>", None, 200),
    ("GET", f"/deployments/{MISSING_DEPLOYMENT}", None, 404),
    ("POST", "/deployments", {}, 422),
    ("POST", "/deployments", {"uri": "/relative"}, 400),
    ("POST", "/deployments", {"uri": "<uri>", "use_http_11": "yes"}, 422),
    ("POST", "/deployments", {"uri": "<uri>"}, 200),
    ("POST", "/deployments", {"uri": "<uri>", "dry_run": True}, 200),
    ("POST", "/deployments", {"uri": "<uri>", "force": True, "dry_run": True}, 200),
    ("POST", "/deployments", {"uri": "<uri>/other", "dry_run": True}, 201),
    ("POST", "/deployments", {"arn": "arn:nonsense"}, 400),
    ("PATCH", "/deployments/<deployment>", {}, 200),
    ("PATCH", f"/deployments/{MISSING_DEPLOYMENT}", {}, 404),
    ("PUT", "/deployments/<deployment>", {}, 405),
    ("DELETE", f"/deployments/{MISSING_DEPLOYMENT}?force=true", None, 404),
    ("DELETE", "/deployments/nonsense?force=true", None, 400),
    ("POST", "/deployments/bulk-delete", {"deployment_ids": []}, 200),
    ("POST", "/deployments/bulk-delete", {"deployment_ids": ["<deployment>"]}, 501),
    ("POST", "/deployments/bulk-delete", {"deployment_ids": ["nonsense"], "force": True}, 400),
    ("POST", "/deployments/bulk-delete", {"deployment_ids": "all", "force": True}, 400),
    (
        "POST",
        "/deployments/bulk-delete",
        {"deployment_ids": [MISSING_DEPLOYMENT], "force": True},
        200,
    ),
    # Invocations
    ("GET", "/invocations", None, 404),
    ("GET", "/invocations/<invocation>", None, 405),
    ("PATCH", "/invocations/nonsense/cancel", None, 400),
    ("PATCH", "/invocations/<invocation>/restart-as-new?from=abc", None, 400),
    ("PATCH", "/invocations/<invocation>/restart-as-new?deployment=nonsense", None, 400),
    (
        "PATCH",
        f"/invocations/<invocation>/restart-as-new?deployment={MISSING_DEPLOYMENT}",
        None,
        400,
    ),
    ("PATCH", "/invocations/<invocation>/restart-as-new?deployment=Latest", None, 200),
    ("DELETE", f"/invocations/{MISSING_INVOCATION}", None, 202),
    ("DELETE", f"/invocations/{MISSING_INVOCATION}?mode=kill", None, 202),
    ("DELETE", f"/invocations/{MISSING_INVOCATION}?mode=nonsense", None, 400),
    ("POST", f"{BATCH}/kill", {"invocation_ids": []}, 200),
    ("POST", f"{BATCH}/kill", {"invocation_ids": ["nonsense"]}, 422),
    ("POST", f"{BATCH}/kill", {"invocation_ids": [MISSING_INVOCATION] * 1001}, 400),
    ("POST", f"{BATCH}/nonsense", {"invocation_ids": []}, 404),
    # Kafka
    ("GET", "/subscriptions/sub_14JkF5kJ9x5Y28Ugfc8vuA9", None, 404),
    ("GET", "/kafka-clusters/missing", None, 404),
    ("DELETE", "/kafka-clusters/missing", None, 404),
    # SQL
    ("POST", "/query", {"query": "select 1"}, 200),
    ("POST", "/query", {"query": "selec"}, 400),
    ("POST", "/query", {"query": ""}, 400),
    ("POST", "/query", {"query": "create table x (a int)"}, 400),
    ("POST", "/query", {}, 422),
]
SQL_ERRORS: dict[str, tuple[str, str, object, int]] = {
    "two statements": ("POST", "/query", {"query": "select 1; select 2"}, 400),
    "an unknown column": ("POST", "/query", {"query": "select x from sys_invocation"}, 400),
    "an unknown table": ("POST", "/query", {"query": "select 1 from nowhere"}, 400),
}


@pytest.mark.parametrize(("method", "path", "body", "status"), REQUESTS)
def test_status_of_request(
    server: Server, placeholders: dict[str, str], method: str, path: str, body: object, status: int
) -> None:
    _check_status(server, placeholders, method, path, body, status)


@pytest.mark.differs("cluster-health")
def test_cluster_health(server: Server) -> None:
    assert server.admin.get("/cluster-health").json()["metadata_cluster_health"]["members"]


@pytest.mark.parametrize(
    ("path", "status"),
    [
        ("decode/name", 200),
        ("encode/go/input", 200),
        ("encode/go%2Finput", 200),
        ("decode/missing", 500),
        ("other/name", 404),
        (f"decode/name?deployment={MISSING_DEPLOYMENT}", 404),
    ],
)
def test_service_converts_payloads(
    server: Server, placeholders: dict[str, str], path: str, status: int
) -> None:
    name = placeholders["<service>"]
    response = server.admin.request("POST", f"/internal/services/{name}/serdes/{path}", b"1")

    assert response.status == status
    if status == 200:
        assert response.body.decode() == f"/serdes/{name}/{path.replace('%2F', '/')}"


@pytest.mark.differs("sql-errors")
@pytest.mark.parametrize(
    ("method", "path", "body", "status"), SQL_ERRORS.values(), ids=SQL_ERRORS.keys()
)
def test_status_of_sql_error(
    server: Server, placeholders: dict[str, str], method: str, path: str, body: object, status: int
) -> None:
    _check_status(server, placeholders, method, path, body, status)


def _check_status(
    server: Server, placeholders: dict[str, str], method: str, path: str, body: object, status: int
) -> None:
    content = "" if body is None else json.dumps(body)
    for placeholder, value in placeholders.items():
        path, content = path.replace(placeholder, value), content.replace(placeholder, value)
    headers = {"content-type": "application/json"} if content else {}
    response = server.admin.request(method, path, content.encode() or None, headers)

    assert response.status == status, response.body


@pytest.mark.differs("sql-errors")
def test_sql_with_malformed_invocation_id_finds_nothing(server: Server) -> None:
    assert server.admin.query("select * from sys_invocation where id = 'nonsense'") == []


@pytest.mark.differs("remove-without-force")
def test_removing_deployment_in_use_is_rejected(
    server: Server, placeholders: dict[str, str]
) -> None:
    _check_status(server, placeholders, "DELETE", "/deployments/<deployment>", None, 409)
    _check_status(server, placeholders, "GET", "/deployments/<deployment>", None, 200)


@pytest.mark.differs("remove-without-force")
def test_removing_unused_deployment(server: Server) -> None:
    discovery = manifest([service(unique_name("Replaced"), "go")])
    with endpoint_deployer(server) as deploy:
        replaced_uri = deploy(discovery, {}).uri
        deploy(discovery, {})
        replaced = server.admin.deployment_at(replaced_uri)["id"]

        assert server.admin.request("DELETE", f"/deployments/{replaced}").status == 202
        assert server.admin.get(f"/deployments/{replaced}").status == 404


def test_body_without_content_type_is_rejected(server: Server) -> None:
    response = server.admin.request("POST", "/deployments", b'{"uri": "http://127.0.0.1:1"}')

    assert response.status == 415


def test_batch_restart_of_invocations(server: Server, placeholders: dict[str, str]) -> None:
    ids = [placeholders["<invocation>"], MISSING_INVOCATION]
    response = server.admin.send_json("POST", f"{BATCH}/restart-as-new", {"invocation_ids": ids})

    assert response.status == 200
    outcome = response.json()
    (restarted,) = outcome["succeeded"]
    assert restarted["old_invocation_id"] == placeholders["<invocation>"]
    assert server.ingress.attach(restarted["new_invocation_id"]).json() == 1
    assert [each["invocation_id"] for each in outcome["failed"]] == [MISSING_INVOCATION]
