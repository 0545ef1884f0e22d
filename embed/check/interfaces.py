"""Detects breaking changes between a program's handlers and those registered on a server."""

import json
from collections.abc import Iterator
from typing import Any

from perdure.core.errors import PerdureError
from perdure.embed.check.narrowing import find_narrowing
from perdure.node.registry.manifest import parse_manifest
from perdure.node.runtime.service_registration import check_discovered
from perdure.sdk.api.inputs import METADATA
from perdure.sdk.serving.app import App
from perdure.sdk.serving.manifest import VERSIONS, make_manifest

Document = dict[str, Any]


def find_refusal(app: App) -> str:
    """Returns the reason why a server would refuse to register ``app``.

    An invalid schedule is one such reason. The result is an empty string if the app would be
    accepted. No server is contacted.
    """
    manifest = make_manifest(app.services.values(), VERSIONS[-1], is_streaming=True)
    try:
        check_discovered(parse_manifest(manifest, None))
    except PerdureError as error:
        return error.message
    return ""


def find_changes(app: App, services: list[Document], deployments: list[Document]) -> list[str]:
    """Returns a message for each change in ``app`` that would break existing callers.

    ``services`` and ``deployments`` list what is registered on the server, which may include other
    programs. A service missing from ``app`` therefore counts as removed only if its deployment also
    contains a service from ``app``.
    """
    manifest = make_manifest(app.services.values(), VERSIONS[-1], is_streaming=True)
    now = {each["name"]: each for each in json.loads(manifest)["services"]}
    return list(_changes(now, services, _ours(set(now), deployments)))


def _ours(names: set[str], deployments: list[Document]) -> set[str]:
    """Returns the IDs of the deployments that serve any of the named services."""
    return {
        deployment["id"]
        for deployment in deployments
        if names & {service["name"] for service in deployment["services"]}
    }


def _changes(now: dict[str, Document], services: list[Document], ours: set[str]) -> Iterator[str]:
    for old in services:
        name, new = old["name"], now.get(old["name"])
        if new is None:
            if old["deployment_id"] in ours:
                yield f"{name} was removed"
            continue
        kind = {"Service": "SERVICE", "VirtualObject": "VIRTUAL_OBJECT", "Workflow": "WORKFLOW"}
        if kind.get(old["ty"], old["ty"]) != new["ty"]:
            yield f"{name} changed from a {old['ty']} to a {new['ty']}"
        handlers = {each["name"]: each for each in new["handlers"]}
        for handler in old["handlers"]:
            target = f"{name}/{handler['name']}"
            if handler["name"] not in handlers:
                yield f"{target} was removed"
            else:
                for change in _narrowed(handler, handlers[handler["name"]]):
                    yield f"{target}: {change}"


def _took_input(old: Document) -> bool:
    """Returns whether the currently registered version of a handler takes any arguments."""
    if old["input_description"] == "*/*":
        return not old.get("metadata", {}).get(METADATA, ":").startswith(":")
    return bool(old["input_description"] != "none")


def _narrowed(old: Document, handler: Document) -> Iterator[str]:
    had_input, new = _took_input(old), handler.get("input")
    if new is None:
        if had_input:
            yield "it no longer accepts input"
    elif not had_input:
        if new["required"]:
            yield "it now requires input"
    elif "jsonSchema" in new:
        yield from find_narrowing(old.get("input_json_schema", {}), _schema_for(old, handler))


def _schema_for(old: Document, handler: Document) -> Document:
    """Returns the part of a handler's new input schema that existing callers must satisfy.

    This is normally the whole schema. The exception is a one-argument handler that has gained
    optional arguments, such as ``buy(item)`` becoming ``buy(item, count=1)``. Existing callers
    still send a bare ``item``, so only that argument's schema applies.
    """
    schema: Document = handler["input"]["jsonSchema"]
    first, *others = _arguments(handler)
    if not others or len(_arguments(old)) != 1 or not {first}.issuperset(schema["required"]):
        return schema
    return {**schema["properties"][first], "$defs": schema.get("$defs", {})}


def _arguments(handler: Document) -> list[str]:
    """Returns the argument names that perdure's SDK lists in a handler's metadata.

    The result is ``[""]`` if none are listed, as with other SDKs.
    """
    declared: str = handler.get("metadata", {}).get(METADATA, "")
    return declared.partition(":")[0].split(",")
