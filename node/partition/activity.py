"""Collects statistics and notifies the web UI of changes as partitions apply their logs."""

from collections import Counter
from collections.abc import Container, Iterable

from perdure.core.ids import InvocationId
from perdure.core.limits import HISTORY_ENTRIES_MAX, KIB
from perdure.engine.commands.actions import (
    Action,
    ArgumentsChanged,
    CallRejected,
    CallsCoalesced,
    HookCalled,
    InvocationEnded,
    NotificationsAppended,
    SagaFlagged,
    StartAttempt,
)
from perdure.engine.commands.commands import Announce, Command, Complete, FireTimers
from perdure.engine.commands.erasure_commands import ScheduleScrub
from perdure.engine.tables.invocations import (
    Completed,
    Inboxed,
    Invocation,
    InvocationOutcome,
    Scheduled,
)
from perdure.engine.tables.keys import index_suffix, split_timer_key
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.partition.change_feed import ChangeFeed, Topic
from perdure.node.partition.invocation_history import EndedInvocation, InvocationHistory
from perdure.node.partition.invocation_phases import (
    InvocationTimeline,
    phases_of,
    steps_of,
    time_spent,
    with_waits,
)
from perdure.node.partition.outcome_counts import Outcomes
from perdure.node.partition.version_counts import VersionCounts
from perdure.proto.step_reports import HANDLER

# Reading a journal entry takes up to 6 us, and larger entries count as several. With this pause per
# entry and handler, sampling all handlers costs 0.3 % of the CPU.
HISTORY_ENTRY_BYTES = 16 * KIB
HISTORY_PAUSE_MS = 2


OVERVIEW, CLUSTER, REGISTRY = Topic("overview"), Topic("cluster"), Topic("registry")


class Activity:
    """The invocation history, change feed and event counters shared by a node's partitions."""

    def __init__(self, now_ms: int = 0) -> None:
        self.history = InvocationHistory(now_ms)
        self.change_feed = ChangeFeed()
        self.outcomes = Outcomes()
        self.versions = VersionCounts()
        self.hook_events: Counter[tuple[str, str]] = Counter()
        self.rejected_calls: Counter[str] = Counter()  # keyed by rule pattern
        # The number of coalesced runs and of the calls in them, keyed by ``Service/handler``.
        self.coalesced_runs: Counter[str] = Counter()
        self.coalesced_calls: Counter[str] = Counter()
        self.flagged_runs = 0  # runs that have left a saga incomplete
        self.changed_replays = 0  # invocations that were replayed with different arguments

    def observe(
        self,
        store: PartitionStore,
        command: Command,
        actions: list[Action],
        is_leading: bool,
        awaited: Container[InvocationId],
    ) -> None:
        """Updates the history, counters and change feed after a record has been applied.

        ``awaited`` contains the invocations whose results clients were waiting for.
        """
        # Every replica applies the record, so only the leader counts it.
        if is_leading:
            for action in actions:
                if type(action) is InvocationEnded and action.spec is not None:
                    target = action.spec.target
                    self.outcomes.add(target, action, action.id in awaited, store.time_ms)
                    self.versions.add_end(target, action)
                    self._add_to_history(store, action)
                elif type(action) is HookCalled:
                    self.hook_events[action.hook, action.event] += 1
                elif type(action) is CallRejected:
                    self.rejected_calls[action.pattern] += 1
                elif type(action) is CallsCoalesced:
                    handler = action.target.text()
                    self.coalesced_runs[handler] += 1
                    self.coalesced_calls[handler] += action.count
                elif type(action) is SagaFlagged:
                    self.flagged_runs += 1
                    key = action.target.service, action.target.handler, action.deployment
                    self.history.add_flag(key, store.time_ms)
                elif type(action) is ArgumentsChanged:
                    self.changed_replays += 1
        if self.change_feed.is_invocation_due:
            self._publish_changes(store, command, actions)
        if type(command) is Announce:
            self.change_feed.add(CLUSTER)
        elif type(command) is ScheduleScrub and command.delay_ms is not None:
            self.history.forget_examples()

    def _add_to_history(self, store: PartitionStore, action: InvocationEnded) -> None:
        ended = _ended(store, action)
        handler = self.history.add(ended)
        if handler.is_sample_due(ended.at_ms):
            row = store.invocations.get(action.id)
            if isinstance(row, Completed) and row.progress.journal_length:
                course = read_course(store, action.id, row, ended.at_ms, HISTORY_ENTRIES_MAX)
                steps = steps_of(course.entries, ended.at_ms)
                spent = time_spent(with_waits(phases_of(course), steps))
                pause_ms = HISTORY_PAUSE_MS * _cost_of(course) * len(self.history.handlers)
                handler.add_sample(ended, spent, steps, pause_ms)

    def _publish_changes(
        self, store: PartitionStore, command: Command, actions: list[Action]
    ) -> None:
        change_feed = self.change_feed
        changed = {*_changed_by(command), *_affected_by(actions)}
        if changed:
            change_feed.add(OVERVIEW)
        for id in changed:
            change_feed.add_invocation(id)
            if change_feed.is_due("service"):
                row = store.invocations.get(id)
                if row is not None:
                    change_feed.add(Topic("service", row.spec.target.service))


