"""Decides whether a call to an existing workflow attaches to it or fails.

Starting a workflow twice is normally an error. However, a rerun may repeat the call with which an
earlier run of the same invocation started the workflow. The repeated call then attaches to the
workflow and receives its result.

Either call may have been made indirectly, through other handlers. The repeated call is easy to
trace, because every call that stems from a rerun identifies that rerun in its ``Lineage``. Calls
that stem from a first run don't, so ``TraceStart`` walks up the workflow's chain of callers.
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
    """Handles a handler's attempt to start a workflow that already exists.

    If a rerun is repeating the call that originally started the workflow, ``sink`` receives the
    workflow's result. Otherwise, it receives ``ALREADY_INVOKED``. ``started_by`` and ``call`` are
    the sources of the original call and the new one.
    """
    reruns = call.lineage.reruns() if call.lineage is not None else ()
    _examine(context, workflow, sink, reruns, started_by.caller_lineage(), 0)


def trace_start(context: ApplyContext, command: TraceStart) -> None:
    """Takes one step up a workflow's chain of callers, looking for the run that started it.

    This continues the search begun by ``attach_or_refuse``. Each step is a separate message,
    because the callers may be in different partitions.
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
