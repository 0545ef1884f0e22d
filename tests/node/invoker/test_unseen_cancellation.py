"""The server ends a cancelled invocation whose handler can't see the cancellation."""

from msgspec.structs import replace
from tests.engine import entries as e
from tests.engine.engine_harness import harness_at

from perdure.engine.commands.apply_version import APPLY_VERSION
from perdure.engine.invocations.cancellation import is_cancelling
from perdure.engine.tables.journal import AttemptFailure
from perdure.node.invoker.cancellation import end_cancelled
from perdure.proto import service_pb2 as pb


def test_calls_are_cancelled_but_compensations_continue() -> None:
    harness = harness_at(APPLY_VERSION)
    caller, charge, refund = harness.invoke(), harness.new_id(), harness.new_id()
    undo = e.call(4, refund, e.OTHER)
    mark = pb.CallCommandMessage(is_compensation=True).SerializeToString()
    harness.effects(caller, e.call(2, charge, e.OTHER), replace(undo, payload=undo.payload + mark))
    store = harness.partitions[0].store
    harness.effects(caller, *end_cancelled(store, caller, AttemptFailure(570, "mismatch")))
    assert [is_cancelling(store, each) for each in (charge, refund)] == [True, False]
