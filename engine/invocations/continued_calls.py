"""Links a run that continues from a failure to the reruns of its failed calls.

A callee that has kept its ID only needs a new attachment. One whose saga has started again, or that
was rerun in another way, has a new ID. The caller's journal still refers to the original, which
therefore passes attachments and withdrawals on.
"""

from perdure.core.ids import InvocationId
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.commands import Attach
from perdure.engine.invocations.keyed_calls import make_withdrawal
from perdure.engine.invocations.transition_types import RerunHandover, Termination
from perdure.engine.outcomes import ERASED
from perdure.engine.tables.calls import STARTER_LEFT, Mark
from perdure.engine.tables.invocations import CallerSink, CancelReason, Status
from perdure.engine.tables.journal import continued_call_suffix, parse_continued_call_suffix
from perdure.engine.tables.partition_store import PartitionStore


def follow(context: ApplyContext, callee: InvocationId, sink: CallerSink) -> None:
    """Waits for the result of a call or, if that has failed, for its latest rerun."""
    context.store.notifications.put(sink.caller, continued_call_suffix(callee), 0)
    context.send(callee, Attach(callee, sink, True, follows_reruns=True))


def is_followed(store: PartitionStore, caller: InvocationId, callee: InvocationId) -> bool:
    return store.notifications.get(caller, continued_call_suffix(callee)) is not None


def leave_to_caller(rerun: RerunHandover) -> None:
    """Lets a rerun be stopped by the caller that attaches to it, as the original call could be."""
    if rerun.command.serves_caller and (rerun.new_id != rerun.id or rerun.keeps_identity):
        rerun.context.store.calls.put(rerun.new_id, STARTER_LEFT, Mark())
        rerun.has_attachers = True  # so that the mark is deleted with the invocation


def withdraw(end: Termination) -> None:
    """Stops the calls of a run that is killed, or cancelled before its handler could do so."""
    if end.result is ERASED or not (end.is_killed or end.status is Status.INBOXED):
        return
    reason = None if end.is_killed else CancelReason.PARENT
    for suffix, _ in end.context.store.notifications.scan(end.id):
        if (callee := parse_continued_call_suffix(suffix)) is not None:
            end.context.send(callee, make_withdrawal(callee, end.id, end.spec, reason))