def read_course(
    store: PartitionStore, id: InvocationId, row: Invocation, now_ms: int, entries_max: int
) -> InvocationTimeline:
    """Loads the data needed to reconstruct an invocation's timeline.

    The data consists of the events, the attempt history and the last ``entries_max`` journal
    entries. A scheduled or pending invocation has none of these.
    """
    if isinstance(row, Scheduled | Inboxed):
        return InvocationTimeline(row=row, now_ms=now_ms)
    length = row.progress.journal_length
    first = max(length - entries_max, 0)
    entries = (store.journal.get(id, index_suffix(index)) for index in range(first, length))
    events = [event for _, event in store.events.scan(id)] if row.progress.event_count else []
    has_history = row.progress.has_attempt_history
    history = store.attempt_histories.get(id, index_suffix(HANDLER)) if has_history else None
    return InvocationTimeline(
        row=row,
        now_ms=now_ms,
        entries=[entry for entry in entries if entry is not None],
        first=first,
        events=events,
        recorded_attempts=history.attempts if history is not None else (),
    )


def _cost_of(course: InvocationTimeline) -> int:
    """Estimates how much work it took to read a timeline.

    The cost determines the delay before the next timeline is sampled. Each journal entry costs 1,
    and so does every ``HISTORY_ENTRY_BYTES`` of payload.
    """
    read_bytes = sum(len(entry.payload) for entry in course.entries)
    return len(course.entries) + read_bytes // HISTORY_ENTRY_BYTES


def _changed_by(command: Command) -> Iterable[InvocationId]:
    """Returns the invocations that a command refers to."""
    if isinstance(command, FireTimers):
        return [split_timer_key(key)[2] for key in command.keys]
    if isinstance(command, Complete):
        return [command.sink.caller]
    id = getattr(command, "id", None)
    return [] if id is None else [id]


def _affected_by(actions: list[Action]) -> Iterable[InvocationId]:
    """Returns the invocations that ``actions`` start, notify or end."""
    return (
        action.id
        for action in actions
        if isinstance(action, StartAttempt | NotificationsAppended | InvocationEnded)
    )


def _ended(store: PartitionStore, action: InvocationEnded) -> EndedInvocation:
    """Summarizes a finished invocation for the history."""
    spec, row, at_ms = action.spec, store.invocations.get(action.id), store.time_ms
    assert spec is not None
    due_ms = at_ms - action.duration_ms
    started_at_ms, pin = due_ms, None
    if isinstance(row, Completed):  # The row may already have been deleted.
        started_at_ms, pin = row.progress.started_at_ms, row.progress.pin
    return EndedInvocation(
        action.id,
        spec.target.service,
        spec.target.handler,
        pin.deployment_id if pin is not None else "",
        at_ms,
        action.duration_ms,
        max(started_at_ms - due_ms, 0),
        action.has_failed,
        action.outcome is InvocationOutcome.SUCCEEDED,
    )
