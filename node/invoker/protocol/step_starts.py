"""The server's part in at-most-once steps, whose marks are described in ``proto/step_marks.py``."""

from collections import OrderedDict

import msgspec

from perdure.core.ids import InvocationId
from perdure.engine.tables.journal import Entry
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType
from perdure.proto.step_marks import StepMark, decode_mark, is_mark
from perdure.proto.varints import read_varint

# The invocations per partition that can have reserved steps while they queue for their next
# attempt. The oldest reservation is dropped first, which makes its step's outcome unknown.
RESERVATIONS_MAX = 100_000

_COMPLETION_ID_TAG = b"\x08"


class Reservations:
    """Passes the steps that an attempt has marked on to exactly one later attempt.

    In request-response mode, an attempt can't learn that its mark was committed, so the next one
    runs the step. Reservations must stay in memory: a new leader can't know whether one was used.
    """

    def __init__(self) -> None:
        self._steps = OrderedDict[InvocationId, tuple[int, ...]]()

    def add(self, id: InvocationId, steps: tuple[int, ...]) -> None:
        if steps:
            self._steps[id] = steps
        if len(self._steps) > RESERVATIONS_MAX:
            self._steps.popitem(last=False)

    def take(self, id: InvocationId) -> tuple[int, ...]:
        return self._steps.pop(id, ())


def is_mark_entry(entry: Entry) -> bool:
    """Returns whether a journal entry is a mark, without parsing a step's whole result."""
    return (
        entry.type == MessageType.RUN_COMPLETION
        and entry.payload.startswith(_COMPLETION_ID_TAG)
        and is_mark(read_varint(entry.payload, 1)[0])
    )


def read_mark(entry: Entry) -> StepMark | None:
    """Returns the mark in a journal entry, or None if the entry is something else."""
    if not is_mark_entry(entry):
        return None
    try:
        return decode_mark(pb.NotificationMessage.FromString(entry.payload).value.content)
    except msgspec.DecodeError:
        return None  # The protocol allows other SDKs to use any completion ID.
