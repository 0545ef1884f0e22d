"""Decides what a bulk retry does with one invocation.

``verdicts.py`` collects the facts, and ``bulk_retry.py`` runs any compensations that come first.
"""

from collections.abc import Collection, Iterator
from typing import Literal

import msgspec

Includable = Literal["handled", "superseded", "cancelled", "unverified", "saga_succeeded"]
"""The reasons for skipping an invocation that an operator can override."""

SkipCode = Literal[
    "unfinished",
    "succeeded",
    "retried",
    "left_to_caller",
    "unselected_caller",
    "repeated",
    "key_reused",
    "superseded",
    "handled",
    "cleanup_only",
    "cancelled",
    "cleaned_up",
    "at_most_once",
    "unverified",
    "compensating",
    "compensation_failed",
    "caller_skipped",
    "overtaken",
    "saga_succeeded",
    "went_on",
    "callee_skipped",
    "state_changed",
    "not_retained",
    "in_doubt",
]
WarningCode = Literal[
    "handled",
    "newer_calls",
    "restarts_saga",
    "unfinished_steps",
    "compensates",
    "only_compensates",
    "uncompensated",
    "unselected_caller",
]

# Starting over may be skipped too, whereas a rerun always offers a way to proceed.
_RERUN = (
    "use `perdure invocations rerun --from-step`. If that repeats a workflow or a call with an "
    "idempotency key that has expired, add --force"
)
_SAGA_SUCCEEDED = (
    "a saga has succeeded in it or in one of its calls, and a retry would repeat that work"
)
SKIP_REASONS: dict[SkipCode, str] = {
    "unfinished": "it has not completed",
    "succeeded": "it has succeeded",
    "retried": "it has been retried before",
    "not_retained": "its handler keeps no journal, and its result is about to expire",
    "left_to_caller": "it is left to its caller, and is retried only if the caller is",
    "repeated": "a rerun of its caller repeats the call",
    "key_reused": "its key has been used again",
    "superseded": "a newer call with its unique or debounce key has replaced it",
    "handled": "its caller received the failure and carried on",
    "cleanup_only": "it only ran compensations, and the original call may no longer be needed",
    "cancelled": "it was cancelled before it failed",
    "cleaned_up": "it was cancelled, and has now finished its compensations",
    "at_most_once": "it, or a call that it would repeat, has started an at-most-once step: check "
    f"the outcome, and choose a later step if it has taken effect. Then {_RERUN}",
    "unverified": "it, or a call that it would repeat, can't be checked for skipped compensations "
    "or at-most-once steps, because it was killed, gave up, is unfinished or has lost its journal",
    "saga_succeeded": f"{_SAGA_SUCCEEDED}. To keep the work, {_RERUN}",
    "compensating": "it has to wait for compensations that are still running: retry it later",
    "compensation_failed": "a compensation was skipped, failed again, or can't be repeated safely. "
    "If it failed again, fix the cause and repeat the retry. Otherwise, undo the remaining work, "
    "purge any compensated workflow or call with an idempotency key, then rerun it with --force",
    "overtaken": "a compensation failed, but its caller may have started over since. Repeating the "
    "compensation could undo the new work, so rerun it only if it is still needed",
    "caller_skipped": "its caller can't be retried, so its work would never be used or compensated",
    "in_doubt": "a step that failed in its saga may have taken effect, and may have no "
    "compensation. It would run again with a new idempotency key, so check with its provider and "
    "undo any effect first",
    "went_on": "it did more work after the failure, which may have undone its earlier steps: check "
    f"that work, then {_RERUN}",
    "callee_skipped": f"one of its calls can't continue: check that call, then {_RERUN}",
    "state_changed": "the state that it used has changed, or its object is busy. Try again when "
    "the object is idle. Otherwise, rerun it from the start, or from a step after its last write",
}
# The reasons whose advice is different when continuing from a failure.
CONTINUING_SKIP_REASONS: dict[SkipCode, str] = SKIP_REASONS | {
    "saga_succeeded": "a saga's block would run again, and another saga has succeeded. If that one "
    "ended before the block began, its work is kept, and `--include saga_succeeded` is safe. If it "
    "is inside the block or one of the block's calls, its work would be repeated",
}
_LOST_CALLER = (
    "one of its callers, or that caller's journal, has expired. The caller may have undone related "
    "work or repeated the call, so check that it is still needed"
)
_MISSING_CALLER = "its caller is no longer retained, and may have failed or carried on without it"
_EXPIRED_CALLS = (
    "a call that it would repeat has expired, so a workflow or a call with an idempotency key "
    "could run twice"
)
WARNINGS: dict[WarningCode, str] = {
    "handled": "its caller received the failure and carried on, so the work may be done twice",
    "newer_calls": "its key has newer successful calls, or may have had some that have expired. "
    "The retry may overwrite their changes",
    "restarts_saga": "a saga's block runs again, with new idempotency keys and, except in a "
    "workflow, a new ID. Work that the saga didn't undo is repeated, and signals and approvals "
    "since the block began are lost",
    "unfinished_steps": "a step without a result runs again, and may already have taken effect",
    "compensates": "a failed compensation is repeated first",
    "only_compensates": "only its failed compensation is repeated: check that it succeeds",
    "uncompensated": "its failed compensation can't be repeated safely: undo the remaining work",
}
INCLUDED_BY: dict[SkipCode, Includable] = {
    "handled": "handled",
    "cleanup_only": "handled",
    "superseded": "superseded",
    "cancelled": "cancelled",
    "unverified": "unverified",
    "in_doubt": "unverified",
    "saga_succeeded": "saga_succeeded",
    "caller_skipped": "handled",
}
NEEDS_REVIEW = frozenset[SkipCode | WarningCode](
    (
        "unselected_caller",
        "at_most_once",
        "unverified",
        "in_doubt",
        "saga_succeeded",
        "compensating",
        "compensation_failed",
        "caller_skipped",
        "overtaken",
        "uncompensated",
        "went_on",
        "callee_skipped",
        "state_changed",
    )
)
"""The skips and warnings that leave work undone, which a person should therefore look at."""


