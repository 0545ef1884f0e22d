"""Deduplicates an invocation's incoming signals by idempotency key."""

from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.commands import SignalOnce
from perdure.engine.invocations.completions import signal
from perdure.engine.invocations.invocation_streams import expect_end
from perdure.engine.tables.calls import SIGNAL, Mark
from perdure.engine.tables.invocations import Completed


def signal_once(context: ApplyContext, command: SignalOnce) -> None:
    """Delivers a signal at most once per idempotency key.

    The key is remembered across all runs of the invocation. If the invocation is unknown or has
    completed, the signal is dropped.
    """
    store, target, suffix = context.store, command.signal.id, SIGNAL + command.key_digest
    row = store.invocations.get(target)
    if row is None or isinstance(row, Completed) or store.calls.get(target, suffix) is not None:
        return
    store.calls.put(target, suffix, Mark())
    expect_end(context, target, row)  # so that the row is deleted along with the invocation
    signal(context, command.signal)
