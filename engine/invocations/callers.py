"""Delivers an invocation's result to everyone who waits for it."""

from perdure.engine import hooks
from perdure.engine.commands.actions import InvocationEnded
from perdure.engine.commands.commands import Complete
from perdure.engine.invocations import notifications
from perdure.engine.invocations.transition_types import RerunHandover, Termination
from perdure.engine.outcomes import ERASED, QUEUE_FULL
from perdure.engine.tables.invocations import CallerSink, Completed, Failure, Result
from perdure.proto.frames import MessageType


def encode_completion(sink: CallerSink, result: Result) -> Complete:
    """Returns the message that delivers a result to a caller."""
    payload = notifications.result_for(sink, result)
    return Complete(sink, payload, isinstance(result, Failure))


def send_result(end: Termination) -> None:
    """Sends the result to hooks, handlers and waiting clients."""
    context, spec, result = end.context, end.spec, end.result
    # To hooks, history and traces, a rejected or erased invocation never existed.
    existed = result is not QUEUE_FULL and result is not ERASED
    if existed and context.store.ruleset.hooks:
        hooks.on_ended(context, end.id, spec, result, end.outcome)
    if spec.sink is not None:
        context.send(spec.sink.caller, encode_completion(spec.sink, result))
    if end.progress.has_attachers:
        for _, sink in context.store.attachers.scan(end.id):
            if sink.type != MessageType.CALL_INVOCATION_ID_COMPLETION:  # it only wanted the id
                context.send(sink.caller, encode_completion(sink, result))
        context.store.attachers.clear(end.id)
    context.actions.append(InvocationEnded(end.id, result, spec if existed else None, end.outcome))


def keep_if_waiting(rerun: RerunHandover) -> None:
    """Keeps the callers of an unfinished invocation. Those of a completed one have their result."""
    if isinstance(rerun.row, Completed):
        rerun.set_spec(sink=None, idempotency_key=None)
