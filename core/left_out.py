"""Explains which invocations a bulk operation or a new limit doesn't reach.

The command line and the admin API share these rules, so that both report the same.
"""

from collections.abc import Collection

from perdure.core.status_words import STATUS_WORDS

UNFINISHED = ("scheduled", "pending", "ready", "running", "backing-off", "suspended", "paused")
# Counting stops here, so that a large backlog doesn't delay the operation itself.
LEFT_OUT_COUNT_MAX = 10_000

PAUSE_ADVICE = "To hold every call, use `perdure services pause SERVICE[/HANDLER]`"
NEW_LIMIT_NOTICE = f"Calls that are already running are not affected. {PAUSE_ADVICE}."


def left_out_statuses(eligible: Collection[str], selected: Collection[str] | None) -> list[str]:
    """Returns the selected statuses that an operation doesn't apply to.

    Completed invocations count only if they were selected explicitly.
    """
    return sorted(set(selected or UNFINISHED) - set(eligible))


def explain_left_out(verb: str, status: str, has_more: bool) -> str:
    """Returns why invocations were left out. ``has_more`` means that not all were counted."""
    reason = f"{verb} doesn't apply to {STATUS_WORDS.get(status, status)} invocations"
    if has_more:
        reason += " (there may be more, because counting stopped early)"
    if verb == "pause" and status in ("scheduled", "pending"):
        reason += f", so they will still run. {PAUSE_ADVICE}"
    return reason
