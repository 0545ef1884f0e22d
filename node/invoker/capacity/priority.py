"""The priority order of invocations that are waiting for a worker slot."""

from perdure.core.ids import InvocationId
from perdure.engine.pools.scopes import ScopeError
from perdure.engine.tables.invocations import PRIORITY_DEFAULT, Spec
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.invoker.capacity.slot_queues import Rank
from perdure.node.registry.pool_members import priority_of
from perdure.proto import service_pb2 as pb


def rank_of(store: PartitionStore, invocation: InvocationId, spec: Spec, ready_at_ms: int) -> Rank:
    """Returns an invocation's sort key for getting a worker slot."""
    if spec.flow is not None:
        return spec.flow.priority, ready_at_ms
    # Without a scope or pool, the priority is stored only in the input's headers.
    entry = store.journal.get(invocation, index_suffix(0))
    headers = pb.InputCommandMessage.FromString(entry.payload).headers if entry else ()
    try:
        priority = priority_of({header.key.lower(): header.value for header in headers})
    except ScopeError:  # These calls are accepted even if their priority is invalid.
        priority = PRIORITY_DEFAULT
    return priority, ready_at_ms
