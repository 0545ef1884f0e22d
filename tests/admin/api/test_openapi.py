"""The OpenAPI document of the admin API is valid, and describes all routes and responses."""

from pathlib import Path
from typing import Any

import pytest
from jsonschema import Draft202012Validator
from openapi_spec_validator import OpenAPIV31SpecValidator
from tests.admin.api.running_node import RunningNode
from tools.admin_api_reference import text

from perdure.admin.api.application import ROUTES

PAGE = Path(__file__).resolve().parents[3] / "docs" / "admin-api.md"
_NO_INVOCATION = "inv_1fmPlbwpWQrD0rnsHzjJVkZOYvlfu94Ctn"

_SERVICE_OF_NODE = {"uri": "URL of the node's service"}
# Method, documented path, path of the request (ids are filled in), body.
_REQUESTS: list[tuple[str, str, str, object]] = [
    ("GET", "/version", "/version", None),
    ("GET", "/cluster-health", "/cluster-health", None),
    ("GET", "/openapi", "/openapi", None),
    ("GET", "/deployments", "/deployments", None),
    ("POST", "/deployments", "/deployments", _SERVICE_OF_NODE),
    ("POST", "/deployments", "/deployments", {"uri": ""}),
    ("POST", "/deployments", "/deployments", {}),
    ("GET", "/deployments/{id}", "/deployments/{deployment}", None),
    ("GET", "/deployments/{id}", "/deployments/nope", None),
    ("PATCH", "/deployments/{id}", "/deployments/{deployment}", {}),
    ("DELETE", "/deployments/{id}", "/deployments/{deployment}", None),
    ("GET", "/perdure/deployments/{id}", "/perdure/deployments/{deployment}", None),
    ("GET", "/services", "/services", None),
    ("GET", "/services/{service}", "/services/Flow", None),
    ("GET", "/services/{service}", "/services/Nope", None),
    ("PATCH", "/services/{service}", "/services/Flow", {}),
    ("GET", "/services/{service}/openapi", "/services/Keyed/openapi", None),
    ("GET", "/services/{service}/handlers", "/services/Keyed/handlers", None),
    ("GET", "/services/{service}/handlers/{handler}", "/services/Probe/handlers/nap", None),
    ("GET", "/perdure/invocations", "/perdure/invocations?service=Probe", None),
    ("GET", "/perdure/invocations", "/perdure/invocations?status=nope", None),
    ("GET", "/perdure/invocations/{id}", "/perdure/invocations/{invocation}", None),
    ("GET", "/perdure/invocations/{id}", "/perdure/invocations/{failing}", None),
    ("GET", "/perdure/state/{service}/{key}", "/perdure/state/Keyed/unused", None),
    ("PATCH", "/invocations/{id}/kill", "/invocations/{failing}/kill", None),
    ("PATCH", "/invocations/{id}/kill", "/invocations/{failing}/kill", None),
    (
        "PATCH",
        "/invocations/{id}/restart-as-new",
        "/invocations/{invocation}/restart-as-new",
        None,
    ),
    (
        "POST",
        "/internal/invocations_batch_operations/purge",
        "/internal/invocations_batch_operations/purge",
        {"invocation_ids": [_NO_INVOCATION]},
    ),
    ("GET", "/perdure/cluster", "/perdure/cluster", None),
    ("GET", "/perdure/nodes", "/perdure/nodes", None),
    ("GET", "/perdure/nodes/{node}", "/perdure/nodes/N1", None),
    ("GET", "/perdure/nodes/{node}", "/perdure/nodes/unknown", None),
    ("DELETE", "/perdure/nodes/{node}", "/perdure/nodes/1", None),
    ("PATCH", "/perdure/nodes/{node}/drain", "/perdure/nodes/1/drain", None),
    ("GET", "/perdure/partitions", "/perdure/partitions", None),
    ("GET", "/perdure/partitions/{partition}", "/perdure/partitions/0", None),
    ("GET", "/perdure/partitions/{partition}", "/perdure/partitions/99", None),
    ("PATCH", "/perdure/partitions/{partition}/lead", "/perdure/partitions/0/lead?to=1", None),
    ("PATCH", "/perdure/partitions/{partition}/pin", "/perdure/partitions/0/pin", None),
    ("GET", "/perdure/logs", "/perdure/logs", None),
    ("GET", "/perdure/logs/{partition}", "/perdure/logs/0", None),
    ("GET", "/perdure/logs/{partition}", "/perdure/logs/x", None),
    ("GET", "/perdure/logs/{partition}/verify", "/perdure/logs/1/verify", None),
    ("POST", "/perdure/logs/{partition}/verify", "/perdure/logs/0/verify", None),
    ("GET", "/perdure/logs/{partition}/verify", "/perdure/logs/0/verify", None),
    ("PATCH", "/perdure/logs/{partition}/seal", "/perdure/logs/0/seal", None),
    ("PATCH", "/perdure/logs/{partition}/reconfigure", "/perdure/logs/0/reconfigure", None),
    ("GET", "/perdure/metadata", "/perdure/metadata", None),
    ("GET", "/perdure/metadata/registers", "/perdure/metadata/registers?prefix=p/", None),
    ("GET", "/perdure/metadata/registers/{register}", "/perdure/metadata/registers/cluster", None),
    ("GET", "/perdure/metadata/registers/{register}", "/perdure/metadata/registers/no", None),
    ("GET", "/perdure/metadata/backup", "/perdure/metadata/backup", None),
    ("GET", "/perdure/metadata/voters", "/perdure/metadata/voters", None),
    ("PATCH", "/perdure/metadata/voters", "/perdure/metadata/voters?names=n1", None),
    ("GET", "/kafka-clusters", "/kafka-clusters", None),
    ("GET", "/kafka-clusters/{name}", "/kafka-clusters/x", None),
    ("GET", "/subscriptions", "/subscriptions", None),
    ("PUT", "/limits/rules", "/limits/rules", []),
    ("POST", "/vqueues/{id}/pause", "/vqueues/x/pause", None),
]


