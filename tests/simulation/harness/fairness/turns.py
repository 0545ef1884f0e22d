"""The fairness invariant: a ready job is overtaken only a bounded number of times.

It observes only when steps become ready and start, so it covers every queue on their way.
"""

from collections import Counter
from collections.abc import Callable

from tests.simulation.harness.node.simulated_node import Violation

# A round is one start for each step in the scenario. Queues that take turns can cost a job one
# round. So can a second partition or worker, whose own queue may be shorter, and a job passes
# through several queues.
ROUNDS_MAX = 3


class Starved(Violation):
    """A ready job doesn't get its turn."""


class Turns:
    """Counts how often each waiting job is overtaken by one that became ready after it.

    ``grace_rounds`` is how often a job may retry before it has to give up its slot.
    """

    def __init__(self, now: Callable[[], float], steps: int, grace_rounds: int) -> None:
        self.starts = Counter[str]()
        self._now, self._steps = now, steps
        self._rounds_max = ROUNDS_MAX + grace_rounds
        self._ready_at: dict[str, float] = {}
        self._overtaken = Counter[str]()
        self._worst = 0, ""

    @property
    def rounds(self) -> float:
        """The most rounds that any job has lost in a single wait."""
        return self._worst[0] / self._steps

    def on_ready(self, job: str, delay_s: float = 0) -> None:
        self._ready_at[job] = self._now() + delay_s

    def on_start(self, job: str) -> None:
        self.starts[job] += 1
        del self._overtaken[job]
        ready_at = self._ready_at.pop(job, 0)
        for other, other_ready_at in self._ready_at.items():
            if other_ready_at < ready_at:
                self._overtaken[other] += 1
                self._worst = max(self._worst, (self._overtaken[other], other))

    def check(self) -> None:
        if self.rounds > self._rounds_max:
            count, job = self._worst
            raise Starved(f"{job} was overtaken {count} times")
