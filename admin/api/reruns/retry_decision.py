"""Decides what a bulk retry does with one invocation.

``retries.py`` collects the facts, and ``bulk_retry.py`` runs any compensations that come first.
"""

from collections.abc import Collection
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

SKIP_REASONS: dict[SkipCode, str] = {
    "unfinished": "it has not completed",
    "succeeded": "it has succeeded",
    "retried": "it has been retried before",
    "left_to_caller": "it is left to its caller, and is retried only if the caller is",
    "repeated": "a rerun of its caller repeats the call",
    "key_reused": "its key has been used again",
    "superseded": "a newer call with its unique or debounce key has replaced it",
    "handled": "its caller received the failure and carried on",
    "cleanup_only": "it only ran compensations, and the original call may no longer be needed",
    "cancelled": "it was cancelled before it failed",
    "cleaned_up": "it was cancelled, and has now finished its compensations",
    "at_most_once": "it, or a call that it would repeat, has started an at-most-once step: check "
    "the outcome, then rerun it",
    "unverified": "it, or a call that it would repeat, can't be checked for skipped compensations "
    "or at-most-once steps, because it was killed, gave up, is unfinished or has lost its journal",
    "saga_succeeded": "a saga has succeeded in it or in one of its calls, and a retry would repeat "
    "that work. To keep the work, use `--from-failure` or `perdure invocations rerun --from-step`",
    "compensating": "it has to wait for compensations that are still running: retry it later",
    "compensation_failed": "a compensation was skipped, failed again, or can't be repeated safely: "
    "undo the remaining work, then rerun it with --force",
    "overtaken": "a compensation failed, but its caller may have started over since. Repeating the "
    "compensation could undo the new work, so rerun it only if it is still needed",
    "caller_skipped": "its caller can't be retried, so its work would never be used or compensated",
    "went_on": "it did more work after the failure, which may have undone its earlier steps: check "
    "that work, then use `perdure invocations rerun --from-step`, or start it over",
    "callee_skipped": "one of its calls can't continue: check that call, then use `perdure "
    "invocations rerun --from-step`, or start over",
    "state_changed": "the state that it used has changed, or its object is busy. Try again when "
    "the object is idle. Otherwise, use `perdure invocations rerun --from-step`, or start it over",
}
# The reasons whose advice is different when continuing from a failure.
CONTINUING_SKIP_REASONS: dict[SkipCode, str] = SKIP_REASONS | {
    "saga_succeeded": "a saga's block would run again, and another saga has succeeded. If that one "
    "ended before the block began, its work is kept, and `--include saga_succeeded` is safe. If it "
    "is inside the block or one of the block's calls, its work would be repeated",
}
# Why an invocation is "unverified" if its facts include ``has_expired_calls``.
EXPIRED_CALLS = (
    "its calls may have expired, so starting over could repeat a child workflow or a call with an "
    "idempotency key: use `--from-failure` to keep their results"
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
    "saga_succeeded": "saga_succeeded",
    "caller_skipped": "handled",
}
NEEDS_REVIEW = frozenset[SkipCode | WarningCode](
    (
        "unselected_caller",
        "at_most_once",
        "unverified",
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
    # It would start over, and has made calls that may no longer be deduplicated.
    has_expired_calls: bool = False
    # The remaining fields also cover the descendants that a retry would repeat.
    has_started_step: bool = False
    may_hide_step: bool = False
    has_succeeded_saga: bool = False
    may_hide_saga: bool = False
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
        (facts.is_key_reused, "key_reused"),
        (facts.is_superseded, "superseded"),
        (facts.handled == "all", "handled"),
        (facts.is_cleanup_only, "cleanup_only"),
        # Is it safe to repeat?
        (facts.has_started_step, "at_most_once"),
        (facts.cleanup == "stuck", "compensation_failed"),
        (facts.cleanup != "done", "compensating"),
        # This follows the compensations, because a cancelled invocation needs only those.
        (facts.is_cancelled, "cancelled"),
        (facts.has_succeeded_saga, "saga_succeeded"),
        (facts.may_hide_step or facts.may_hide_saga or facts.has_expired_calls, "unverified"),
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
