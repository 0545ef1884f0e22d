"""The journal entry from which an invocation is rerun."""

from perdure.admin.api.rerun_safety.rerun_points import find_cut, find_step
from perdure.engine.tables.journal import Entry
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType as T


def test_deferred_cancellation_does_not_separate_a_once_step_from_its_announcement() -> None:
    steps = [
        Entry(T.RUN_COMMAND, pb.RunCommandMessage(name=name).SerializeToString(), 0)
        for name in ("refund begins", "defer cancellation", "refund")
    ]
    journal = [Entry(T.INPUT_COMMAND, b"", 0), *steps]
    assert find_cut(journal, find_step(journal, "refund")) == 1
