"""Tells stopping workers which sticky invocations still need them, and lets them finish those.

A stopping worker lists the sticky invocations that it has begun. If it runs with
``--finish-sticky``, it receives their attempts while its host has no other worker. It never
receives an invocation that it hasn't listed.
"""

from collections.abc import Callable
from functools import partial

from perdure.core.host_names import normalize_host
from perdure.core.ids import InvocationId
from perdure.engine.invocations.notifications import CANCEL_SIGNAL
from perdure.engine.tables.invocations import Invoked, Paused, Queued, Started, Suspended, Worker
from perdure.engine.tables.keys import index_suffix
from perdure.node.invoker.interfaces import SessionPorts, Workers
from perdure.node.invoker.session.invocation_session import InvocationSession
from perdure.node.invoker.session.session_states import AwaitingSlot, BackingOff
from perdure.node.invoker.sticky_reviews import Reply
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType
from perdure.proto.sticky_work import LONG_WAIT_MS, Outlook, StickyWork

# Timers are looked for among the journal's latest entries. Any other wait has an unknown length.
_SCANNED_ENTRIES_MAX = 64


class StoppingWorkers:
    """Answers stopping workers for one partition, during one leadership term.

    Args:
        is_own: Returns whether an invocation belongs to this partition.
        session_of: Returns an invocation's session, if it has one.
        start_session: Starts a session for a queued invocation, even if its queue is closed.
    """

    def __init__(
        self,
        ports: SessionPorts,
        workers: Workers,
        is_own: Callable[[InvocationId], bool],
        session_of: Callable[[InvocationId], InvocationSession | None],
        start_session: Callable[[InvocationId, Invoked], None],
    ) -> None:
        self._ports = ports
        self._workers = workers
        self._is_own = is_own
        self._session_of = session_of
        self._start_session = start_session
        self._is_leading = False

    def start(self) -> None:
        self._is_leading = True
        self._workers.sticky.subscribe(self._review)

    def stop(self) -> None:
        if self._is_leading:
            self._is_leading = False
            self._workers.sticky.unsubscribe(self._review)

    def _review(self, worker: Worker, work: StickyWork, reply: Reply) -> None:
        """Reports the outlooks of this partition's invocations, and wakes those that can run."""
        ids = [*filter(self._is_own, map(InvocationId, work.invocations))]
        if not (ids and self._is_leading):
            return
        fence = self._ports.fence()
        if fence is not None and not fence.is_fresh():
            # A deposed leader would dismiss invocations that it has never heard of.
            fence.wait(partial(self._review, worker, work, reply))
            return
        is_needed = work.is_finishing and not self._workers.deployments_on(worker.machine)
        outlooks = list[tuple[bytes, Outlook]]()
        for id in ids:
            row = self._ports.store.invocations.get(id)
            outlook = self._predict(id, row, worker) if isinstance(row, Started) else Outlook.NEVER
            outlooks.append((id, outlook))
            if is_needed and outlook is Outlook.SOON and isinstance(row, Invoked):
                self._wake(id, row)
        reply(outlooks)

    def _wake(self, id: InvocationId, row: Invoked) -> None:
        session = self._session_of(id)
        if session is None:
            self._start_session(id, row)
        elif isinstance(session.state, AwaitingSlot):
            session.on_moved()
        elif not isinstance(session.state, BackingOff):
            session.retry_now()

    def _predict(self, id: InvocationId, row: Started, worker: Worker) -> Outlook:
        if normalize_host(row.progress.host) != normalize_host(worker.machine):
            return Outlook.NEVER
        if self._ports.store.ruleset.is_paused(row.spec.target.handler_name()):
            return Outlook.LATER
        match row:
            case Paused():
                return Outlook.LATER
            case Suspended():
                return self._outlook_at(self._find_wake_up_ms(id, row))
            case Queued():
                return self._outlook_at(row.retry_at_ms)
            case Invoked():
                return self._predict_session(self._session_of(id), worker)

    def _predict_session(self, session: InvocationSession | None, worker: Worker) -> Outlook:
        if session is None:
            return Outlook.SOON
        if session.attempt is not None and session.attempt.find_worker() not in ("", worker.id):
            return Outlook.NEVER
        if worker.deployment in session.incompatible:
            return Outlook.LATER
        if isinstance(session.state, BackingOff):
            return self._outlook_at(session.next_retry_at_ms)
        return Outlook.SOON

    def _outlook_at(self, due_ms: int) -> Outlook:
        """Classifies a wait that ends at ``due_ms``, which is 0 if the time is unknown."""
        if not due_ms:
            return Outlook.UNKNOWN
        is_long = due_ms > self._ports.clock.now_ms() + LONG_WAIT_MS
        return Outlook.LATER if is_long else Outlook.SOON

    def _find_wake_up_ms(self, id: InvocationId, row: Suspended) -> int:
        """Returns the earliest wake-up time if the invocation awaits only timers, otherwise 0."""
        awaited, nodes = set[int](), [row.awaiting]
        for node in nodes:
            if node.names or any(signal != CANCEL_SIGNAL for signal in node.signals):
                return 0
            awaited.update(node.completions)
            nodes += node.nested
        length, times = row.progress.journal_length, list[int]()
        for index in reversed(range(max(length - _SCANNED_ENTRIES_MAX, 0), length)):
            entry = self._ports.store.journal.get(id, index_suffix(index))
            if entry is not None and entry.type == MessageType.SLEEP_COMMAND:
                sleep = pb.SleepCommandMessage.FromString(entry.payload)
                if sleep.result_completion_id in awaited:
                    times.append(sleep.wake_up_time)
                    if len(times) == len(awaited):
                        return min(times)
        return 0
