"""The order in which invocations that wait for a worker's slot start."""

from perdure.core.ids import InvocationId
from perdure.engine.pools.scopes import ScopeError
from perdure.engine.tables.invocations import PRIORITY_DEFAULT, Spec
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.invoker.worker_slots import Rank
from perdure.node.registry.pool_members import priority_of
from perdure.proto import service_pb2 as pb


def rank_of(store: PartitionStore, invocation: InvocationId, spec: Spec) -> Rank:
    """Outside of scopes and pools, the urgency is recorded only in the headers of the input."""
    if spec.flow is not None:
        return spec.flow.priority, spec.created_at_ms
    entry = store.journal.get(invocation, index_suffix(0))
    headers = pb.InputCommandMessage.FromString(entry.payload).headers if entry else ()
    try:
        priority = priority_of({header.key.lower(): header.value for header in headers})
    except ScopeError:  # such calls have always been accepted
        priority = PRIORITY_DEFAULT
    return priority, spec.created_at_ms
