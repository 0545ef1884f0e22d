"""The ``invoked`` index has a queue for each host."""

from tests.engine.engine_harness import harness_at
from tests.engine.entries import SERVICE

from perdure.engine.commands.apply_version import HOST_QUEUES
from perdure.engine.commands.commands import Cancel
from perdure.engine.commands.effects import BindHost
from perdure.engine.tables.invoked_index import CANCELLED_QUEUE


def test_cancellation_takes_an_unused_invocation_out_of_its_hosts_queue() -> None:
    harness = harness_at(HOST_QUEUES)
    id, index = harness.invoke(SERVICE), harness.partitions[0].store.invoked
    harness.effects(id, BindHost("one"))
    assert index.count(f"{SERVICE.handler_name()}@one") == 1
    harness.operate(Cancel, id)
    assert index.host_of(id) == CANCELLED_QUEUE
    harness.check()
