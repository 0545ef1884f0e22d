"""Generates the admin API's OpenAPI 3.1 document from its routes."""

import re
from collections.abc import Sequence
from http import HTTPStatus
from typing import Any

import msgspec

import perdure
from perdure.admin.api.dashboard.query import Rows
from perdure.admin.api.http.json_types import Json
from perdure.admin.api.http.requests import Error
from perdure.admin.api.http.routes import VERSION_MAX, Route, Success
from perdure.admin.api.openapi.schema_names import REFERENCE_PREFIX, with_published_names

_REFERENCE = REFERENCE_PREFIX + "{name}"
# Any request can fail authentication or authorization, be throttled, or hit an internal error.
_COMMON_ERRORS = (401, 403, 429, 500)
_ARROW = "application/vnd.apache.arrow.stream"


def api_document(routes: Sequence[Route[Any]], version: int) -> Json:
    """Returns the OpenAPI document for an API version. Version 0 selects the unprefixed paths."""
    types: dict[type, None] = {Error: None}
    for route in routes:
        types.update(dict.fromkeys(kind for kind in _types(route) if kind is not None))
    schemas, components = msgspec.json.schema_components(types, ref_template=_REFERENCE)
    schema_of = dict(zip(types, schemas, strict=True))
    paths: Json = {}
    for route in routes:
        if route.only in (None, version):
            paths.setdefault(route.pattern, {})[route.method.lower()] = _operation(route, schema_of)
    document: Json = {
        "openapi": "3.1.0",
        "info": {
            "title": "perdure admin API",
            "version": str(version or VERSION_MAX),
            "description": f"The API for managing perdure {perdure.__version__}. "
            "All errors use the same format.",
        },
        "servers": [{"url": f"/v{version}" if version else "/"}],
        "tags": [{"name": name} for name in dict.fromkeys(route.group for route in routes)],
        "paths": paths,
        "components": {"schemas": components},
    }
    return with_published_names(document)


def _types(route: Route[Any]) -> list[type | None]:
    return [route.body, *(success.body for success in route.successes)]


def _operation(route: Route[Any], schema_of: dict[type, Json]) -> Json:
    document: Json = {
        "operationId": route.operation_id,
        "tags": [route.group],
        "summary": route.describe(),
    }
    if route.is_deprecated:
        document["deprecated"] = True
    parameters: list[Json] = [
        {"name": name, "in": "path", "required": True, "schema": {"type": "string"}}
        for name in re.findall(r"\{(\w+)\}", route.pattern)
    ]
    for parameter in route.query:
        parameters.append({"name": parameter.name, "in": "query", "schema": parameter.schema})
    if parameters:
        document["parameters"] = parameters
    if route.body is not None:
        document["requestBody"] = {"required": True, **_json(schema_of[route.body])}
    responses = {str(success.status): _response(success, schema_of) for success in route.successes}
    for status in sorted({*route.errors, *_COMMON_ERRORS}):
        phrase = HTTPStatus(status).phrase
        responses[str(status)] = {"description": phrase, **_json(schema_of[Error])}
    document["responses"] = responses
    return document


def _response(success: Success, schema_of: dict[type, Json]) -> Json:
    document: Json = {"description": success.describe()}
    if success.body is not None:
        document.update(_json(schema_of[success.body]))
        if success.body is Rows:
            document["content"][_ARROW] = {"schema": {}}
    if success.media_type:
        document["content"] = {success.media_type: {"schema": {}}}
    return document


def _json(schema: Json) -> Json:
    return {"content": {"application/json": {"schema": schema}}}
