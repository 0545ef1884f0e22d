"""Handles calls that try to start an existing workflow.

Starting a workflow twice is normally an error. However, an invocation may start a workflow, be
rerun, and then make the same call again. The repeated call attaches to the workflow and receives
the result.

Either call may have been made through other handlers, so both must be traced back to the invocation
that was rerun. The repeated call names that invocation in its ``Lineage``. A call from a first run
records only its direct caller, so ``TraceStart`` messages follow the workflow's chain of callers to
find the invocation.
"""

from perdure.core.ids import InvocationId
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.commands import Attach, Complete, TraceStart
from perdure.engine.invocations import notifications
from perdure.engine.outcomes import ALREADY_INVOKED
from perdure.engine.tables.invocations import CallerSink, Lineage, Source

_DEPTH_MAX = 32  # reused ids can form a cycle


def attach_or_refuse(
    context: ApplyContext,
    workflow: InvocationId,
    started_by: Source,
    call: Source,
    sink: CallerSink,
) -> None:
    """Attaches a caller to the existing workflow that it tried to start, or rejects the call.

    If a rerun is repeating the original call, the caller receives the workflow's result. Otherwise,
    it receives an ``ALREADY_INVOKED`` error.

    ``started_by`` is the source of the original call, and ``call`` is the source of the new one.
    ``sink`` is the caller's return address.
    """
    reruns = call.lineage.reruns() if call.lineage is not None else ()
    _examine(context, workflow, sink, reruns, started_by.caller_lineage(), 0)


def trace_start(context: ApplyContext, command: TraceStart) -> None:
    """Continues the search for the run that started a workflow (see ``attach_or_refuse``).

    Each ``TraceStart`` message visits one caller in the call chain, because the callers may be in
    different partitions.
    """
    row = context.store.invocations.get(command.id)
    caller = row.spec.source.caller_lineage() if row is not None else None
    _examine(context, command.workflow, command.sink, command.reruns, caller, command.depth)


def _examine(
    context: ApplyContext,
    workflow: InvocationId,
    sink: CallerSink,
    reruns: tuple[Lineage, ...],
    caller: Lineage | None,
    depth: int,
) -> None:
    if caller is not None and reruns:
        rerun = next((each for each in reruns if each.origin == caller.origin), None)
        if rerun is None and depth < _DEPTH_MAX:
            trace = TraceStart(caller.origin, workflow, sink, reruns, depth + 1)
            context.send(caller.origin, trace)
            return
        if rerun is not None and rerun.accepted_lsn != caller.accepted_lsn:
            context.send(workflow, Attach(workflow, sink, True))
            return
    payload = notifications.result_for(sink, ALREADY_INVOKED)
    context.send(sink.caller, Complete(sink, payload, True))
