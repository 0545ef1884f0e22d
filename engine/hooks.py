"""Calls hooks when an invocation ends, is paused or keeps failing.

The log record that causes an event also creates the calls, so each event starts exactly one
invocation per hook, even after a crash.

Invocations caused by a hook emit no events, because a failing hook would otherwise call itself
forever.
"""

import hashlib

import msgspec

from perdure.core.hashing import key_partition_key
from perdure.core.ids import (
    InvocationId,
    format_invocation_id,
    make_invocation_id,
    partition_key_of,
)
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.actions import HookCalled
from perdure.engine.commands.commands import Effects, Invoke
from perdure.engine.commands.effects import Attempted
from perdure.engine.hook_events import (
    CANCELED,
    COMPLETED,
    FAILED,
    INPUT,
    KILLED,
    PAUSED,
    RESULT,
    RETRYING,
    CloudEvent,
    describe,
    make_event,
    with_payload,
)
from perdure.engine.invocations.notifications import input_entry
from perdure.engine.tables.invocations import (
    FROM_HOOKS,
    Failure,
    InvocationOutcome,
    Result,
    Source,
    SourceKind,
    Spec,
    Success,
    Target,
)
from perdure.engine.tables.journal import AttemptFailure
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.ruleset import Hook
from perdure.proto import service_pb2 as pb

HOOK_HEADER = "x-perdure-hook"
_EVENTS = {
    InvocationOutcome.FAILED: FAILED,
    InvocationOutcome.CANCELLED: CANCELED,
    InvocationOutcome.KILLED: KILLED,
}


def on_ended(
    context: ApplyContext,
    invocation: InvocationId,
    spec: Spec,
    result: Result,
    outcome: InvocationOutcome,
) -> None:
    """Calls hooks for an invocation that has ended.

    Call this before deleting the journal, because an event can include the invocation's input.
    """
    if isinstance(result, Success):
        _call_hooks(context, invocation, spec, COMPLETED, None, result.value)
    else:
        _call_hooks(context, invocation, spec, _EVENTS[outcome], result, None)


def on_paused(
    context: ApplyContext, invocation: InvocationId, spec: Spec, failure: AttemptFailure | None
) -> None:
    """Calls hooks for an invocation that was paused because its attempts failed."""
    _call_hooks(context, invocation, spec, PAUSED, failure, None)


def on_retrying(
    context: ApplyContext, invocation: InvocationId, spec: Spec, failure: AttemptFailure
) -> None:
    """Calls hooks for an invocation that has failed repeatedly and will be retried."""
    _call_hooks(context, invocation, spec, RETRYING, failure, None)


def covers(patterns: tuple[str, ...], target: Target) -> bool:
    """Returns whether a target matches any of the patterns, such as ``Billing/*``.

    An empty tuple matches every target.
    """
    if not patterns:
        return True
    for pattern in patterns:
        service, _, handler = pattern.partition("/")
        if _fits(service, target.service) and _fits(handler or "*", target.handler):
            return True
    return False


def make_call(
    name: str, hook: Hook, event: CloudEvent, partition_key: int, source: Source
) -> Invoke:
    """Builds the call that delivers an event to a hook.

    The invocation id is derived from the hook and the event, so the command is idempotent.
    ``partition_key`` is used only if the hook's target has no key.
    """
    target = hook.target
    if target.key is not None:
        partition_key = key_partition_key(target.key)
    return Invoke(
        make_invocation_id(partition_key, _uuid(name, event.id)),
        target,
        source,
        sink=None,
        execute_at_ms=0,
        idempotency_key=None,
        completion_retention_ms=hook.retention[0],
        journal_retention_ms=hook.retention[1],
        input=input_entry(event_headers(name), encode_event(event)),
        failure_retention_ms=hook.failure_retention_ms,
    )


def event_headers(name: str) -> list[tuple[str, str]]:
    """Returns the headers to send with each call to the named hook."""
    return [("content-type", "application/cloudevents+json"), (HOOK_HEADER, name)]


def encode_event(event: CloudEvent) -> bytes:
    """Encodes an event as JSON."""
    return msgspec.json.encode(event)


def _call_hooks(
    context: ApplyContext,
    invocation: InvocationId,
    spec: Spec,
    event: str,
    failure: Failure | AttemptFailure | None,
    result: bytes | None,
) -> None:
    hooks = context.store.ruleset.hooks.get(event)
    if not hooks or spec.source.kind in FROM_HOOKS:
        return
    matching = [(name, hook) for name, hook in hooks if covers(hook.handlers, spec.target)]
    if not matching:
        return
    attempt = context.attempt
    if attempt is not None and attempt.id != invocation:
        attempt = None
    session = attempt.session if attempt is not None else 0
    text = format_invocation_id(invocation)
    event_id = f"evt_{_uuid(text, str(spec.accepted_lsn), str(session), event):032x}"
    details = describe(
        invocation,
        spec,
        _attempts_of(attempt),
        attempt.pin.deployment_id if attempt is not None else "",
        (failure.code, failure.message) if failure is not None else None,
    )
    source = Source(SourceKind.HOOK, invocation, details.target)
    for name, hook in matching:
        included = details
        if INPUT in hook.include:
            included = with_payload(included, INPUT, _input_of(context, invocation))
        if RESULT in hook.include and result is not None:
            included = with_payload(included, RESULT, result)
        document = make_event(event_id, hook.source, event, context.now_ms, included)
        call = make_call(name, hook, document, partition_key_of(invocation), source)
        context.send(call.id, msgspec.structs.replace(call, labels=spec.labels))
        context.actions.append(HookCalled(name, event))


def _attempts_of(attempt: Effects | None) -> int:
    """Returns the number of attempts made so far, or 0 if ``attempt`` is None.

    The leader omits the count on a first attempt, so a missing count means 1.
    """
    if attempt is None:
        return 0
    return next((each.attempts for each in attempt.effects if isinstance(each, Attempted)), 1)


def _input_of(context: ApplyContext, invocation: InvocationId) -> bytes:
    entry = context.store.journal.get(invocation, index_suffix(0))
    return pb.InputCommandMessage.FromString(entry.payload).value.content if entry else b""


def _uuid(*parts: str) -> int:
    """Derives a deterministic 128-bit uuid for an event or a hook invocation."""
    return int.from_bytes(hashlib.sha256("\0".join(parts).encode()).digest()[:16])


def _fits(pattern: str, name: str) -> bool:
    return name.startswith(pattern[:-1]) if pattern.endswith("*") else name == pattern
