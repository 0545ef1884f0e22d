"""Infers from a journal mismatch which edit was probably made, in order to suggest its remedy."""

import inspect
from collections.abc import Iterator
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

from perdure.proto.frames import FrameReader
from perdure.proto.runs import SAGA_FAILED
from perdure.sdk.api.handlers import Handler
from perdure.sdk.api.steps import Step
from perdure.sdk.protocol.commands import Command, describe, is_run
from perdure.sdk.serving.check import remedies
from perdure.sdk.source_location import is_users

# The SDK records these like steps, along with markers whose names aren't identifiers.
_BUILT_IN_STEPS = ("now", SAGA_FAILED, "enqueued_at")


class Divergence(NamedTuple):
    """The first command at which a replay differs from its journal."""

    message: str
    entry: int  # its index in the journal
    recorded: Command
    now: Command | None  # None if the code issues no further command
    location: str
    guards: tuple[str, ...]  # the names of the guards that the replay has reached


def suggest_remedy(handler: Handler[..., Any], divergence: Divergence, frames: bytes) -> str:
    """Returns the remedies for the likely edits, followed by the one that suits any edit."""
    likely = [*_suggest_for_steps(handler, divergence, frames)]
    general = remedies.keep_definition(handler, "Otherwise, keep" if likely else "Keep")
    return "\n".join([*likely, general])


def _suggest_for_steps(
    handler: Handler[..., Any], divergence: Divergence, frames: bytes
) -> Iterator[str]:
    old, new = _name_step(divergence.recorded), _name_step(divergence.now)
    marker, _, guard = old.partition(" ")
    called = _find_called_steps(handler)
    old, new = (
        name if name in called or (name.isidentifier() and name not in _BUILT_IN_STEPS) else ""
        for name in (old, new)
    )
    entries = FrameReader(len(frames)).feed(frames)
    recorded = {_name_step(Command(each.type, each.payload)) for each in entries}
    taken = {*divergence.guards, *(name.partition(" ")[2] for name in recorded)}
    is_added = bool(new) and new not in recorded
    if guard and marker in ("changed", "unchanged"):
        if is_added:
            yield remedies.guard_added_step(handler, new, taken)
        yield (remedies.retire_guard if marker == "changed" else remedies.keep_old_branch)(guard)
    elif old and old != new and old not in called:
        if is_added and new not in called:  # the search may have missed the old step too
            yield remedies.guard_added_step(handler, new, taken)
        if is_added:
            yield remedies.keep_step_name(old, new)
        yield remedies.guard_removed_step(handler, old, taken)
    elif is_added:
        yield remedies.guard_added_step(handler, new, taken)
        # The step may have come from beyond the end of the journal.
        yield remedies.guard_moved_step(handler, new, taken)
    elif old != new:
        yield remedies.guard_moved_step(handler, old or new, taken)
        if old:  # the handler may have had several calls of this step
            yield remedies.guard_removed_step(handler, old, taken)


def _name_step(command: Command | None) -> str:
    """Returns the name of a step, or an empty string for any other command."""
    if command is None or not is_run(command):
        return ""
    return describe(command).removeprefix('step "').removesuffix('"')


def _find_called_steps(handler: Handler[..., Any]) -> set[str]:
    """Returns the names of the steps that a handler mentions, directly or through its helpers."""
    steps, seen = set[str](), set[object]()
    pending: list[object] = [handler.function]
    while pending:
        member = pending.pop()
        # `isinstance` would evaluate lazy objects, such as Django's.
        if issubclass(type(member), Step):
            assert isinstance(member, Step)
            steps.add(member.name)
        elif type(member) is FunctionType and member not in seen:
            seen.add(member)
            pending += _find_references(inspect.unwrap(member), handler.service)
    return steps


def _find_references(function: Any, service: object) -> list[object]:
    """Returns the globals, methods and members of modules whose names occur in a function."""
    if type(function) is not FunctionType or not is_users(function.__code__.co_filename):
        return []
    names = {*_list_names(function.__code__)}
    members = [function.__globals__.get(name) for name in names]
    owners = [service, *(each for each in members if type(each) is ModuleType)]
    return members + [inspect.getattr_static(each, name, None) for each in owners for name in names]


def _list_names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _list_names(constant)
