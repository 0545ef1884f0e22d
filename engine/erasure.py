"""Erases invocations and state without leaving hook events, history or traces behind."""

import hashlib
from functools import partial

from perdure.core.ids import InvocationId
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.erasure_commands import (
    Erase,
    EraseState,
    ErasureCommand,
    ScheduleScrub,
)
from perdure.engine.invocations import cancellation, children
from perdure.engine.objects import drop_object
from perdure.engine.tables.invocations import (
    FROM_SERVICES,
    HandlerKind,
    Inboxed,
    Scheduled,
    Spec,
    object_of,
    split_target_key,
)
from perdure.engine.tables.keys import after_prefix, object_group
from perdure.engine.tables.labels import label_prefix
from perdure.engine.tables.scrubs import NO_SCRUB, SCRUB_KEY


def apply_command(context: ApplyContext, command: ErasureCommand) -> None:
    """Applies a command of an erasure. Repeating one does no harm."""
    match command:
        case Erase():
            _erase(context, command)
        case EraseState():
            drop_object(context.store, context.object(command.service, command.key))
        case ScheduleScrub() if command.delay_ms is not None:
            before = context.store.scrubs.get(SCRUB_KEY) or NO_SCRUB
            scrub = before.add(context.lsn, context.now_ms, command.delay_ms)
            context.store.scrubs.put(SCRUB_KEY, scrub)


def object_selector(group: bytes) -> bytes:
    """Returns the selector for the invocations of an object or workflow."""
    return hashlib.sha256(group).digest()


def is_selected(spec: Spec, selector: bytes, label: str) -> bool:
    """Returns whether an invocation has the label or the object that a selector stands for."""
    if label:
        return any(name == label and label_prefix(name, v) == selector for name, v in spec.labels)
    return spec.target.key is not None and object_selector(object_of(spec)) == selector


def caller_of(spec: Spec) -> InvocationId | None:
    """Returns the invocation whose journal has the input of this one."""
    return spec.source.invocation if spec.source.kind in FROM_SERVICES else None


def _erase(context: ApplyContext, command: Erase) -> None:
    target, selector, label = command.id, command.selector, command.label
    row = context.store.invocations.get(target)
    if row is None:
        return
    spec, caller = row.spec, caller_of(row.spec)
    # A call may have joined someone else's invocation, or carry the label of another customer.
    callers = {caller}
    if command.is_joined:
        callers = {sink.caller for _, sink in context.store.attachers.scan(target)}
    is_child = command.parent is not None and callers == {command.parent}
    is_named = bool(command.object) and is_selected(spec, command.object, "")
    if not (is_named or is_selected(spec, selector, label) or (is_child and _lacks(spec, label))):
        return
    erase = partial(Erase, selector=selector, label=label, object=command.object)
    if caller is not None and caller != command.parent:
        # This arrives before the failure, so a selected caller never gets to handle that.
        context.send(caller, erase(caller))
    if not isinstance(row, Scheduled | Inboxed):
        for child in children.children(context, target, row.progress):
            context.send(child, erase(child, parent=target))
        for run in children.joined_runs(context, target):
            context.send(run, erase(run, parent=target, is_joined=True))
    cancellation.erase(context, target, row)
    if spec.target.kind == HandlerKind.WORKFLOW_RUN:
        _erase_workflow(context, spec, command)


def _lacks(spec: Spec, label: str) -> bool:
    return all(name != label for name, _ in spec.labels)


def _erase_workflow(context: ApplyContext, spec: Spec, command: Erase) -> None:
    """Erases a workflow's state, and the calls of its other handlers, except other customers'."""
    group, selector, label = context.object_of(spec), command.selector, command.label
    prefix = object_group(spec.target.service, spec.target.key or "")
    for key in list(context.store.targets.keys_back(prefix, after_prefix(prefix))):
        other = split_target_key(key)[2]
        row = context.store.invocations.get(other)
        if row is not None and (_lacks(row.spec, label) or is_selected(row.spec, selector, label)):
            context.send(other, Erase(other, selector, label, object=object_selector(group)))
