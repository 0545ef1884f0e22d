"""OpenAPI documents that are generated from the manifests of services."""

import json
from typing import Any

import msgspec
import pytest
from jsonschema import Draft202012Validator
from openapi_spec_validator import OpenAPIV31SpecValidator

from perdure.admin.api.openapi.service_document import service_document
from perdure.node.registry.manifest import parse_manifest

VERBS = ("attach", "output", "status")
_TREE = {
    "type": "object",
    "required": ["root"],
    "properties": {"root": {"$ref": "#/$defs/Node"}, "again": {"$ref": "#"}},
    "examples": [{"$ref": "#/not/a/reference"}],
    "$defs": {
        "Node": {
            "type": "object",
            "properties": {"next": {"$ref": "#/$defs/Node"}, "value": {"type": "integer"}},
        }
    },
}


def make_document(kind: str, handlers: list[dict[str, Any]], **fields: object) -> Any:
    manifest = {
        "protocolMode": "BIDI_STREAM",
        "minProtocolVersion": 5,
        "maxProtocolVersion": 7,
        "services": [{"name": "Fake", "ty": kind, "handlers": handlers, **fields}],
    }
    service = parse_manifest(json.dumps(manifest).encode(), None).services[0]
    document: Any = json.loads(msgspec.json.encode(service_document(service, "http://h:8080/")))
    OpenAPIV31SpecValidator(document).validate()
    return document


def accepts(document: Any, schema: str, value: object) -> bool:
    rules = {"$ref": f"#/components/schemas/{schema}", "components": document["components"]}
    validator: Any = Draft202012Validator(rules)
    return bool(validator.is_valid(value))


def handler_paths(document: Any) -> set[str]:
    """Returns the paths without those that all documents have."""
    common = {f"/restate/{verb}{id}" for verb in VERBS for id in ("", "/{invocationId}")}
    assert common <= set(document["paths"])
    return set(document["paths"]) - common


def test_references_inside_schema_are_resolved() -> None:
    content = {"contentType": "application/json", "jsonSchema": _TREE}
    document = make_document("SERVICE", [{"name": "grow", "input": content, "output": content}])
    for schema in ("growRequest", "growResponse"):
        assert accepts(document, schema, {"root": {"next": {"next": {"value": 1}}}})
        assert not accepts(document, schema, {"root": {"next": {"next": {"value": "x"}}}})
        assert accepts(document, schema, {"root": {}, "again": {"root": {}}})
        assert not accepts(document, schema, {"root": {}, "again": {}})
        kept = document["components"]["schemas"][schema]["examples"]
        assert kept == [{"$ref": "#/not/a/reference"}]


def test_properties_named_like_schema_keywords() -> None:
    names = ("default", "examples", "const", "properties")
    schema = {
        "properties": {name: {"$ref": "#/$defs/default"} for name in names},
        "$defs": {"default": {"type": "integer"}},
    }
    content = {"contentType": "application/json", "jsonSchema": schema}
    document = make_document("SERVICE", [{"name": "set", "input": content}])
    for name in names:
        assert accepts(document, "setRequest", {name: 1})
        assert not accepts(document, "setRequest", {name: "x"})


def test_schema_id_does_not_change_references() -> None:
    schema = {
        "$id": "https://example.com/s",
        "$ref": "#/$defs/A",
        "$defs": {"A": {"properties": {"$id": {"type": "null"}}, "type": "object"}},
    }
    content = {"contentType": "application/json", "jsonSchema": schema}
    document = make_document("SERVICE", [{"name": "a", "input": content}])
    assert accepts(document, "aRequest", {"$id": None})
    assert not accepts(document, "aRequest", {"$id": 1})


@pytest.mark.parametrize("schema", [True, False, {}])
def test_trivial_schema(schema: object) -> None:
    content = {"contentType": "application/json", "jsonSchema": schema}
    document = make_document("SERVICE", [{"name": "a", "input": content}])
    assert document["components"]["schemas"]["aRequest"] == schema


def test_operation_ids_are_unique() -> None:
    document = make_document(
        "SERVICE",
        [{"name": name} for name in ("go", "goSend", "goSend_", "goAttach", "getInvocation")],
    )
    ids = [o["operationId"] for item in document["paths"].values() for o in item.values()]
    assert len(ids) == len(set(ids)) == 26
    assert {"go", "goSend", "goSend_", "goAttach", "goSend__", "getInvocationOutput_"} <= set(ids)


@pytest.mark.slow
def test_paths_by_service_type() -> None:
    plain = make_document("SERVICE", [{"name": "a"}])
    assert handler_paths(plain) == {
        "/restate/call/Fake/a",
        "/restate/send/Fake/a",
        "/restate/invocation/Fake/a/{idempotencyKey}/attach",
        "/restate/invocation/Fake/a/{idempotencyKey}/output",
    }
    keyed = make_document("VIRTUAL_OBJECT", [{"name": "a"}])
    assert "/restate/call/Fake/{key}/a" in keyed["paths"]
    flow = make_document(
        "WORKFLOW", [{"name": "run", "ty": "WORKFLOW"}, {"name": "b", "ty": "SHARED"}]
    )
    assert {"/restate/workflow/Fake/{key}/attach", "/restate/workflow/Fake/{key}/output"} <= set(
        flow["paths"]
    )
    assert "/restate/invocation/Fake/{key}/b/{idempotencyKey}/output" in flow["paths"]


def test_targets_of_invocations() -> None:
    document = make_document("VIRTUAL_OBJECT", [{"name": "a"}])
    call = {"target": "idempotentInvocation", "service": "S", "handler": "h", "idempotencyKey": "i"}
    for target, is_valid in (
        (call, True),
        ({**call, "key": "k"}, True),
        ({"target": "workflow", "workflowName": "W", "workflowKey": "k"}, True),
        ({"target": "workflow", "workflowName": "W"}, False),
        ({"target": "invocation"}, False),
    ):
        assert accepts(document, "RestateInvocationTarget", target) == is_valid


def test_private_handlers_are_omitted() -> None:
    document = make_document("SERVICE", [{"name": "a", "ingressPrivate": True}, {"name": "b"}])
    assert len(handler_paths(document)) == 4 and "/restate/call/Fake/b" in document["paths"]
    assert "aRequest" not in document["components"]["schemas"]
    hidden = make_document("SERVICE", [{"name": "a"}], ingressPrivate=True)
    assert hidden["paths"] == {}