class Facts(msgspec.Struct, frozen=True, kw_only=True):
    """What is known about an invocation. The defaults describe a failure that is safe to retry."""

    state: Literal["failed", "unfinished", "succeeded", "retried"] = "failed"
    # Whether retries of its callers repeat all of the calls to it.
    repetition: Literal["never", "pending", "done"] = "never"
    # How many of the remaining calls were awaited by a caller that then carried on.
    handled: Literal["none", "some", "all"] = "none"
    # It is a rerun from a compensation, and it isn't known whether any caller still needs it.
    is_cleanup_only: bool = False
    is_cancelled: bool = False
    # It is a compensation whose caller may have started over.
    is_overtaken: bool = False
    is_key_reused: bool = False
    is_superseded: bool = False
    # The caller that awaited it won't be retried.
    is_caller_skipped: bool = False
    has_newer_calls: bool = False
    # A caller only counts as having handled it because that caller is missing.
    is_caller_missing: bool = False
    # A direct or indirect caller may have failed, and can no longer be checked.
    has_lost_caller: bool = False
    # Such a caller may have started over, so a compensation could undo the work of its new call.
    may_be_repeated: bool = False
    # It is a call to a shared handler, and could reach the key's next workflow.
    has_outlived_workflow: bool = False
    # It would repeat calls that may no longer be deduplicated.
    has_expired_calls: bool = False
    # It would attach to a failed child that is skipped, because the child's own caller has expired.
    has_stranded_child: bool = False
    # It would start over, but could continue instead without repeating any call.
    can_continue: bool = False
    # The remaining fields also cover the descendants that a retry would repeat.
    has_started_step: bool = False
    may_hide_step: bool = False
    has_succeeded_saga: bool = False
    may_hide_saga: bool = False
    # A saga's block would run again, although one of its failed steps may have taken effect.
    has_step_in_doubt: bool = False
    cleanup: Literal["done", "due", "running", "stuck"] = "done"


