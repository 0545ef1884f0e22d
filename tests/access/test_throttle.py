"""Limits of API keys."""

import pytest

from perdure.access.caller import ANONYMOUS, Caller, Limits
from perdure.access.throttle import Throttle
from perdure.core.errors import KeyLimitReached


class MovedClock:
    def __init__(self) -> None:
        self.seconds = 100.0

    def now_ms(self) -> int:
        return round(self.seconds * 1000)

    def monotonic(self) -> float:
        return self.seconds


def test_a_rate_allows_as_many_requests_a_second() -> None:
    clock = MovedClock()
    throttle, caller = Throttle(clock), Caller("key/a", (), Limits(rate=4))
    served = 0
    for _ in range(10 * 20):  # ten seconds, a request each 50 ms
        try:
            throttle.count(caller)
            served += 1
        except KeyLimitReached as refused:
            assert "4 requests per second" in str(refused)
        clock.seconds += 0.05
    assert 40 <= served <= 44
    clock.seconds += 3600
    for _ in range(4):
        throttle.count(caller)
    with pytest.raises(KeyLimitReached):
        throttle.count(caller)
    throttle.count(Caller("key/b", (), Limits(rate=1)))


def test_open_requests_are_counted() -> None:
    throttle, caller = Throttle(MovedClock()), Caller("key/a", (), Limits(at_once=2))
    throttle.begin(caller)
    throttle.begin(caller)
    with pytest.raises(KeyLimitReached, match="2 concurrent requests"):
        throttle.begin(caller)
    throttle.end(caller)
    throttle.begin(caller)


def test_callers_without_limits_are_not_counted() -> None:
    throttle = Throttle(MovedClock())
    for _ in range(1_000):
        throttle.count(ANONYMOUS)
        throttle.begin(ANONYMOUS)
