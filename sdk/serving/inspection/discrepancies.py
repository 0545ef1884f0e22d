"""Detects signs that a replay differs from what happened in production."""

import asyncio
import re

from perdure.sdk.api.middleware import around_handlers
from perdure.sdk.errors import JournalMismatch, TerminalError
from perdure.sdk.runtime.failures import describe_error
from perdure.sdk.serialization.error_codec import to_failure
from perdure.sdk.serialization.payloads import decode_text
from perdure.sdk.serving.inspection.halting import Halted
from perdure.sdk.serving.inspection.values import shorten
from perdure.sdk.serving.replay import Recording

_QUOTE_CHARACTERS_MAX = 300
# Source locations and object addresses can differ between two occurrences of one error.
_INCIDENTAL = re.compile(r"[\w.-]{1,255}:\d+ in [\w<>]+|0x[0-9a-f]+|\s")


def find_discrepancies(halted: Halted, recording: Recording) -> list[str]:
    """Returns warnings about ways in which a replay may differ from the original execution."""
    warnings = (
        _check_guard(halted),
        _check_arguments(halted),
        _check_failure(halted, recording),
    )
    return [warning for warning in warnings if warning]


def _check_guard(halted: Halted) -> str:
    refusal = halted.attempt.loop.refusal
    if refusal is None:
        return ""
    return (
        "The replay blocked a side effect, so the rest of it may differ from production: "
        f"{refusal}."
    )


def _check_arguments(halted: Halted) -> str:
    comparison = halted.attempt.journal.arguments
    differences = comparison.differences if comparison is not None else []
    changed = [each for each in differences if not each.is_expected]
    if not changed:
        return ""
    others = f" and {len(changed) - 1:,} more" if len(changed) > 1 else ""
    return (
        f"The arguments of {changed[0].description} ({changed[0].location}){others} differ from "
        "the recorded ones, so production passed different values. Either the code has changed, "
        "or it isn't deterministic."
    )


def _check_failure(halted: Halted, recording: Recording) -> str:
    ending = halted.recorded_failure
    recorded = recording.failure if ending is None else ending.message
    recorded = decode_text(recorded, halted.attempt.payloads.codec)
    replayed = _describe_failure(halted)
    has_ended = halted.attempt.has_ended
    advice = ""
    if around_handlers and not halted.attempt.runs_middleware:
        advice = " Middleware doesn't run in this replay: try `perdure debug --middleware`."
    if replayed is None:
        # Steps don't run, so their failures can't recur.
        is_about_step = not has_ended and any(
            each.kind == "step" and each.status == "unfinished" and each.index is not None
            for each in halted.commands
        )
        if not recorded or is_about_step:
            return ""
        return f"The recorded failure didn't recur in this replay: {_quote(recorded)}.{advice}"
    if not recorded:
        return f"This replay failed, although no such failure is recorded.{advice}"
    if _is_same_failure(recorded, replayed):
        return ""
    return f"This replay failed differently. The recorded failure is {_quote(recorded)}.{advice}"


def _describe_failure(halted: Halted) -> str | None:
    """Formats the replay's error as a worker would. Returns None if the replay didn't fail."""
    error = halted.error
    if error is None:
        return None
    if isinstance(error, asyncio.CancelledError):
        return "cancelled"
    if isinstance(error, JournalMismatch):
        return str(halted.attempt.journal.mismatch or error)  # a worker sends the last one
    return to_failure(error).message if isinstance(error, TerminalError) else describe_error(error)


def _is_same_failure(recorded: str, replayed: str) -> bool:
    """Returns whether the recorded and replayed error messages describe the same failure.

    The server may truncate a message or add a prefix, so it is enough for the start of ``replayed``
    to occur in ``recorded``. Source locations, object addresses and whitespace are ignored.
    """
    recorded, replayed = (
        _INCIDENTAL.sub("", text[: 10 * _QUOTE_CHARACTERS_MAX]) for text in (recorded, replayed)
    )
    return replayed[:_QUOTE_CHARACTERS_MAX] in recorded


def _quote(message: str) -> str:
    return f'"{shorten(" ".join(message.split()), _QUOTE_CHARACTERS_MAX)}"'
