"""The journal entry from which an invocation is rerun."""

from perdure.admin.api.reruns.safety.rerun_points import After, find_cut, undone_entries
from perdure.engine.tables.journal import Entry
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType as T


def test_deferred_cancellation_does_not_separate_a_once_step_from_its_announcement() -> None:
    steps = [
        Entry(T.RUN_COMMAND, pb.RunCommandMessage(name=name).SerializeToString(), 0)
        for name in ("refund begins", "defer cancellation", "refund")
    ]
    journal = [Entry(T.INPUT_COMMAND, b"", 0), *steps]
    assert find_cut(journal, "refund") == find_cut(journal, After(1)) == 1


def test_failure_marker_separates_nested_sagas_that_start_together() -> None:
    steps = [
        pb.RunCommandMessage(name=name, undoes_from=start).SerializeToString()
        for name, start in (("charge", 0), ("refund", 1), ("saga", 0), ("release", 1))
    ]
    journal = [Entry(T.INPUT_COMMAND, b"", 0), *(Entry(T.RUN_COMMAND, each, 0) for each in steps)]
    assert undone_entries(journal) == {1, 2, 3}
