"""Decides whether a handler fails clearly more often than usual, and when it has recovered."""

from math import log

import msgspec

TROUBLED_MIN = 5
_SHARE_MIN = 0.05
_FACTOR = 3
# The natural logarithm of how much better the new rate must explain the calls than the usual one.
# Chance has more opportunities with a handler that is known to fail now and then.
_EVIDENCE_MIN, _FALLIBLE_EVIDENCE_MIN = 6.5, 11
# A handler has recovered after enough calls to expect this many failures at its bad rate.
_RECOVERY_FAILURES = 10
# Older calls fade out beyond this number.
_USUAL_CALLS_MAX = 1_000


class Tally(msgspec.Struct, frozen=True):
    """How many calls have failed, kept retrying or been paused, out of how many."""

    troubled: int = 0
    calls: int = 0

    def __add__(self, other: "Tally") -> "Tally":
        return Tally(self.troubled + other.troubled, self.calls + other.calls)

    def limited_to(self, calls_max: int) -> "Tally":
        """Scales the numbers down to at most ``calls_max`` calls."""
        if self.calls <= calls_max:
            return self
        return Tally(round(self.troubled * calls_max / self.calls), calls_max)


def is_suspicious(now: Tally, usual: Tally) -> bool:
    """Returns whether failures have tripled, or successes have fallen to a third."""
    rate = _estimate(usual)
    limit = max(_SHARE_MIN, min(rate * _FACTOR, 1 - (1 - rate) / _FACTOR))
    is_higher = not usual.calls or now.troubled * usual.calls > usual.troubled * now.calls
    return now.troubled > 0 and is_higher and now.troubled >= limit * now.calls


def is_worse(now: Tally, usual: Tally) -> bool:
    """Returns whether calls are suspicious, and too many for that to be chance."""
    if now.troubled < TROUBLED_MIN or not is_suspicious(now, usual):
        return False
    rate = _estimate(usual)
    outcomes = (now.troubled, rate), (now.calls - now.troubled, 1 - rate)
    evidence = sum(count * log(count / now.calls / share) for count, share in outcomes if count)
    return evidence >= (_FALLIBLE_EVIDENCE_MIN if usual.troubled else _EVIDENCE_MIN)


def _estimate(usual: Tally) -> float:
    """Estimates a failure rate. The fewer calls there were, the closer the result is to a half."""
    return (usual.troubled + 0.5) / (usual.calls + 1)


class HandlerRecord(msgspec.Struct, omit_defaults=True):
    """How one handler has fared on one version.

    Calls collect in ``recent`` for as long as they look suspicious, and otherwise move to
    ``usual``. Earlier successes therefore never hide failures, and the rules hold at any traffic.
    """

    usual: Tally = Tally()
    recent: Tally = Tally()
    # True from when ``recent`` is clearly worse until the handler recovers.
    is_failing: bool = False
    # True if these failures began while the version was on trial.
    is_blamed: bool = False
    # While the handler is failing, the latest calls that look normal.
    recovery: Tally = Tally()

    def add(self, new: Tally, baseline: Tally, *, is_on_trial: bool) -> None:
        """Adds the calls since the previous round."""
        if self.is_failing:
            self._add_while_failing(new, baseline)
            return
        if not self.recent.calls:
            self.is_blamed = is_on_trial
        self.recent += new
        if is_worse(self.recent, baseline):
            self.is_failing = True
        elif not is_suspicious(self.recent, baseline):
            self._accept(self.recent)

    def _add_while_failing(self, new: Tally, baseline: Tally) -> None:
        self.recovery += new
        if is_suspicious(self.recovery, baseline):
            self.recent, self.recovery = self.recent + self.recovery, Tally()
            return
        expected = self.recovery.calls * self.recent.troubled / self.recent.calls
        if expected >= min(self.recent.troubled, _RECOVERY_FAILURES):
            self._accept(self.recovery)  # An outage says nothing about the usual rate.

    def _accept(self, calls: Tally) -> None:
        self.usual += calls
        if self.usual.calls >= 2 * _USUAL_CALLS_MAX:
            self.usual = self.usual.limited_to(_USUAL_CALLS_MAX)
        self.recent = self.recovery = Tally()
        self.is_failing = self.is_blamed = False

    @property
    def is_guilty(self) -> bool:
        """Whether the handler is failing, and its version is the likely cause."""
        return self.is_failing and self.is_blamed

    @property
    def baseline(self) -> Tally:
        """What the next version is compared with. It includes an outage that is still going on."""
        if self.is_blamed:
            return self.usual
        return self.recent if self.is_failing else self.usual + self.recent
