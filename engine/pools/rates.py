"""Rate limiting with the generic cell rate algorithm (GCRA).

A pool stores a single number, its *theoretical arrival time* (``arrival_us``). This is when the
next start would be due if all starts were evenly spaced. A start may occur up to ``rule.burst - 1``
intervals earlier. Log records have millisecond timestamps, so starts within one millisecond count
as simultaneous.
"""

from perdure.engine.tables.ruleset import Rule


def next_start_ms(arrival_us: int, rule: Rule) -> int:
    """Returns the earliest time at which the pool may start another invocation."""
    return (arrival_us - (rule.burst - 1) * _interval_us(rule)) // 1000


def after_start(arrival_us: int, rule: Rule, now_ms: int) -> int:
    """Charges one start to a rate limit, and returns the new value of ``arrival_us``."""
    return max(arrival_us, now_ms * 1000) + _interval_us(rule)


def is_forgotten(started_at_ms: int, rule: Rule, now_ms: int) -> bool:
    """Returns whether a start is too old to count against the rate limit any longer."""
    return (now_ms - started_at_ms) * 1000 >= rule.burst * _interval_us(rule)


def latest_arrival_us(arrival_us: int, rule: Rule, now_ms: int) -> int:
    """Caps ``arrival_us`` so that the next start is at most one interval away.

    This is needed when a rate limit changes, because a slower previous rate may have pushed
    ``arrival_us`` far into the future.
    """
    return min(arrival_us, now_ms * 1000 + rule.burst * _interval_us(rule))


def _interval_us(rule: Rule) -> int:
    if rule.rate is None:
        return 0
    starts, period_ms = rule.rate
    return -(-period_ms * 1000 // starts)  # rounded up, so that the rate is never exceeded
