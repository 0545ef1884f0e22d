"""Generates a service's OpenAPI 3.1 document, for API playgrounds and code generators."""

from typing import Any, cast

import msgspec

from perdure.admin.api.deployments.deployment_json import describe_input, describe_output
from perdure.admin.api.openapi.invocation_paths import (
    INVOCATION_ID,
    INVOCATION_SCHEMAS,
    invocation_paths,
)
from perdure.engine.tables.invocations import HandlerKind
from perdure.node.registry.model import Handler, Service
from perdure.node.registry.reusable import reusable_kind
from perdure.proto.input_outlines import OUTLINES_METADATA, VALUE_OUTLINES_METADATA

Document = dict[str, Any]

_EXTENSION = "x-restate-extensions"
# JSON Schema keywords whose values are literal data rather than schemas.
_VALUES = ("const", "default", "enum", "examples")
# Keywords that map names to schemas. The names must not be mistaken for keywords.
_BY_NAME = ("$defs", "definitions", "dependentSchemas", "patternProperties", "properties")


def service_document(service: Service, ingress_url: str) -> Document:
    """Returns the OpenAPI document for a service's public handlers."""
    paths: Document = {}
    schemas: Document = {"RestateError": _ERROR_SCHEMA, **INVOCATION_SCHEMAS}
    for handler in service.handlers.values():
        if service.public and handler.public is not False:
            paths.update(_paths(service, handler))
            request, response = f"{handler.name}Request", f"{handler.name}Response"
            schemas[request] = _schema(request, handler.input.json_schema)
            schemas[response] = _schema(response, handler.output.json_schema)
    if paths:
        ids = {each["operationId"] for path in paths.values() for each in path.values()}
        paths.update(invocation_paths(ids))
    about: Document = {"title": service.name, "version": str(service.revision)}
    if service.documentation is not None:
        about["description"] = service.documentation
    if metadata := {k: v for k, v in service.metadata.items() if k != VALUE_OUTLINES_METADATA}:
        about[_EXTENSION] = metadata
    return {
        "openapi": "3.1.0",
        "info": about,
        "servers": [{"url": ingress_url}],
        "paths": paths,
        "components": {
            "parameters": _PARAMETERS,
            "responses": _RESPONSES,
            "schemas": schemas,
        },
    }


def _paths(service: Service, handler: Handler) -> Document:
    name = handler.name
    key = "/{key}" if service.type.is_keyed else ""
    is_run = handler.kind == HandlerKind.WORKFLOW_RUN
    parameters = [_parameter("key")] if key else []
    runs_once = is_run and not reusable_kind(service, handler)
    callable_with = parameters if runs_once else [*parameters, _parameter("idempotencyKeyHeader")]
    where = f"{service.name}{key}/{name}"
    call = _operation(name, handler, callable_with)
    call["responses"] = {"200": _success(handler), "default": _response("GenericError")}
    send = _operation(_id(service, name, "Send"), handler, [*callable_with, _parameter("delay")])
    send["responses"] = {
        "200": _response("Send"),
        "202": _response("Send"),
        "default": _response("GenericError"),
    }
    if is_run:
        base, identified = f"/restate/workflow/{service.name}/{{key}}", parameters
    else:
        base = f"/restate/invocation/{where}/{{idempotencyKey}}"
        identified = [*parameters, _parameter("idempotencyKeyPath")]
    responses: Document = {
        "200": _success(handler),
        "404": _response("InvocationNotFoundError"),
        "default": _response("GenericError"),
    }
    attach: Document = {
        "operationId": _id(service, name, "Attach"),
        "deprecated": True,
        "parameters": identified,
        "responses": responses,
    }
    output: Document = {
        "operationId": _id(service, name, "Output"),
        "deprecated": True,
        "parameters": identified,
        "responses": {**responses, "470": _response("InvocationNotReadyError")},
    }
    return {
        f"/restate/call/{where}": {"post": call},
        f"/restate/send/{where}": {"post": send},
        f"{base}/attach": {"get": attach},
        f"{base}/output": {"get": output},
    }


def _id(service: Service, name: str, verb: str) -> str:
    """Returns an operation ID that doesn't collide with any handler's name."""
    operation_id = f"{name}{verb}"
    while operation_id in service.handlers:
        operation_id += "_"
    return operation_id


