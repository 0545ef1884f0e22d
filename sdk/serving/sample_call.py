"""Builds the example ``curl`` command that ``perdure dev`` prints on startup."""

import json
import shlex
from collections.abc import Iterable
from typing import Any
from urllib.parse import quote

from perdure.sdk.api.handlers import Handler, ServiceLike

_TEXTS = {
    "date": "2026-01-31",
    "date-time": "2026-01-31T12:00:00Z",
    "time": "12:00:00",
    "duration": "PT1H",
    "uuid": "00000000-0000-4000-8000-000000000000",
}
_DEPTH_MAX = 12
_VALUES = {"string": "...", "integer": 1, "number": 1.5, "boolean": True}


def sample_call(services: Iterable[ServiceLike], url: str) -> str:
    """Returns an example ``curl`` command that calls one of the program's handlers.

    The command targets the last plain service, or else the last virtual object or workflow.
    Built-in services, such as those for Django tasks, are skipped because users don't call them
    directly. Returns "" if there are no other handlers.
    """
    services = [each for each in services if each.handlers]
    users = [each for each in services if not any(map(_is_own, each.handlers.values()))]
    if not users:
        return ""
    found = sorted(users, key=lambda service: service.service_kind == "SERVICE")[-1]
    handler = found.handlers.get("run") or [*found.handlers.values()][-1]
    parts = [found.service_name, *(["key"] if handler.kind else []), handler.name]
    command = f"curl {url.removeprefix('http://')}/{'/'.join(quote(part) for part in parts)}"
    return command + _body(handler)


def _is_own(handler: Handler[..., Any]) -> bool:
    return handler.function.__module__.startswith("perdure.")


def _body(handler: Handler[..., Any]) -> str:
    schema = handler.signature.schema()
    if not handler.signature.arguments:
        return " -X POST"
    if schema is None:  # bytes
        return " -d ..."
    value = _sample(schema, schema.get("$defs", {}), _DEPTH_MAX)
    return f" --json {shlex.quote(json.dumps(value, ensure_ascii=False))}"


def _sample(schema: dict[str, Any], definitions: dict[str, Any], depth: int) -> Any:
    """Returns an example value for a JSON schema. Values nested beyond ``depth`` become None."""
    if depth == 0:
        return None
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return _sample(definitions.get(name, {}), definitions, depth - 1)
    for key in ("const", "default"):
        if key in schema:
            return schema[key]
    if "enum" in schema:
        return schema["enum"][0]
    for option in schema.get("anyOf", schema.get("oneOf", ())):
        if option.get("type") != "null":
            return _sample(option, definitions, depth - 1)
    match schema.get("type"):
        case "object":
            fields = schema.get("properties", {})
            names = schema.get("required", ())
            return {name: _sample(fields[name], definitions, depth - 1) for name in names}
        case "array":
            items = schema.get("prefixItems") or [schema.get("items") or {}]
            return [_sample(item, definitions, depth - 1) for item in items]
        case "string":
            return _TEXTS.get(schema.get("format", ""), "...")
        case kind:
            return _VALUES.get(kind or "")
