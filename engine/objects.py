"""Reads and writes virtual object state, workflow state and workflow promises."""

import base64
import hashlib
from operator import attrgetter

from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.actions import OperatorResult
from perdure.engine.commands.apply_version import LIFECYCLE
from perdure.engine.commands.commands import Complete, CompletePromise, PatchState
from perdure.engine.invocations import notifications
from perdure.engine.tables.invocations import (
    CallerSink,
    Failure,
    Result,
    attacher_suffix,
    filed_service,
    result_bytes,
)
from perdure.engine.tables.keys import (
    object_group,
    sequence_suffix,
    state_suffix,
    state_suffix_start,
    text_suffix,
)
from perdure.engine.tables.objects import (
    Lock,
    Promise,
    StateEntry,
    WaitingMutation,
    listeners_group,
)
from perdure.engine.tables.partition_store import PartitionStore


def state_entries(store: PartitionStore, group: bytes) -> list[StateEntry]:
    """Returns an object's state entries, sorted by key."""
    return _by_key(store.state.scan(group))


def state_keys(store: PartitionStore, group: bytes, prefix: bytes) -> list[bytes]:
    """Returns an object's state keys that start with ``prefix``, in order."""
    rows = store.state.scan_prefix(group, state_suffix_start(prefix))
    return sorted(entry.key for _, entry in rows if entry.key.startswith(prefix))


def first_state_entries(
    store: PartitionStore, group: bytes, bytes_max: int
) -> tuple[list[StateEntry], bool]:
    """Reads up to roughly ``bytes_max`` bytes of an object's state.

    Returns ``(entries, is_complete)``, with the entries sorted by key.
    """
    rows, is_complete = store.state.scan_first(group, bytes_max)
    return _by_key(rows), is_complete


def _by_key(rows: list[tuple[bytes, StateEntry]]) -> list[StateEntry]:
    # Long keys are hashed in the table, so the rows aren't necessarily in key order.
    return sorted([entry for _, entry in rows], key=attrgetter("key"))


def get_state(store: PartitionStore, group: bytes, key: bytes) -> bytes | None:
    """Returns a state value, or None if the key is missing. A value may be empty."""
    entry = store.state.get(group, state_suffix(key))
    return entry.value if entry is not None else None


def set_state(context: ApplyContext, group: bytes, key: bytes, value: bytes) -> None:
    """Writes a state value, which is immediately visible to all readers."""
    context.store.state.put(group, state_suffix(key), StateEntry(key, value), len(key) + len(value))


def clear_state(context: ApplyContext, group: bytes, key: bytes) -> None:
    context.store.state.delete(group, state_suffix(key))


def patch_state(context: ApplyContext, command: PatchState) -> OperatorResult | None:
    """Replaces an object's entire state at an operator's request.

    If the object is locked, the change waits in its inbox. The expected version is checked only
    when the change is applied, and a mismatch discards the change.

    Returns ``DONE`` if the state was replaced, ``NOT_FOUND`` if it has another version, and None if
    the change is waiting.
    """
    group = context.object(filed_service(command.service, command.flow), command.key)
    mutation = WaitingMutation(command.version, command.entries)
    lock = context.store.locks.get(group) if command.is_locked_by_handlers else None
    if lock is None:
        is_done = apply_mutation(context, group, mutation)
        return OperatorResult.DONE if is_done else OperatorResult.NOT_FOUND
    size = sum(len(key) + len(value) for key, value in command.entries)
    context.store.inbox.put(group, sequence_suffix(lock.tail), mutation, size)
    context.store.locks.put(group, Lock(lock.holder, lock.acquired_at_ms, lock.head, lock.tail + 1))
    return None


def apply_mutation(context: ApplyContext, group: bytes, mutation: WaitingMutation) -> bool:
    """Replaces an object's state. Returns False if ``mutation`` expects another version of it."""
    if mutation.version is not None:
        known = state_version([(e.key, e.value) for e in state_entries(context.store, group)])
        if known != mutation.version:
            return False
    context.store.state.clear(group)
    for key, value in mutation.entries:
        set_state(context, group, key, value)
    return True


def state_version(entries: list[tuple[bytes, bytes]]) -> str:
    """Hashes an object's state, so that concurrent changes can be detected.

    Clients of the admin API compute the same hash, so the algorithm must not change.
    """
    digest = hashlib.sha256()
    for index, (key, value) in enumerate(sorted(entries)):
        digest.update(index.to_bytes(8) + b"\x01" + key + b"\x02" + value + b"\x03")
    return base64.urlsafe_b64encode(digest.digest()).decode().rstrip("=")


def get_promise(context: ApplyContext, group: bytes, name: str, sink: CallerSink) -> Result | None:
    """Returns a promise's result, or registers ``sink`` to receive it later and returns None.

    Creates the promise if it doesn't exist.
    """
    suffix = text_suffix(name)
    promise = context.store.promises.get(group, suffix)
    if promise is None:
        context.store.promises.put(group, suffix, Promise(name, None))
    elif promise.result is not None:
        return promise.result
    listener = attacher_suffix(sink.caller, sink.completion_id)
    context.store.listeners.put(listeners_group(group, suffix), listener, sink)
    return None


def peek_promise(store: PartitionStore, group: bytes, name: str) -> Result | None:
    """Returns a promise's result without registering a listener.

    Returns None if the promise is pending or doesn't exist.
    """
    promise = store.promises.get(group, text_suffix(name))
    return promise.result if promise is not None else None


def complete_promise(
    context: ApplyContext, group: bytes, name: str, result: Result, position: int
) -> bool:
    """Completes a promise and notifies its listeners.

    Returns False, and changes nothing, if the promise already has a result.
    """
    suffix = text_suffix(name)
    promise = context.store.promises.get(group, suffix)
    if promise is not None and promise.result is not None:
        return False
    lsn = context.lsn if context.store.apply_version >= LIFECYCLE else 0
    context.store.promises.put(
        group, suffix, Promise(name, result, lsn, position), result_bytes(result)
    )
    if promise is not None:
        notify_listeners(context, group, suffix, result)
    return True


def notify_listeners(context: ApplyContext, group: bytes, suffix: bytes, result: Result) -> None:
    """Sends a promise's result to the handlers that are waiting for it."""
    listeners = listeners_group(group, suffix)
    for _, sink in context.store.listeners.scan(listeners):
        payload = notifications.result(sink.completion_id, result)
        context.send(sink.caller, Complete(sink, payload, isinstance(result, Failure)))
    context.store.listeners.clear(listeners)


def complete_pending_promise(
    context: ApplyContext, command: CompletePromise, position: int
) -> OperatorResult:
    """Completes a promise at an operator's request.

    Returns ``NOT_FOUND`` if the workflow hasn't asked for the promise yet, or ``COMPLETED`` if the
    promise already has a result.
    """
    group = object_group(command.service, command.key)
    if context.store.promises.get(group, text_suffix(command.name)) is None:
        return OperatorResult.NOT_FOUND
    is_done = complete_promise(context, group, command.name, command.result, position)
    return OperatorResult.DONE if is_done else OperatorResult.COMPLETED


def drop_object(store: PartitionStore, group: bytes) -> None:
    """Deletes the state, promises and promise listeners of an object or workflow."""
    store.state.clear(group)
    for suffix, promise in store.promises.scan(group):
        if promise.result is None:
            store.listeners.clear(listeners_group(group, suffix))
    store.promises.clear(group)
