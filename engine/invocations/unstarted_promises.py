"""Purges the promises of workflows that were never started.

A shared handler can resolve a promise before the workflow's ``run`` is called. Promises are deleted
along with that invocation, so they never expire if the call never comes.
"""

from perdure.core.hashing import workflow_invocation_id
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.commands import PurgePromises
from perdure.engine.invocations import ended_workflows
from perdure.engine.invocations.workflow_uses import resolve_key
from perdure.engine.tables.invocations import Completed, split_filed_service
from perdure.engine.tables.keys import object_group, text_suffix
from perdure.engine.tables.objects import listeners_group
from perdure.engine.tables.partition_store import PartitionStore


def find_purgeable(store: PartitionStore, command: PurgePromises) -> list[str]:
    """Returns the names of the promises that ``command`` would delete.

    There are none if the workflow has an invocation, even one that is delayed or has completed. A
    promise that a handler is waiting for is also kept, or that handler would never wake up.
    """
    service, scope = split_filed_service(command.service)
    if resolve_key(store, workflow_invocation_id(service, command.key, scope)) is not None:
        return []
    group = object_group(command.service, command.key)
    return [
        promise.name
        for suffix, promise in store.promises.scan(group)
        if not _is_awaited(store, listeners_group(group, suffix))
    ]


def purge_promises(context: ApplyContext, command: PurgePromises) -> None:
    """Deletes the promises that ``find_purgeable`` returns, and frees an expired workflow's key."""
    ended_workflows.free_key(context.store, command.service, command.key)
    store, group = context.store, context.object(command.service, command.key)
    for suffix in map(text_suffix, find_purgeable(store, command)):
        store.listeners.clear(listeners_group(group, suffix))
        store.promises.delete(group, suffix)


def _is_awaited(store: PartitionStore, listeners: bytes) -> bool:
    rows = (store.invocations.get(sink.caller) for _, sink in store.listeners.scan(listeners))
    return any(row is not None and not isinstance(row, Completed) for row in rows)
