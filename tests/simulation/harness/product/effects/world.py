"""The world outside perdure: a supplier's books, and what handlers and operators have witnessed.

The supplier knows nothing of journals. Like a payment provider, it recognizes a repeated request
only by its idempotency key. No two times in the world are equal, so they also establish an order.
"""

import asyncio
from dataclasses import dataclass, field
from math import inf
from typing import Any, NamedTuple

from tests.simulation.harness.product.effects import tree as t
from tests.simulation.harness.product.ledger import Record

from perdure import TerminalError
from perdure.core.clock import Clock

_INSTANT_S = 1e-7


@dataclass
class Work:
    """One attempt of a step. ``outcome`` is "done", or the name of an exception."""

    action: t.Action
    place: str
    key: str
    invocation: str
    began: float
    ended: float = inf
    outcome: str = ""


@dataclass
class Effect:
    """An entry in the supplier's books. A refund covers all earlier bookings of its item."""

    work: Work
    at: float
    refunded: float = inf


class Note(NamedTuple):
    """Something that a handler has observed."""

    at: float
    event: str
    place: str
    detail: Any


@dataclass(eq=False)
class Run:
    """A run of a handler. ``notes`` has the first of each observation, by event and place."""

    invocation: str
    place: str
    part: int  # how often the invocation had continued as new
    began: float
    number: int = 0  # the server's count of earlier runs
    attempts: list[list[Note]] = field(default_factory=list, repr=False)
    notes: dict[tuple[str, str], Note] = field(default_factory=dict, repr=False)

    def when(self, event: str, place: str) -> float:
        """Returns the time of an observation, which is infinite if it wasn't made."""
        return self.notes[event, place].at if (event, place) in self.notes else inf

    def detail(self, event: str, place: str) -> Any:
        return self.notes[event, place].detail if (event, place) in self.notes else None


@dataclass
class Request:
    """A request by a client or operator. Without a ``status``, its outcome is unknown."""

    verb: str
    place: str
    invocation: str
    sent: float
    answered: float = inf
    status: int | None = None
    detail: Any = None
    response: Any = None
    from_failure: bool = False  # for a retry

    @property
    def is_rejected(self) -> bool:
        return self.status is not None and 400 <= self.status < 500


class World:
    """Everything that survives a fault. Invariants see nothing else."""

    def __init__(self, clock: Clock) -> None:
        self.origin_ms = clock.now_ms()
        self.work: list[Work] = []
        self.effects: dict[str, Effect] = {}  # by idempotency key
        self.runs: dict[object, Run] = {}
        self.refund_runs: dict[tuple[str, int], float] = {}  # when each began, by id and number
        self.requests: list[Request] = []
        self.records: dict[str, Record] = {}  # the latest listing
        self.sagas_included_at = inf  # when a bulk retry was told to repeat sagas' work
        self.is_fixed = self.has_faults = False
        self.resumed: set[str] = set()  # the keys of steps that no longer pause
        self.stumbled: set[str] = set()
        self._clock, self._latest = clock, 0.0

    def now(self) -> float:
        elapsed = (self._clock.now_ms() - self.origin_ms) / 1000
        self._latest = max(elapsed, self._latest + _INSTANT_S)
        return self._latest

    def add_run(self, key: object, run: Run) -> Run:
        """Returns the run with this key, and keeps an invocation's runs in the server's order.

        A worker that was frozen can begin a run after its replacement has begun elsewhere.
        """
        if key not in self.runs:
            self.runs[key] = run
            for other_key, other in [*self.runs.items()] if self.has_faults else ():
                if other.invocation == run.invocation and other.number > run.number:
                    self.runs[other_key] = self.runs.pop(other_key)
        return self.runs[key]

    async def serve(
        self, action: t.Action, place: str, step: t.Step, key: str, invocation: str = ""
    ) -> str:
        """Performs one attempt of a step, and returns its key as the confirmation."""
        is_first = all(each.key != key for each in self.work)
        self.work.append(work := Work(action, place, key, invocation, self.now()))
        try:
            if step.failure == "hangs" and is_first:
                await asyncio.sleep(2 * t.STEP_TIMEOUT_S)
            await self._take_time(work, step)
            self._respond(work, step.failure, is_first)
        except BaseException as error:
            work.outcome = type(error).__name__
            raise
        finally:
            work.ended = self.now()
        work.outcome = "done"
        return key

    async def _take_time(self, work: Work, step: t.Step) -> None:
        try:
            if step.seconds:
                await asyncio.sleep(step.seconds)
        except asyncio.CancelledError:
            if step.stop_seconds:
                await asyncio.sleep(step.stop_seconds)
                self._take_effect(work)
            raise

    def _respond(self, work: Work, failure: t.Failure | None, is_first: bool) -> None:
        if failure == "declined" or (failure == "broken" and not self.is_fixed):
            raise TerminalError(f"cannot {work.action} {work.place}", code=422)
        if failure == "down" or (failure == "flaky" and is_first):
            raise OSError(work.place)
        if failure == "pauses" and work.key not in self.resumed:
            raise KeyError(work.place)
        self._take_effect(work)
        if failure == "lost" and is_first:
            raise OSError(work.place)

    def _take_effect(self, work: Work) -> None:
        if work.key in self.effects:
            return
        at = self.now()
        if work.action == "refund":
            for booking in self.bookings(work.place):
                booking.refunded = min(booking.refunded, at)
        self.effects[work.key] = Effect(work, at)

    def bookings(self, item: str | None = None) -> list[Effect]:
        """Returns the bookings of one item or of all, oldest first."""
        booked = (each for each in self.effects.values() if each.work.action == "book")
        return [each for each in booked if item in (None, each.work.place)]

    def format(self) -> str:
        """Returns the history as a table, for people."""
        rows: list[tuple[float, str, str, str, object]] = []
        for work in self.work:
            ending = f"{work.outcome} at {work.ended:.3f}, with the key {work.key[-28:]}"
            rows.append((work.began, work.invocation, f"step {work.action}", work.place, ending))
        for effect in self.effects.values():
            if (work := effect.work).action != "check":
                rows.append((effect.at, work.invocation, work.action.upper(), work.place, None))
        for run in self.runs.values():
            rows += ((at, run.invocation, *rest) for at, *rest in run.notes.values())
        for each in self.requests:
            detail = None if each.verb == "retry" else each.detail  # a whole listing
            result = detail, each.status, each.response
            verb = "continue" if each.from_failure else each.verb
            rows.append((each.sent, each.invocation, f"> {verb}", each.place, result))
        for record in self.records.values():
            rows.append((record.completed, record.id, "listed", record.handler, record.reason))
        return "\n".join(
            f"{at:8.3f}  {id[-6:]:6}  {event:12} {place:14} {'' if detail is None else detail}"
            for at, id, event, place, detail in sorted(rows, key=lambda row: row[0])
        )
