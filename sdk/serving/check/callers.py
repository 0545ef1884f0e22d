"""Finds the changes to a service that would break its existing callers."""

from collections.abc import Iterator
from typing import Any, NamedTuple

import msgspec

from perdure.core.escaping import escape
from perdure.proto.check import Finding, RegisteredHandler, RegisteredService
from perdure.sdk.api.former_inputs import list_names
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
        changes = [[*_compare_input(target, registered, each)] for each in definitions]
        if all(changes):  # a previous definition takes the calls that only it can read
            yield from changes[0]


def _compare_input(target: str, old: RegisteredHandler, new: Handler[..., Any]) -> Iterator[Change]:
    """Yields the reasons why a definition can't read the input of existing callers."""
    before, after = list_names(old.metadata.get(METADATA, "")), [*new.signature.arguments]
    gone = ", ".join(name for name in before if name not in after)
    added = ", ".join(name for name in after if name not in before)
    if gone and added and len(before) > 1 and len(after) > 1:  # a single argument has no name
        text = f"{target}: {gone} was removed and {added} was added, which looks like a rename"
        yield Change(target, text, remedies.keep_argument_names(new))
    for text in _narrowed(old, _describe_input(new)):
        yield Change(target, f"{target}: {text}", remedies.accept_old_input(new))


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
    first, *others = list_names(handler["metadata"][METADATA])
    had_one = len(list_names(old.metadata.get(METADATA, ""))) < 2  # other SDKs list no names
    if not others or not had_one or not {first}.issuperset(schema["required"]):
        return schema
    return {**schema["properties"][first], "$defs": schema.get("$defs", {})}