def document(server: RunningNode, prefix: str = "") -> Any:
    response = server.admin("GET", f"{prefix}/openapi")
    assert response.status == 200
    return response.json()


@pytest.mark.long
def test_document_of_each_api_version_is_valid(server: RunningNode) -> None:
    """Validates the document of version 2, which has all that the others have.

    Validating one takes seconds.
    """
    whole = document(server, "/v2")
    OpenAPIV31SpecValidator(whole).validate()
    assert whole["servers"] == [{"url": "/v2"}]
    ids = [o["operationId"] for item in whole["paths"].values() for o in item.values()]
    assert len(ids) == len(set(ids))
    del whole["paths"]["/deployments/{id}"]["put"]
    for prefix, version in (("", "5"), ("/v3", "3"), ("/v4", "4"), ("/v5", "5")):
        whole["servers"], whole["info"]["version"] = [{"url": prefix or "/"}], version
        assert document(server, prefix) == whole


def test_reference_page_is_up_to_date() -> None:
    command = "make generate"
    assert PAGE.read_text() == text(), command


def test_page_has_each_route() -> None:
    page = PAGE.read_text()
    served = [route for route in ROUTES if route.group != "not here" and route.only is None]
    assert [each.pattern for each in served if f"{each.method} {each.pattern}" not in page] == []


def test_page_lists_fields_by_their_json_names() -> None:
    rows = [row for row in text().splitlines() if "/perdure/schedule" in row and "Body:" in row]
    bodies = " ".join(row.partition("Body:")[2] for row in rows)
    assert "`from`" in bodies and "`except`" in bodies
    assert "`start`" not in bodies and "`omitted`" not in bodies


def test_each_route_has_description() -> None:
    served = [(route.method, route.pattern) for route in ROUTES]
    assert len(served) == len(set(served))
    for route in ROUTES:
        assert len(route.describe()) > 10, route
        assert route.group and route.operation_id.isidentifier(), route
        assert all(parameter.schema["description"] for parameter in route.query), route


