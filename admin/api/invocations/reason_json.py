"""The JSON types for an invocation's status reason, its outcome and the available actions."""

from typing import Literal

import msgspec
from msgspec import UNSET

from perdure.admin.api.http.json_types import Count, Given, Time
from perdure.admin.api.invocations.awaited import AwaitedStep, Waiting
from perdure.admin.api.invocations.cancel_reasons import CANCEL_PHRASES, CancelReasonName

OUTCOMES = ("succeeded", "failed", "cancelled", "killed")

ReasonCode = Literal[
    "later",
    "key_held",
    "limited",
    "service_busy",
    "no_process",
    "host_missing",
    "service_paused",
    "node_busy",
    "working",
    "silent",
    "worker_disconnected",
    "worker_unresponsive",
    "step_stopping",
    "crash_suspect",
    "failing",
    "code_changed",
    "timer",
    "call",
    "awakeable",
    "promise",
    "signal",
    "several",
    "schedule",
    "by_operator",
    "gave_up",
    "succeeded",
    "failed",
    "cancelled",
    "killed",
]
Action = Literal[
    "start",
    "retry",
    "move",
    "resume",
    "pause",
    "cancel",
    "kill",
    "restart-as-new",
    "purge",
    "purge-journal",
]


class Reason(msgspec.Struct, kw_only=True):
    """The reason for an invocation's status.

    - `sentence` is the full explanation, and `short` is a brief version for lists. Times in both
      use RFC 3339.
    - `next_at` is when something will next happen automatically.
    - `waits_for` lists up to 16 of the items that the invocation is waiting for.
    - `waits_for_count` is the total number of those items, or a lower bound if `waits_for_more` is
      true.
    - `waits_for_all` is false if one result is enough, and absent if the SDK doesn't report that.
    - `place` is the invocation's position in the key's queue, starting at 1.
    - `rule` is the pattern of the limit rule that is delaying the invocation.
    - `deadlock` lists the objects that are deadlocked with this invocation. A unique key is listed
      under the name of its handler.
    - `cancel_reason` is set while the invocation is being cancelled.
    - `waits_for_cleanup` is true if the handler has finished, but calls that it cancelled are still
      running.
    - `waits_to_compensate` is true if a saga is waiting for the calls that it has cancelled.
    - `waits_to_rerun` is true if a rerun is waiting for the calls of its previous run.
    - `error` is the start of the error message, if the invocation is failing, has failed, or was
      paused by an error.
    - `blocker` is set if the invocation is waiting, directly or not, for one that is failing or
      paused. Except in lists, only partitions with the same leader are searched. The `why` route
      is more thorough.
    """

    code: ReasonCode
    short: str
    sentence: str
    since: Time
    next_at: Given[Time] = UNSET
    waits_for: Given[list[AwaitedStep]] = UNSET
    waits_for_count: Given[Count] = UNSET
    waits_for_all: Given[bool] = UNSET
    place: Given[Count] = UNSET
    rule: Given[str] = UNSET
    deadlock: Given[list[str]] = UNSET
    cancel_reason: Given[CancelReasonName] = UNSET
    waits_for_cleanup: Given[bool] = UNSET
    waits_for_more: Given[bool] = UNSET
    error: Given[str] = UNSET
    waits_to_compensate: Given[bool] = UNSET
    waits_to_rerun: Given[bool] = UNSET
    blocker: Given[Literal["failing", "paused"]] = UNSET

    def name_saga(self) -> None:
        """Records that a saga is waiting for its cancelled calls, and updates the wording."""
        self.waits_to_compensate = True
        self.short = f"about to compensate: {self.short}"
        self.sentence = self.introduce(self.sentence)

    def name_cancellation(self, cancel_reason: CancelReasonName, waits_for_cleanup: bool) -> None:
        """Records that the invocation is being cancelled, and updates the wording to say why."""
        self.cancel_reason, self.waits_for_cleanup = cancel_reason, waits_for_cleanup or UNSET
        if waits_for_cleanup:
            self.short = "waiting for its calls to clean up"
        self.short = f"cancelling ({cancel_reason}): {self.short}"
        self.sentence = self._introduce_cancellation(self.sentence)

    def introduce(self, text: str) -> str:
        """Prefixes ``text`` with the cancellation reason and the saga's wait, if any."""
        if self.waits_to_compensate:
            text = f"a saga will compensate once the calls that it cancelled have ended; {text}"
        return self._introduce_cancellation(text)

    def _introduce_cancellation(self, text: str) -> str:
        if self.cancel_reason is UNSET:
            return text
        if self.waits_for_cleanup:
            text = f"its handler has ended, but calls that it cancelled are cleaning up; {text}"
        return f"being cancelled {CANCEL_PHRASES[self.cancel_reason]}; {text}"

    def to_waiting(self) -> Waiting:
        """Converts the ``waits_for`` fields back to a ``Waiting`` value."""
        is_all = None if self.waits_for_all is UNSET else self.waits_for_all
        awaited, count = tuple(self.waits_for or ()), self.waits_for_count or 0
        return Waiting(awaited, count, is_all, bool(self.waits_for_more))

    def name_deadlock(self) -> None:
        """Replaces ``short`` with a description of the deadlock."""
        self.short = f"deadlock: {', '.join(self.deadlock or ()) or 'with itself'}"
