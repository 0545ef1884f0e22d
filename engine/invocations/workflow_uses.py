"""Resolves workflow keys to invocations, and isolates the uses of a reusable key from each other.

State and promises are stored by key, and belong to the latest use. Every invocation of a reusable
workflow is bound to the use that it was accepted for, and loses access to the state and promises
when a later use starts. A workflow that runs once per key has neither a binding nor a latest use,
so the two always compare equal.

A start that a shared pool may still reject is *pending*: it reserves the key, but the previous use
remains the latest until the start is accepted.
"""

from hashlib import blake2b

from perdure.core.hashing import workflow_invocation_id
from perdure.core.ids import InvocationId
from perdure.engine.apply_context import ApplyContext
from perdure.engine.invocations.callers import encode_completion
from perdure.engine.invocations.transition_types import Removal, RerunHandover, Termination
from perdure.engine.objects import drop_object
from perdure.engine.tables.invocations import (
    Completed,
    Failure,
    FlowControl,
    HandlerKind,
    Spec,
    Target,
)
from perdure.engine.tables.keys import object_group
from perdure.engine.tables.objects import listeners_group
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.workflow_uses import Use, latest_key, pending_key

NOT_RUNNING = Failure(404, "the workflow is not running")
NO_OBJECT = object_group("", "")
"""A group that never has rows, because no service has an empty name."""


def resolve_key(store: PartitionStore, key_id: InvocationId) -> InvocationId | None:
    """Returns the invocation that a workflow's key refers to, given the id derived from the key."""
    if (latest := store.workflow_uses.get(latest_key(key_id))) is not None:
        return latest.id
    is_earlier_use = store.workflow_uses.get(key_id) is not None
    return None if is_earlier_use or store.invocations.get(key_id) is None else key_id


def key_id_of(target: Target, flow: FlowControl | None) -> InvocationId:
    """Returns the id that is derived from the key of a workflow."""
    scope = flow.scope if flow is not None else ""
    return workflow_invocation_id(target.service, target.key or "", scope or None)


def use_id_of(store: PartitionStore, id: InvocationId, spec: Spec) -> InvocationId:
    """Returns the id of the use that a workflow, or a call of its shared handler, belongs to."""
    use = store.workflow_uses.get(id)
    return use.id if use is not None else key_id_of(spec.target, spec.flow)


def is_superseded(store: PartitionStore, id: InvocationId, spec: Spec) -> bool:
    """Returns whether an invocation belongs to a use that no longer owns its key's state."""
    if spec.target.kind < HandlerKind.WORKFLOW_RUN:
        return False
    latest = store.workflow_uses.get(latest_key(key_id_of(spec.target, spec.flow)))
    return store.workflow_uses.get(id) != latest


def group_in_latest_use(store: PartitionStore, key_id: InvocationId, group: bytes) -> bytes:
    """Returns the digest of a unique key or a coalescing group within a workflow's latest use."""
    use = store.workflow_uses.get(latest_key(key_id))
    if use is None or not use.lsn:  # an adopted use keeps the groups that it already has
        return group
    return blake2b(group + use.id + use.lsn.to_bytes(8), digest_size=len(group)).digest()


def is_reserved(store: PartitionStore, spec: Spec) -> bool:
    """Returns whether a pending start is about to use a workflow's key."""
    return store.workflow_uses.get(pending_key(key_id_of(spec.target, spec.flow))) is not None


def adopt(store: PartitionStore, key_id: InvocationId) -> None:
    """Registers a completed workflow from before reuse was enabled as its key's first use."""
    latest = resolve_key(store, key_id)
    if latest == key_id and isinstance(store.invocations.get(key_id), Completed):
        use = Use(key_id, 0)
        store.workflow_uses.put(key_id, use)
        store.workflow_uses.put(latest_key(key_id), use)


def begin_use(context: ApplyContext, use: Use, spec: Spec) -> None:
    """Makes an accepted start the latest use of its key, with empty state and promises."""
    store, key_id, group = context.store, key_id_of(spec.target, spec.flow), context.object_of(spec)
    adopt(store, key_id)
    reject_pending_promises(context, group)
    drop_object(store, group)
    store.workflow_uses.put(latest_key(key_id), use)


def begin_if_pending(context: ApplyContext, id: InvocationId, spec: Spec) -> None:
    """Promotes a pending start to the latest use, once no pool can reject it."""
    uses = context.store.workflow_uses
    if spec.target.kind != HandlerKind.WORKFLOW_RUN or (use := uses.get(id)) is None:
        return
    key = pending_key(key_id_of(spec.target, spec.flow))
    if uses.get(key) == use:
        uses.delete(key)
        begin_use(context, use, spec)


def group_of(context: ApplyContext, id: InvocationId, spec: Spec) -> bytes:
    """Returns the group of the state and promises that a running invocation can access."""
    if spec.target.kind == HandlerKind.WORKFLOW_SHARED and is_superseded(context.store, id, spec):
        return NO_OBJECT
    return context.object_of(spec)


def has_use_ended(store: PartitionStore, id: InvocationId, spec: Spec) -> bool:
    """Returns whether a shared handler belongs to a use that is no longer running."""
    if spec.target.kind != HandlerKind.WORKFLOW_SHARED:
        return False
    use = store.workflow_uses.get(id)
    if use is not None and isinstance(store.invocations.get(use.id), Completed):
        return True
    return is_superseded(store, id, spec)


def reject_pending_promises(context: ApplyContext, group: bytes) -> None:
    """Fails all waits for promises that can no longer be completed."""
    store = context.store
    for suffix, promise in store.promises.scan(group):
        if promise.result is None:
            listeners = listeners_group(group, suffix)
            for _, sink in store.listeners.scan(listeners):
                context.send(sink.caller, encode_completion(sink, NOT_RUNNING))
            store.listeners.clear(listeners)
            store.promises.delete(group, suffix)


def keep_binding(rerun: RerunHandover) -> None:
    """Binds the rerun of a shared handler to the same use as the original."""
    uses = rerun.context.store.workflow_uses
    if rerun.new_id != rerun.id and (use := uses.get(rerun.id)) is not None:
        uses.put(rerun.new_id, use)


def close(end: Termination) -> None:
    """Rejects a finished use's pending promises, or unbinds an unretained invocation."""
    context, kind = end.context, end.spec.target.kind
    if kind < HandlerKind.WORKFLOW_RUN or context.store.workflow_uses.get(end.id) is None:
        return
    if not end.is_retained:
        forget(Removal(context, end.id, end.spec, None))
    elif kind == HandlerKind.WORKFLOW_RUN:
        # A start can miss its deadline while it is still pending.
        begin_if_pending(context, end.id, end.spec)
        reject_pending_promises(context, context.object_of(end.spec))


def forget(removal: Removal) -> None:
    """Deletes an invocation's binding, and frees the key if it was the latest use."""
    uses, spec = removal.context.store.workflow_uses, removal.spec
    if spec.target.kind < HandlerKind.WORKFLOW_RUN or (use := uses.get(removal.id)) is None:
        return
    uses.delete(removal.id)
    key_id = key_id_of(spec.target, spec.flow)
    for key in (latest_key(key_id), pending_key(key_id)):
        if use.id == removal.id and uses.get(key) == use:
            uses.delete(key)
