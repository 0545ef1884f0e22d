"""Ensures that each attempt of an at-most-once step is committed before its function runs."""

from collections.abc import Callable
from enum import Enum, auto

from perdure.core.entropy import SystemEntropy
from perdure.proto.frames import MessageType
from perdure.proto.step_marks import MarkKind, StepMark
from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.steps.retry_decisions import Refusal


class _State(Enum):
    # The function hasn't been called, or its last error permits a retry.
    CLEAR = auto()
    # The previous attempt of the invocation has committed a start on this one's behalf.
    RESERVED = auto()
    # The function may have taken effect.
    CALLED = auto()


class StartGuard:
    """Reads and writes the marks of one step call.

    ``is_flagged`` is false if the call was recorded without the option. The absence of a mark then
    proves nothing.
    """

    def __init__(self, completion: int, *, is_flagged: bool) -> None:
        self.token = ""  # drawn for the first mark, or inherited from an earlier execution
        self.failed_attempts = 0
        self._completion = completion
        self._is_flagged = is_flagged
        self._state = _State.CLEAR
        self._was_deferred = False

    @property
    def has_start(self) -> bool:
        """True if a start is committed, so that another worker would find the outcome unknown."""
        return self._state is not _State.CLEAR

    def check(self, handler_attempt: HandlerAttempt) -> Refusal | None:
        """Returns why the journal forbids another attempt, or None if it allows one."""
        if not handler_attempt.start.capabilities.stores_step_marks:
            return Refusal.UNSUPPORTED
        marks = handler_attempt.steps.marks
        if (mark := marks.latest.get(self._completion)) is None:
            if self._is_flagged:
                return None
            self._state = _State.CALLED
            self._write(
                handler_attempt, MarkKind.STARTED
            )  # so that bulk retries skip the invocation
            return Refusal.OUTCOME_UNKNOWN
        self.failed_attempts = max(self.failed_attempts, mark.failed_attempts)
        self._was_deferred = mark.kind is MarkKind.DEFERRED
        match mark.kind:
            case MarkKind.CLEARED | MarkKind.DEFERRED:
                pass
            case MarkKind.RESERVED if self._completion in marks.reserved:
                marks.reserved.remove(self._completion)
                self._state = _State.RESERVED
            case MarkKind.STARTED if mark.token == self.token:
                # The connection was lost before this process could use or clear its own start.
                self._write(handler_attempt, MarkKind.CLEARED)
            case _:
                return Refusal.OUTCOME_UNKNOWN
        return None

    async def commit_start(self, current: Callable[[], HandlerAttempt]) -> Refusal | None:
        """Commits a start, and returns None if the function may now be called once.

        ``current`` returns the invocation's attempt, which changes if another one adopts the step.
        """
        while not self.has_start:
            if (handler_attempt := current()).is_ending:
                return Refusal.UNCONFIRMED
            if (refusal := self.check(handler_attempt)) is not None:
                return refusal
            if self._state is _State.RESERVED or await self._propose_start(handler_attempt):
                break
            if not handler_attempt.is_over:  # only its request has ended, or its handler has failed
                is_leaving = handler_attempt.is_draining or handler_attempt.is_ending
                kind = MarkKind.CLEARED if is_leaving else MarkKind.DEFERRED
                self._write(handler_attempt, kind)
                return Refusal.UNCONFIRMED
        self._state = _State.CALLED
        return None

    def permit_retry(self, handler_attempt: HandlerAttempt, failed_attempts: int) -> None:
        """Records that the function has raised an error after which it may run again."""
        self._state, self.failed_attempts = _State.CLEAR, failed_attempts
        self._write(handler_attempt, MarkKind.CLEARED)

    def hand_over(self, handler_attempt: HandlerAttempt) -> None:
        """Leaves an unconfirmed start to the next attempt. The current attempt must end right away.

        After two attempts in a row without a confirmation, the endpoint evidently can't receive
        any. The start is then reserved, at the risk of an unknown outcome if the next attempt fails
        to reach the step.
        """
        if self._was_deferred and not handler_attempt.is_draining:
            self._write(handler_attempt, MarkKind.RESERVED)

    async def _propose_start(self, handler_attempt: HandlerAttempt) -> bool:
        if handler_attempt.journal.is_input_closed:
            return False
        is_confirmed = handler_attempt.steps.marks.expect_start(self._completion)
        self._write(handler_attempt, MarkKind.STARTED)
        return await is_confirmed

    def _write(self, handler_attempt: HandlerAttempt, kind: MarkKind) -> None:
        marks = handler_attempt.steps.marks
        self.token = self.token or f"{SystemEntropy().bits(64):016x}"
        mark = StepMark(kind, marks.run, self.token, self.failed_attempts)
        message = marks.propose(self._completion, mark)
        handler_attempt.send_frame(MessageType.PROPOSE_RUN_COMPLETION, message)
