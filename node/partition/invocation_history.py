"""In-memory statistics on the invocations that finished in the last 24 hours.

Counts, failures and durations are tracked per handler and deployment. Durations go into a histogram
whose buckets grow by a factor of 1.41, so quantiles are approximate. Handlers beyond
``HISTORY_HANDLERS_MAX`` share a single entry.

A *time breakdown* shows where an invocation spent its time. Computing one takes an expensive read
of the journal, so only a sample of invocations get one. Samples are taken less often when journals
are large or there are many handlers.
"""

from array import array
from collections import deque
from collections.abc import Iterator, Sequence

import msgspec

from perdure.core.ids import InvocationId
from perdure.core.limits import HISTORY_SLOWEST_COUNT
from perdure.engine.tables.daily_totals import DURATION_CLASSES, duration_class
from perdure.node.partition.invocation_phases import Step, TimeBreakdown

# Maximum number of handlers with their own history, which takes up to about 340 KiB each.
HISTORY_HANDLERS_MAX = 60
# Maximum number of invocation samples and step samples per handler.
HISTORY_SAMPLES_MAX = 128
HISTORY_STEPS_MAX = 256


FINE_MS, FINE_COUNT = 10_000, 360
"""The length and number of the intervals that cover the last hour."""

COARSE_MS, COARSE_COUNT = 300_000, 288
"""The length and number of the intervals that cover the last day."""

OTHERS = ("", "", "")
"""The key shared by all handlers beyond ``HISTORY_HANDLERS_MAX``."""


class EndedInvocation(msgspec.Struct, frozen=True):
    """A summary of a finished invocation."""

    id: InvocationId
    service: str
    handler: str
    deployment: str
    at_ms: int
    duration_ms: int
    # How long the invocation was queued before its first attempt.
    turn_ms: int
    # A missed deadline counts as a failure, but other cancellations and kills don't.
    has_failed: bool
    has_succeeded: bool = False


class Slow(msgspec.Struct, frozen=True):
    """An entry in a handler's list of slowest invocations."""

    duration_ms: int
    at_ms: int
    id: InvocationId


class Sample(msgspec.Struct, frozen=True):
    """How long one sampled invocation spent queued, working, waiting and backing off."""

    at_ms: int
    duration_ms: int
    spent: TimeBreakdown


class StepSample(msgspec.Struct, frozen=True):
    """The name and duration of one step in a sampled invocation."""

    at_ms: int
    name: str
    duration_ms: int
    id: InvocationId
    # False for a wait, and if the invocation didn't succeed, in which case the step may have hung.
    is_typical: bool


class HistoryInterval:
    """Totals for the invocations that finished in one interval."""

    __slots__ = ("count", "duration_ms", "durations", "failed", "flagged", "number", "turn_ms")

    def __init__(self, number: int, has_durations: bool) -> None:
        self.number = number
        self.count = self.failed = self.duration_ms = self.turn_ms = 0
        self.flagged = 0  # runs that left a saga incomplete, whether or not they have finished
        # A histogram, indexed by ``duration_class``.
        self.durations = array("I", bytes(4 * DURATION_CLASSES)) if has_durations else None


class _Ring:
    """A ring buffer of the most recent fixed-length intervals."""

    __slots__ = ("_has_durations", "_length_ms", "_steps")

    def __init__(self, length_ms: int, count: int, has_durations: bool) -> None:
        self._length_ms = length_ms
        self._has_durations = has_durations
        self._steps: list[HistoryInterval | None] = [None] * count

    def add(self, ended: EndedInvocation) -> None:
        number = ended.at_ms // self._length_ms
        step = self._steps[number % len(self._steps)]
        if step is None or step.number < number:
            step = self.interval_at(ended.at_ms)
        step.count += 1
        step.failed += ended.has_failed
        step.duration_ms += ended.duration_ms
        step.turn_ms += ended.turn_ms
        if step.durations is not None:
            step.durations[duration_class(ended.duration_ms)] += 1

    def interval_at(self, at_ms: int) -> HistoryInterval:
        """Returns the interval for a time, replacing an expired one if necessary."""
        number = at_ms // self._length_ms
        index = number % len(self._steps)
        step = self._steps[index]
        if step is None or step.number < number:
            step = self._steps[index] = HistoryInterval(number, self._has_durations)
        return step

    def since(self, start_ms: int) -> Iterator[tuple[int, HistoryInterval]]:
        """Yields (start time, interval) for each interval that starts at ``start_ms`` or later.

        The intervals aren't necessarily in chronological order.
        """
        for step in self._steps:
            if step is not None and step.number * self._length_ms >= start_ms:
                yield step.number * self._length_ms, step


