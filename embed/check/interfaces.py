"""Detects breaking changes between a program's handlers and those registered on a server."""

from collections.abc import Iterator
from typing import Any, NamedTuple

import msgspec

from perdure.core.errors import PerdureError
from perdure.embed.check.narrowing import find_narrowing
from perdure.node.registry.manifest import parse_manifest
from perdure.node.registry.versions import PROGRAM
from perdure.node.runtime.service_registration import check_discovered
from perdure.sdk.api.handlers import Handler
from perdure.sdk.api.inputs import METADATA, declared_by
from perdure.sdk.serving.app import App
from perdure.sdk.serving.check import remedies
from perdure.sdk.serving.manifest import VERSIONS, make_manifest

Document = dict[str, Any]
_KINDS = {"Service": "SERVICE", "VirtualObject": "VIRTUAL_OBJECT", "Workflow": "WORKFLOW"}


class Change(NamedTuple):
    """A change that would break existing callers."""

    text: str
    remedy: str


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


def find_changes(
    app: App, services: list[Document], deployments: list[Document], program: str = ""
) -> list[Change]:
    """Returns the changes in ``app`` that would break existing callers.

    ``services`` and ``deployments`` list what is registered on the server, which may include other
    programs. ``program`` is the name under which the app's workers connect, if known.
    """
    dropped, changes = find_dropped_services(app, program, services, deployments), list[Change]()
    for old in services:
        if (name := old["name"]) in app.services:
            changes += _compare_service(app, old)
        elif name in dropped:
            changes.append(Change(f"{name} was removed", remedies.keep_service(name)))
    return changes


def find_dropped_services(
    app: App, program: str, services: list[Document], deployments: list[Document]
) -> set[str]:
    """Returns the services of the program's earlier versions that nothing would serve any more."""
    ours = _find_versions(app, program, deployments)
    ids = {each["id"] for each in ours}
    moved = {each["name"] for each in services if each["deployment_id"] not in ids}
    return {name for each in ours for name in _services_of(each)} - moved - {*app.services}


def find_serving(app: App, deployments: list[Document]) -> list[Document]:
    """Returns the deployments that have any of the app's services."""
    return [each for each in deployments if _services_of(each) & {*app.services}]


def _find_versions(app: App, program: str, deployments: list[Document]) -> list[Document]:
    """Returns the deployments of a program, even if the program or its services were renamed."""
    serving = find_serving(app, deployments)
    named = [each for each in deployments if each.get("metadata", {}).get(PROGRAM) == program]
    return [each for each in named if each in serving] or serving or named


def _services_of(deployment: Document) -> set[str]:
    return {service["name"] for service in deployment["services"]}


def _compare_service(app: App, old: Document) -> Iterator[Change]:
    name, kind = old["name"], app.services[old["name"]].service_kind
    if _KINDS.get(old["ty"], old["ty"]) != kind:
        yield Change(f"{name} changed from a {old['ty']} to a {kind}", remedies.keep_service(name))
    for registered in old["handlers"]:
        target = f"{name}/{registered['name']}"
        if (handler := app.find(name, registered["name"])) is None:
            remedy = remedies.keep_handler_name(app.services[name], registered["name"])
            yield Change(f"{target} was removed", remedy)
            continue
        definitions = (handler, *handler.previous_definitions)
        narrowed = [[*_narrowed(registered, _describe_input(each))] for each in definitions]
        if all(narrowed):  # a previous definition takes the calls that only it can read
            remedy = remedies.accept_old_input(handler)
            yield from (Change(f"{target}: {text}", remedy) for text in narrowed[0])


def _describe_input(handler: Handler[..., Any]) -> Document:
    """Returns what a handler's entry in the discovery document says about its input."""
    rules = msgspec.json.decode(msgspec.json.encode(handler.signature.input_rules()))
    return {"input": rules, "metadata": {METADATA: declared_by(handler)}}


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
