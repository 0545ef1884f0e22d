"""The customers' side of a run: the ledger of side effects, and the questions to be answered."""

from collections import defaultdict

from perdure.core.clock import Clock

TICK_S = 8
_HURRIED_S = 0.05


class World:
    def __init__(self, clock: Clock) -> None:
        self.effects = defaultdict[str, list[str]](list)
        """For each ``order:place``, the idempotency key of every request."""
        self.questions: dict[str, int] = {}
        """The tick in which each awakeable will be resolved."""
        self.refused: set[str] = set()
        self.is_hurried = False
        """Whether the last release is out, so that there is no reason to keep anybody waiting."""
        self._clock, self._origin_ms = clock, clock.now_ms()
        self._lines: list[str] = []

    def now(self) -> float:
        return (self._clock.now_ms() - self._origin_ms) / 1000

    @property
    def tick(self) -> int:
        return int((self.now() + 0.1) // TICK_S)  # timers are rounded

    def seconds_until(self, tick: float) -> float:
        return tick * TICK_S - self.now()

    def duration_of(self, ticks: int) -> float:
        """Returns the length of a handler's wait, which ends when a tick begins."""
        return _HURRIED_S if self.is_hurried else self.seconds_until(self.tick + ticks)

    def perform(self, effect: str, idempotency_key: str) -> None:
        self.effects[effect].append(idempotency_key)
        self.log(f"performed {effect}")

    def log(self, text: str) -> None:
        self._lines.append(f"{self.now():8.3f}  {text}".replace("\n", "\n" + " " * 12))

    def format(self) -> str:
        return "\n".join(self._lines)
