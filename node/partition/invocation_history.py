"""Numbers, failures and durations of invocations that ended within the last day. Pure.

They are kept in memory, by handler and deployment. Durations are counted in classes, and each class
begins at 1.41 times the one before, so quantiles are about right. If there are many handlers, the
later ones are counted together.

Reading a journal costs more than counting. So only samples show how the time was spent: after each
one, its handler pauses for a time that grows with the journal and the number of handlers.
"""

from array import array
from collections import deque
from collections.abc import Iterator, Sequence
from math import log2

import msgspec

from perdure.core.ids import InvocationId
from perdure.core.limits import HISTORY_SLOWEST_COUNT
from perdure.node.partition.invocation_phases import Step, TimeBreakdown

# Maximum number of handlers with their own history, which takes about 200 KiB each.
HISTORY_HANDLERS_MAX = 60
# Bounds on the samples and the steps that the history stores.
HISTORY_SAMPLES_MAX = 128
HISTORY_STEPS_MAX = 256


FINE_MS, FINE_COUNT = 10_000, 360
"""Steps of the last hour."""

COARSE_MS, COARSE_COUNT = 300_000, 288
"""Steps of the last day."""

_CLASSES = 56
OTHERS = ("", "", "")
"""Stands for all handlers that are counted together."""


class EndedInvocation(msgspec.Struct, frozen=True):
    """An invocation that has ended. ``turn_ms``: the time until its first attempt.

    ``has_failed``: by itself, and not because an operator ended it.
    """

    id: InvocationId
    service: str
    handler: str
    deployment: str
    at_ms: int
    duration_ms: int
    turn_ms: int
    has_failed: bool


class Slow(msgspec.Struct, frozen=True):
    """One of the slowest invocations of a handler."""

    duration_ms: int
    at_ms: int
    id: InvocationId


class Sample(msgspec.Struct, frozen=True):
    """An invocation whose journal was read when it ended."""

    at_ms: int
    duration_ms: int
    spent: TimeBreakdown


class StepSample(msgspec.Struct, frozen=True):
    """A step of such an invocation."""

    at_ms: int
    name: str
    duration_ms: int
    id: InvocationId


class HistoryInterval:
    """The invocations that ended in one interval. ``durations``: their number by class."""

    __slots__ = ("count", "duration_ms", "durations", "failed", "number", "turn_ms")

    def __init__(self, number: int, has_durations: bool) -> None:
        self.number = number
        self.count = self.failed = self.duration_ms = self.turn_ms = 0
        self.durations = array("I", bytes(4 * _CLASSES)) if has_durations else None


class _Ring:
    """The latest steps of one length. A step takes the place of an old one."""

    __slots__ = ("_has_durations", "_length_ms", "_steps")

    def __init__(self, length_ms: int, count: int, has_durations: bool) -> None:
        self._length_ms = length_ms
        self._has_durations = has_durations
        self._steps: list[HistoryInterval | None] = [None] * count

    def add(self, ended: EndedInvocation) -> None:
        number = ended.at_ms // self._length_ms
        index = number % len(self._steps)
        step = self._steps[index]
        if step is None or step.number < number:
            step = self._steps[index] = HistoryInterval(number, self._has_durations)
        step.count += 1
        step.failed += ended.has_failed
        step.duration_ms += ended.duration_ms
        step.turn_ms += ended.turn_ms
        if step.durations is not None:
            step.durations[duration_class(ended.duration_ms)] += 1

    def since(self, start_ms: int) -> Iterator[tuple[int, HistoryInterval]]:
        """Yields the steps that began at a time or later, each with its beginning."""
        for step in self._steps:
            if step is not None and step.number * self._length_ms >= start_ms:
                yield step.number * self._length_ms, step


class HandlerHistory:
    """The invocations of one handler that ended on one deployment."""

    def __init__(self) -> None:
        self.fine = _Ring(FINE_MS, FINE_COUNT, False)
        self.coarse = _Ring(COARSE_MS, COARSE_COUNT, True)
        self.slowest: list[Slow] = []
        self.samples: deque[Sample] = deque(maxlen=HISTORY_SAMPLES_MAX)
        self.steps: deque[StepSample] = deque(maxlen=HISTORY_STEPS_MAX)
        self._sampled_until_ms = 0

    def add(self, ended: EndedInvocation) -> None:
        """Counts an invocation that has ended."""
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
        """Returns whether the journal of an invocation that ends now should be read."""
        return at_ms >= self._sampled_until_ms

    def add_sample(
        self, ended: EndedInvocation, spent: TimeBreakdown, steps: Sequence[Step], pause_ms: int
    ) -> None:
        """Adds how an invocation spent its time. ``pause_ms``: until the next sample is due."""
        self._sampled_until_ms = ended.at_ms + pause_ms
        self.samples.append(Sample(ended.at_ms, ended.duration_ms, spent))
        for step in steps[:HISTORY_STEPS_MAX]:
            duration_ms = step.ended_at_ms - step.began_at_ms
            self.steps.append(StepSample(ended.at_ms, step.name, duration_ms, ended.id))


class InvocationHistory:
    """The history of all handlers since ``since_ms``, when this process started."""

    def __init__(self, since_ms: int) -> None:
        self.since_ms = since_ms
        self.handlers: dict[tuple[str, str, str], HandlerHistory] = {}

    def add(self, ended: EndedInvocation) -> HandlerHistory:
        """Counts an invocation that has ended; returns the history of its handler."""
        index = (ended.service, ended.handler, ended.deployment)
        history = self.handlers.get(index)
        if history is None:
            if len(self.handlers) >= HISTORY_HANDLERS_MAX:
                index = OTHERS
            history = self.handlers.setdefault(index, HandlerHistory())
        history.add(ended)
        return history

    def forget_examples(self) -> None:
        """Drops everything but the numbers, because step names may contain erased data."""
        for handler in self.handlers.values():
            handler.steps.clear()
            handler.slowest.clear()


def duration_class(duration_ms: int) -> int:
    """Returns the class that a duration is counted in."""
    return min(round(2 * log2(duration_ms + 1)), _CLASSES - 1)


def quantile_ms(durations: Sequence[int], quantile: float) -> int:
    """Returns a quantile of durations that were counted by class; 0 if there are none."""
    left = quantile * sum(durations)
    for number, count in enumerate(durations):
        left -= count
        if count and left <= 0:
            return round(2 ** (number / 2)) - 1
    return 0


def _duration(slow: Slow) -> int:
    return slow.duration_ms
