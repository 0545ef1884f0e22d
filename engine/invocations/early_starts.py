"""Moves a delayed invocation to an earlier time, along with its deadline."""

from msgspec.structs import replace

from perdure.core.ids import InvocationId
from perdure.core.labels import DEADLINE_HEADER, is_absolute_deadline
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.apply_version import EARLY_STARTS
from perdure.engine.tables.invocations import Scheduled
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.timers import TimerKind
from perdure.proto import service_pb2 as pb


def bring_forward(
    context: ApplyContext, id: InvocationId, row: Scheduled, due_ms: int
) -> Scheduled:
    """Makes an invocation due no later than ``due_ms``, and returns its updated row."""
    store, timers, spec = context.store, context.store.timers, row.spec
    if spec.execute_at_ms <= due_ms or store.apply_version < EARLY_STARTS:
        return row
    spec = replace(spec, execute_at_ms=due_ms)
    # There is no timer if it has just fired, or if the invocation is waiting for its unique key.
    if timers.get(key := timers.start_key(id, row.spec)) is not None:
        timers.delete(key)
        context.set_timer(due_ms, TimerKind.START, id, spec)
    input = store.journal.get(id, index_suffix(0)) if spec.deadline_ms else None
    if input is not None and not has_absolute_deadline(input.payload):
        timers.delete(timers.deadline_key(id, spec))
        spec = replace(spec, deadline_ms=spec.deadline_ms - (row.spec.execute_at_ms - due_ms))
        context.set_timer(spec.deadline_ms, TimerKind.DEADLINE, id, spec)
    store.invocations.put(id, moved := replace(row, spec=spec))
    return moved


def has_absolute_deadline(input: bytes) -> bool:
    """Returns whether the call with this input entry gave its deadline as a time."""
    headers = pb.InputCommandMessage.FromString(input).headers
    return any(each.key == DEADLINE_HEADER and is_absolute_deadline(each.value) for each in headers)
