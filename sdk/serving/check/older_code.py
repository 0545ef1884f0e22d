"""Detects an invocation that would run code that was already obsolete when it began.

A definition from an earlier release may fit its journal by chance, and a guard that an edit has
moved into its past answers False. Either way, it would skip additions or run withdrawn code.
"""

from typing import Any

from perdure.core.limits import FRAME_BYTES_MAX
from perdure.proto.definition_stamps import STAMP_FIELD, SUPERSEDED_FIELD
from perdure.proto.frames import FrameReader, is_command
from perdure.sdk.api.handlers import Handler
from perdure.sdk.protocol import wire
from perdure.sdk.protocol.field_numbers import START_GUARDS_AT_START, START_SUPERSEDED_AT_START
from perdure.sdk.runtime.change_guards import GuardUse
from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.serving.check.remedies import quote


def find_older_code(attempt: HandlerAttempt, handler: Handler[..., Any], frames: bytes) -> str:
    """Describes the obsolete code that a finished replay has chosen, or returns ""."""
    if attempt.definition is not None and _is_superseded(attempt, handler, frames):
        name = attempt.definition.definition_name
        return (
            f"  recorded     by a definition that had replaced {name}\n"
            f"  now          {name} is the best match for the journal"
        )
    if (guard := _find_moved_guard(attempt, frames)) is not None:
        return (
            f"  recorded     by code that already had changed({quote(guard.name)})\n"
            f"  now          it returns False, as if the invocation were older   {guard.location}"
        )
    return ""


def _find_moved_guard(attempt: HandlerAttempt, frames: bytes) -> GuardUse | None:
    guards = attempt.guards.uses() if attempt.guards is not None else ()
    if not (old := [each for each in guards if each.took_old_branch]):
        return None
    start = FrameReader(FRAME_BYTES_MAX).feed(frames)[0]
    known = dict(wire.fields(start.payload)).get(START_GUARDS_AT_START, b"").splitlines()
    return next((each for each in old if each.name.encode() in known), None)


def _is_superseded(attempt: HandlerAttempt, handler: Handler[..., Any], frames: bytes) -> bool:
    """Returns whether a replay has chosen a definition that the invocation had left behind."""
    definitions, chosen = handler._definitions, attempt.definition
    if definitions is None or chosen is None or chosen is handler:
        return False
    start, *entries = FrameReader(FRAME_BYTES_MAX).feed(frames)
    command = next(each for each in reversed(entries) if is_command(each.type))
    if STAMP_FIELD in (fields := dict(wire.fields(command.payload))):
        superseded = fields.get(SUPERSEDED_FIELD, b"")
    elif chosen is definitions.choose_for_input(attempt):
        return False  # it may have begun there
    else:
        superseded = dict(wire.fields(start.payload)).get(START_SUPERSEDED_AT_START, b"")
    return definitions.labels[chosen].encode() in superseded.split()
