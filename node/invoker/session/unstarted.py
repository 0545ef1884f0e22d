"""Decides whether a cancelled invocation has started, and so needs an attempt to clean up.

A handler receives a cancellation only when it first waits. An attempt would therefore make every
call, send and write up to that point, even if the invocation had been cancelled in a queue.

An empty journal doesn't prove that an invocation hasn't started. A step may have run without being
recorded, and its saga then still has to compensate.
"""

from perdure.core.errors import AbortTimeout, HandlerFailed
from perdure.core.ids import InvocationId
from perdure.engine.tables.attempt_history import AttemptOutcome
from perdure.engine.tables.invocations import Invoked, SourceKind, Spec
from perdure.engine.tables.journal import Event, EventKind
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.proto.step_reports import HANDLER

# How many invocations per partition are remembered as started. Most also leave a trace in the
# tables, so forgetting the oldest rarely matters.
REMEMBERED_STARTS_MAX = 10_000

_HANDLER_FAILURES = (HandlerFailed.code, AbortTimeout.code)
_INTERRUPTIONS = (AttemptOutcome.DISCONNECTED, AttemptOutcome.LEADER_LOST)


class KnownStarts:
    """What a leader knows about handlers that have started without recording a command."""

    def __init__(self, store: PartitionStore) -> None:
        self._store = store
        self._runs: dict[InvocationId, int] = {}  # the accepted LSN, because ids can be reused

    def add(self, id: InvocationId) -> None:
        """Notes that an attempt has reached the invocation's handler."""
        row = self._store.invocations.get(id)
        if isinstance(row, Invoked) and row.progress.command_count <= 1:
            self._runs[id] = row.spec.accepted_lsn
            if len(self._runs) > REMEMBERED_STARTS_MAX:
                del self._runs[next(iter(self._runs))]

    def is_cancelled_unstarted(self, id: InvocationId, row: Invoked) -> bool:
        """Returns whether an invocation is cancelled, and nothing shows that its handler ran."""
        if row.progress.cancellation is None or self._runs.get(id) == row.spec.accepted_lsn:
            return False
        return not _has_trace(self._store, id, row)


def _has_trace(store: PartitionStore, id: InvocationId, row: Invoked) -> bool:
    progress = row.progress
    if progress.command_count > 1 or progress.steps is not None or progress.last_wait is not None:
        return True
    if _inherits_work(row.spec):
        return True
    if progress.event_count and any(_shows_handler(event) for _, event in store.events.scan(id)):
        return True
    history = store.attempt_histories.get(id, index_suffix(HANDLER))
    return history is not None and any(each.outcome in _INTERRUPTIONS for each in history.attempts)


def _inherits_work(spec: Spec) -> bool:
    """Returns whether an earlier run has ended without cleanup, and left its work to this one.

    That is true after ``continue_as_new`` and after an interrupting rerun.
    """
    if spec.run is None or (spec.prefix is not None and spec.prefix.first_run is not None):
        return False
    if spec.source.kind != SourceKind.RESTART or spec.run.continued_lsn == spec.accepted_lsn:
        return True
    return spec.prefix is not None and bool(spec.prefix.adopted)


def _shows_handler(event: Event) -> bool:
    if event.failure is not None:
        return event.failure.error_code in _HANDLER_FAILURES
    return event.kind == EventKind.SUSPENDED