def _operation(operation: str, handler: Handler, parameters: list[Document]) -> Document:
    document: Document = {"operationId": operation, "summary": handler.name}
    if handler.documentation is not None:
        document["description"] = handler.documentation
    if metadata := {k: v for k, v in handler.metadata.items() if k != OUTLINES_METADATA}:
        document[_EXTENSION] = metadata
    if parameters:
        document["parameters"] = parameters
    rules = handler.input
    content_type = "*/*" if rules.is_open else rules.content_type
    if content_type is not None:
        document["requestBody"] = {
            "description": describe_input(handler),
            "required": rules.required,
            "content": {content_type: {"schema": _reference("schemas", f"{handler.name}Request")}},
        }
    return document


def _success(handler: Handler) -> Document:
    document: Document = {"description": describe_output(handler)}
    if handler.output.content_type is not None:
        schema = _reference("schemas", f"{handler.name}Response")
        document["content"] = {handler.output.content_type: {"schema": schema}}
    return document


def _schema(name: str, text: bytes | None) -> object:
    """Parses a handler's JSON schema so that it can be embedded in an OpenAPI document.

    The schema's references to its own parts are rewritten to start with
    ``#/components/schemas/<name>``. If ``text`` is None, returns ``True``, the schema that accepts
    any value.
    """
    if text is None:
        return True
    return _rebased(msgspec.json.decode(text), f"#/components/schemas/{name}")


def _rebased(schema: object, base: str) -> object:
    """Rewrites a schema's local references (``#/$defs/…``) relative to the document's root.

    ``$id`` is removed, because it would change the base against which references are resolved.
    """
    if isinstance(schema, list):
        return [_rebased(item, base) for item in cast("list[object]", schema)]
    if not isinstance(schema, dict):
        return schema
    rebased: Document = {}
    for key, value in cast("dict[str, object]", schema).items():
        if key == "$id" and isinstance(value, str):
            continue
        if key == "$ref" and isinstance(value, str) and (value == "#" or value.startswith("#/")):
            rebased[key] = base + value[1:]
        elif key in _BY_NAME and isinstance(value, dict):
            named = cast("dict[str, object]", value)
            rebased[key] = {name: _rebased(each, base) for name, each in named.items()}
        else:
            rebased[key] = value if key in _VALUES else _rebased(value, base)
    return rebased


def _reference(section: str, name: str) -> Document:
    return {"$ref": f"#/components/{section}/{name}"}


def _parameter(name: str) -> Document:
    return _reference("parameters", name)


def _response(name: str) -> Document:
    return _reference("responses", name)


def _error_response(description: str) -> Document:
    content = {"application/json": {"schema": _reference("schemas", "RestateError")}}
    return {"description": description, "content": content}


_TEXT: Document = {"type": "string"}
_PARAMETERS: Document = {
    "invocationId": INVOCATION_ID,
    "key": {"name": "key", "in": "path", "required": True, "schema": _TEXT},
    "delay": {
        "name": "delay",
        "in": "query",
        "required": False,
        "description": "How long to wait before starting, in ISO 8601 (PT10S) or short form (10s).",
        "schema": _TEXT,
    },
    "idempotencyKeyHeader": {
        "name": "idempotency-key",
        "in": "header",
        "required": False,
        "description": "Calls with the same idempotency key are deduplicated.",
        "schema": _TEXT,
    },
    "idempotencyKeyPath": {
        "name": "idempotencyKey",
        "in": "path",
        "required": True,
        "schema": _TEXT,
    },
}
_SENT_SCHEMA: Document = {
    "type": "object",
    "required": ["invocationId", "status"],
    "properties": {
        "invocationId": _TEXT,
        "status": {"type": "string", "enum": ["Accepted", "PreviouslyAccepted"]},
        "executionTime": {"type": "string", "format": "date-time"},
    },
}
_ERROR_SCHEMA: Document = {
    "type": "object",
    "required": ["message"],
    "properties": {"code": {"type": "integer"}, "message": _TEXT, "source": _TEXT},
}
_RESPONSES: Document = {
    "Send": {
        "description": "The invocation was accepted, now or by an earlier request.",
        "content": {"application/json": {"schema": _SENT_SCHEMA}},
    },
    "GenericError": _error_response("The request was rejected, or the invocation failed."),
    "InvocationNotFoundError": _error_response("There is no such invocation."),
    "InvocationNotReadyError": _error_response("The invocation has not completed yet."),
}
