"""Rates of pools, by the generic cell rate algorithm. Pure.

A pool stores one number: the time in which all its starts so far would fit if they were spaced
evenly. The next start may come ``burst - 1`` intervals before that time. Records have a time in
milliseconds, so all starts of a millisecond count as one moment.
"""

from perdure.engine.tables.ruleset import Rule


def next_start_ms(arrival_us: int, rule: Rule) -> int:
    """Returns the time from which on the pool may start another invocation."""
    return (arrival_us - (rule.burst - 1) * _interval_us(rule)) // 1000


def after_start(arrival_us: int, rule: Rule, now_ms: int) -> int:
    """Returns the pool's number after an invocation has started."""
    return max(arrival_us, now_ms * 1000) + _interval_us(rule)


def latest_arrival_us(arrival_us: int, rule: Rule, now_ms: int) -> int:
    """Returns the pool's number after a change of its rule, so that no earlier rate delays it."""
    return min(arrival_us, now_ms * 1000 + rule.burst * _interval_us(rule))


def _interval_us(rule: Rule) -> int:
    if rule.rate is None:
        return 0
    starts, period_ms = rule.rate
    return -(-period_ms * 1000 // starts)  # rounded up, so that the rate is never exceeded