@pytest.mark.slow
@pytest.mark.parametrize("prefix", ["", "/v2", "/v4"])
def test_documented_methods_are_the_allowed_ones(server: RunningNode, prefix: str) -> None:
    paths = document(server, prefix)["paths"]
    for pattern, item in paths.items():
        allowed = server.admin("TRACE", f"{prefix}{pattern.replace('{', '').replace('}', '')}")
        assert allowed.status == 405, pattern
        served = set(allowed.headers["allow"].split(", ")) - {"HEAD"}
        if prefix != "/v2":
            served -= {"PUT"} if pattern == "/deployments/{id}" else set()
        assert served == {method.upper() for method in item}, pattern


@pytest.mark.slow
def test_only_version_2_documents_put_deployment(server: RunningNode) -> None:
    for prefix in ("", "/v2", "/v3", "/v4", "/v5"):
        item = document(server, prefix)["paths"]["/deployments/{id}"]
        assert ("put" in item) == (prefix == "/v2")


def test_request_bodies_are_documented(server: RunningNode) -> None:
    found = document(server)
    for route in ROUTES:
        if route.method == "PUT" and route.pattern == "/deployments/{id}":
            continue
        operation = found["paths"][route.pattern][route.method.lower()]
        assert ("requestBody" in operation) == (route.body is not None), route
    schemas = found["components"]["schemas"]
    assert set(schemas["StateEdit"]["required"]) == {"object_key", "new_state"}
    assert {"uri", "arn", "force", "dry_run"} <= set(schemas["Registration"]["properties"])


@pytest.mark.slow
def test_responses_match_documented_schemas(server: RunningNode) -> None:
    found = document(server)
    deployments = server.admin("GET", "/deployments").json()["deployments"]
    deployment = deployments[0]["id"]
    invocation = server.send("/Probe/echo/send", "shaped")
    server.wait_status(invocation, "completed")
    failing = server.send("/Probe/trip/send")
    server.wait_status(failing, "backing-off")
    known = {"deployment": deployment, "invocation": invocation, "failing": failing}
    for method, pattern, template, body in _REQUESTS:
        path = template.format(**known)
        request_body = {"uri": server.service} if body == _SERVICE_OF_NODE else body
        response = server.admin(method, path, request_body)
        responses = found["paths"][pattern][method.lower()]["responses"]
        described = responses.get(str(response.status))
        assert described is not None, (method, path, response)
        if "content" not in described:
            assert response.body == b"", (method, path)
            continue
        schema = {**described["content"]["application/json"]["schema"], **_components(found)}
        rules: Any = Draft202012Validator(schema)
        rules.validate(response.json())


def test_responses_have_only_documented_fields(server: RunningNode) -> None:
    found = document(server)
    invocation = server.send("/Probe/step/send", "strict")
    server.wait_status(invocation, "completed")
    for path, schema in (
        ("/version", "Version"),
        ("/services/Probe", "Service"),
        ("/services/Keyed/handlers/hold", "Handler"),
        (f"/perdure/invocations/{invocation}", "InvocationDetail"),
        ("/perdure/state/Keyed/unused", "State"),
        ("/perdure/cluster", "Cluster"),
        ("/perdure/nodes/1", "NodeDetail"),
        ("/perdure/partitions/1", "Partition"),
    ):
        known = set(found["components"]["schemas"][schema]["properties"])
        assert set(server.admin("GET", path).json()) <= known, path
    entries = server.admin("GET", f"/perdure/invocations/{invocation}").json()["journal"]
    known = set(found["components"]["schemas"]["JournalEntry"]["properties"])
    assert entries and all(set(entry) <= known for entry in entries)


@pytest.mark.slow
@pytest.mark.parametrize("service", ["Probe", "Keyed", "Flow"])
def test_document_of_service_is_valid(server: RunningNode, service: str) -> None:
    found = server.admin("GET", f"/services/{service}/openapi").json()
    OpenAPIV31SpecValidator(found).validate()


def _components(found: Any) -> dict[str, Any]:
    return {"components": found["components"]}
