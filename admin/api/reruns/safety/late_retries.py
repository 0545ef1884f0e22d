"""Recognizes a failure that has outlived the successes on which the other checks rely.

Once a child workflow or a call with an idempotency key has expired, repeating the call runs it
again. Likewise, an object's newer calls leave no trace after they have expired.
"""

from perdure.admin.api.reruns.safety.compensations import BUILTIN_PREFIX
from perdure.core.ids import InvocationId
from perdure.engine.invocations.children import calls_in
from perdure.engine.tables.invocations import Completed, has_archived_work
from perdure.engine.tables.partition_store import PartitionStore


def has_expired_calls(store: PartitionStore, id: InvocationId, row: Completed) -> bool:
    """Returns whether starting over would repeat calls that may no longer be deduplicated."""
    journal = [entry for _, entry in store.journal.scan(id)] if has_archived_work(row) else []
    return any(not call.target.startswith(BUILTIN_PREFIX) for call in calls_in(journal))
