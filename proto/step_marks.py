"""The protocol extension that records when an at-most-once step starts.

A *mark* is proposed and stored like a step's result, under the step's completion ID plus
``MARK_BASE``. It has no command, so marks never affect whether code is compatible with a journal.
A step can have many marks, of which the latest applies.
"""

from enum import Enum

import msgspec

MARK_BASE = 1 << 31
"""The lowest completion ID of a mark. No journal has this many commands."""

AT_MOST_ONCE_METADATA = "perdure.at-most-once"
"""The metadata key that all of a program's handlers have if it declares an at-most-once step."""


class MarkKind(Enum):
    # The worker calls the function as soon as the server confirms this mark.
    STARTED = "started"
    # The invocation's next attempt calls the function, because this one can't get a confirmation.
    RESERVED = "reserved"
    # The function wasn't called, or it raised an error that permits a retry.
    CLEARED = "cleared"
    # The function wasn't called, because the server's request ended before a confirmation arrived.
    DEFERRED = "deferred"


class StepMark(msgspec.Struct, frozen=True, gc=False):
    """The value of a mark. It is encoded as JSON, and bypasses the payload codec."""

    kind: MarkKind
    # Identifies the run. A rerun may retain the marks of an earlier run, which no longer apply.
    run: str
    # A random value by which a worker recognizes its own start.
    token: str
    # The number of the step's attempts that had failed when the mark was written.
    failed_attempts: int

    @property
    def may_have_run(self) -> bool:
        return self.kind in (MarkKind.STARTED, MarkKind.RESERVED)


encode_mark = msgspec.json.Encoder().encode
decode_mark = msgspec.json.Decoder(StepMark).decode


def is_mark(completion_id: int) -> bool:
    return completion_id >= MARK_BASE
