"""Finds the changes to a service that would break its existing callers."""

from collections.abc import Iterator
from typing import Any, NamedTuple

import msgspec

from perdure.core.escaping import escape
from perdure.proto.check import Finding, RegisteredHandler, RegisteredService
from perdure.sdk.api.handlers import Handler
from perdure.sdk.api.inputs import METADATA, declared_by
from perdure.sdk.serving.base_app import BaseApp
from perdure.sdk.serving.check import remedies
from perdure.sdk.serving.check.narrowing import find_narrowing

Document = dict[str, Any]
_KINDS = {"Service": "SERVICE", "VirtualObject": "VIRTUAL_OBJECT", "Workflow": "WORKFLOW"}


class Change(NamedTuple):
    """A change that would break existing callers."""

    target: str
    text: str
    remedy: str

    def to_finding(self) -> Finding:
        return Finding(
            kind="interface",
            severity="error",
            unit="change",
            target=self.target,
            text=f"  {escape(self.text)}",
            remedy=self.remedy,
            group=self.text,
        )


def compare_service(app: BaseApp, old: RegisteredService) -> Iterator[Change]:
    """Yields the breaking changes from a registered service to its namesake in ``app``."""
    name = old.name
    if (service := app.services.get(name)) is None:
        yield Change(name, f"{name} was removed", remedies.keep_service(name))
        return
    if _KINDS.get(old.ty, old.ty) != service.service_kind:
        text = f"{name} changed from a {old.ty} to a {service.service_kind}"
        yield Change(name, text, remedies.keep_service(name))
    for registered in old.handlers:
        target = f"{name}/{registered.name}"
        if (handler := app.find(name, registered.name)) is None:
            remedy = remedies.keep_handler_name(service, registered.name)
            yield Change(target, f"{target} was removed", remedy)
            continue
        definitions = (handler, *handler.previous_definitions)
        narrowed = [[*_narrowed(registered, _describe_input(each))] for each in definitions]
        if all(narrowed):  # a previous definition takes the calls that only it can read
            remedy = remedies.accept_old_input(handler)
            yield from (Change(target, f"{target}: {each}", remedy) for each in narrowed[0])


def _describe_input(handler: Handler[..., Any]) -> Document:
    """Returns what a handler's entry in the discovery document says about its input."""
    rules = msgspec.json.decode(msgspec.json.encode(handler.signature.input_rules()))
    return {"input": rules, "metadata": {METADATA: declared_by(handler)}}


def _took_input(old: RegisteredHandler) -> bool:
    """Returns whether the currently registered version of a handler takes any arguments."""
    if old.input_description == "*/*":
        return not old.metadata.get(METADATA, ":").startswith(":")
    return old.input_description != "none"


def _narrowed(old: RegisteredHandler, handler: Document) -> Iterator[str]:
    had_input, new = _took_input(old), handler.get("input")
    if new is None:
        if had_input:
            yield "it no longer accepts input"
    elif not had_input:
        if new["required"]:
            yield "it now requires input"
    elif "jsonSchema" in new:
        yield from find_narrowing(old.input_json_schema, _schema_for(old, handler))


def _schema_for(old: RegisteredHandler, handler: Document) -> Document:
    """Returns the part of a handler's new input schema that existing callers must satisfy.

    This is normally the whole schema. The exception is a one-argument handler that has gained
    optional arguments, such as ``buy(item)`` becoming ``buy(item, count=1)``. Existing callers
    still send a bare ``item``, so only that argument's schema applies.
    """
    schema: Document = handler["input"]["jsonSchema"]
    first, *others = _arguments(handler["metadata"])
    had_one = len(_arguments(old.metadata)) == 1
    if not others or not had_one or not {first}.issuperset(schema["required"]):
        return schema
    return {**schema["properties"][first], "$defs": schema.get("$defs", {})}


def _arguments(metadata: dict[str, str]) -> list[str]:
    """Returns the argument names that perdure's SDK lists in a handler's metadata.

    The result is ``[""]`` if none are listed, as with other SDKs.
    """
    return metadata.get(METADATA, "").partition(":")[0].split(",")