class Decision(msgspec.Struct, frozen=True):
    """The invocation is retried unless ``skip`` is set. A skip for "compensating" is temporary."""

    skip: SkipCode | None = None
    warnings: tuple[WarningCode, ...] = ()


def decide(facts: Facts, include: Collection[Includable] = ()) -> Decision:
    """Applies the first rule that matches, other than those that ``include`` overrides."""
    if facts.state != "failed":
        return Decision(facts.state)
    rules: tuple[tuple[bool, SkipCode], ...] = (
        # Is the work still wanted?
        (facts.repetition == "pending", "left_to_caller"),
        (facts.repetition == "done", "repeated"),
        (facts.is_overtaken, "overtaken"),
        (facts.is_key_reused or facts.has_outlived_workflow, "key_reused"),
        (facts.is_superseded, "superseded"),
        (facts.handled == "all", "handled"),
        (facts.is_cleanup_only, "cleanup_only"),
        (facts.has_lost_caller, "unverified"),
        # Is it safe to repeat?
        (facts.has_started_step, "at_most_once"),
        (facts.cleanup == "stuck", "compensation_failed"),
        (facts.cleanup != "done", "compensating"),
        # This follows the compensations, because a cancelled invocation needs only those.
        (facts.is_cancelled, "cancelled"),
        (facts.has_succeeded_saga, "saga_succeeded"),
        (facts.may_hide_step or facts.may_hide_saga or facts.has_expired_calls, "unverified"),
        (facts.has_stranded_child, "unverified"),
        (facts.has_step_in_doubt, "in_doubt"),
        (facts.is_caller_skipped, "caller_skipped"),
    )
    for applies, code in rules:
        if applies and INCLUDED_BY.get(code) not in include:
            return Decision(code)
    risks: tuple[tuple[bool, WarningCode], ...] = (
        (facts.handled != "none", "handled"),
        (facts.has_newer_calls, "newer_calls"),
    )
    return Decision(None, tuple(code for applies, code in risks if applies))


def explain_skip(facts: Facts, skip: SkipCode | None) -> str:
    """Returns the reason for a skip if the facts allow a better one than the general text."""
    match skip:
        case "handled" if facts.is_caller_missing:
            return _MISSING_CALLER
        case "key_reused" if facts.has_outlived_workflow:
            return (
                "its workflow has expired, so the call could reach a later one with the same key. "
                "If that is what you want, use `perdure invocations rerun --force`"
            )
        case "saga_succeeded" if facts.can_continue:
            return (
                f"{_SAGA_SUCCEEDED}. To keep the work, continue from the failure instead of "
                "starting over, or use `perdure invocations rerun --from-step`"
            )
        case "unverified" if facts.has_lost_caller:
            return _LOST_CALLER
        case "unverified" if facts.has_expired_calls:
            advice = ": to keep their results, continue from the failure instead of starting over"
            return _EXPIRED_CALLS + (advice if facts.can_continue else "")
        case "unverified" if facts.has_stranded_child:
            return (
                "it would get the old failure of a child workflow or a call with an idempotency "
                "key, whose first caller has expired. To retry both, use `--include handled`"
            )
        case _:
            return ""


def list_overridden(facts: Facts) -> Iterator[tuple[str, str]]:
    """Yields the code and text of each warning about a caller that a retry disregards."""
    if facts.handled != "none" and facts.is_caller_missing:
        yield "handled", f"{_MISSING_CALLER}, so the work may be unwanted or done twice"
    elif facts.is_caller_skipped:
        yield "handled", SKIP_REASONS["caller_skipped"]
    if facts.has_lost_caller:
        yield "lost_caller", _LOST_CALLER