class HandlerHistory:
    """Statistics for one handler on one deployment."""

    def __init__(self) -> None:
        self.fine = _Ring(FINE_MS, FINE_COUNT, False)
        self.coarse = _Ring(COARSE_MS, COARSE_COUNT, True)
        self.slowest: list[Slow] = []
        self.samples: deque[Sample] = deque(maxlen=HISTORY_SAMPLES_MAX)
        self.steps: deque[StepSample] = deque(maxlen=HISTORY_STEPS_MAX)
        self._sampled_until_ms = 0

    def add(self, ended: EndedInvocation) -> None:
        """Adds a finished invocation to the totals, and updates the list of the slowest ones."""
        self.fine.add(ended)
        self.coarse.add(ended)
        slowest = self.slowest
        if len(slowest) == HISTORY_SLOWEST_COUNT:
            if slowest[0].at_ms < ended.at_ms - FINE_MS * FINE_COUNT:
                del slowest[0]  # more than an hour old
            elif ended.duration_ms <= slowest[-1].duration_ms:
                return
        slowest.append(Slow(ended.duration_ms, ended.at_ms, ended.id))
        slowest.sort(key=_duration, reverse=True)
        del slowest[HISTORY_SLOWEST_COUNT:]

    def is_sample_due(self, at_ms: int) -> bool:
        """Returns whether to sample an invocation that finishes at ``at_ms``."""
        return at_ms >= self._sampled_until_ms

    def add_sample(
        self, ended: EndedInvocation, spent: TimeBreakdown, steps: Sequence[Step], pause_ms: int
    ) -> None:
        """Records a sampled invocation and its steps, and pauses sampling for ``pause_ms``."""
        self._sampled_until_ms = ended.at_ms + pause_ms
        self.samples.append(Sample(ended.at_ms, ended.duration_ms, spent))
        for step in steps[:HISTORY_STEPS_MAX]:
            duration_ms = step.ended_at_ms - step.began_at_ms
            is_typical = ended.has_succeeded and not step.is_wait
            self.steps.append(StepSample(ended.at_ms, step.name, duration_ms, ended.id, is_typical))


class InvocationHistory:
    """Statistics on finished invocations, keyed by service, handler and deployment.

    The statistics are lost on restart. ``since_ms`` is the time when this process started.
    """

    def __init__(self, since_ms: int) -> None:
        self.since_ms = since_ms
        self.handlers: dict[tuple[str, str, str], HandlerHistory] = {}
        self._next_sweep_ms = 0

    def add(self, ended: EndedInvocation) -> HandlerHistory:
        """Records a finished invocation and returns its handler's history."""
        index = (ended.service, ended.handler, ended.deployment)
        history = self.handlers.get(index) or self._add_handler(index, ended.at_ms)
        history.add(ended)
        return history

    def add_flag(self, index: tuple[str, str, str], at_ms: int) -> None:
        """Counts a run that has left a saga incomplete."""
        history = self.handlers.get(index) or self._add_handler(index, at_ms)
        history.fine.interval_at(at_ms).flagged += 1
        history.coarse.interval_at(at_ms).flagged += 1

    def usual_step_ms(self, service: str, handler: str, step: str) -> int:
        """Returns the median duration of a handler's step, or 0 if there are no samples.

        If ``step`` is empty, the samples of all the handler's steps are used.
        """
        durations = sorted(
            sample.duration_ms
            for index, history in self.handlers.items()
            if index[:2] == (service, handler)
            for sample in history.steps
            if sample.is_typical and step in ("", sample.name)
        )
        return durations[len(durations) // 2] if durations else 0

    def _add_handler(self, index: tuple[str, str, str], at_ms: int) -> HandlerHistory:
        if len(self.handlers) >= HISTORY_HANDLERS_MAX and at_ms >= self._next_sweep_ms:
            self._drop_expired(at_ms)
        if len(self.handlers) >= HISTORY_HANDLERS_MAX:
            index = OTHERS
        return self.handlers.get(index) or self.handlers.setdefault(index, HandlerHistory())

    def _drop_expired(self, now_ms: int) -> None:
        """Drops the entries that have been unused for a day, such as those of old deployments."""
        self._next_sweep_ms = now_ms + COARSE_MS
        start_ms = now_ms - COARSE_MS * COARSE_COUNT
        self.handlers = {
            index: history
            for index, history in self.handlers.items()
            if any(history.coarse.since(start_ms))
        }

    def forget_examples(self) -> None:
        """Discards the sampled steps and the lists of slowest invocations, but keeps the totals.

        This is needed after an erasure, because step names may contain the erased data.
        """
        for handler in self.handlers.values():
            handler.steps.clear()
            handler.slowest.clear()


def quantile_ms(durations: Sequence[int], quantile: float) -> int:
    """Estimates a quantile from a duration histogram. Returns 0 if the histogram is empty."""
    left = quantile * sum(durations)
    for number, count in enumerate(durations):
        left -= count
        if count and left <= 0:
            return round(2 ** (number / 2)) - 1
    return 0


def _duration(slow: Slow) -> int:
    return slow.duration_ms
