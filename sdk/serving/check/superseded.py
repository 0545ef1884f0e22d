"""Detects an invocation that would go back to a definition that is older than its own.

This happens if an incompatible edit lacks a previous definition, but one from an earlier release
fits the journal so far. The invocation would skip later additions, or run withdrawn code.
"""

from typing import Any

from perdure.core.limits import FRAME_BYTES_MAX
from perdure.proto.definition_stamps import STAMP_FIELD, SUPERSEDED_FIELD
from perdure.proto.frames import FrameReader, is_command
from perdure.sdk.api.handlers import Handler
from perdure.sdk.protocol import wire
from perdure.sdk.runtime.handler_attempt import HandlerAttempt

_SUPERSEDED_AT_START_FIELD = 1072  # of StartMessage


def is_on_superseded_definition(
    attempt: HandlerAttempt, handler: Handler[..., Any], frames: bytes
) -> bool:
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
        superseded = dict(wire.fields(start.payload)).get(_SUPERSEDED_AT_START_FIELD, b"")
    return definitions.labels[chosen].encode() in superseded.split()
