"""Finds the pool that is blocking an invocation.

The result is for display only. Scheduling decisions are made in ``queue.py``.
"""

from collections.abc import Callable, Mapping
from typing import NamedTuple

from perdure.engine.pools.rates import next_start_ms
from perdure.engine.pools.rules import find_rule
from perdure.engine.tables.pools import Pool
from perdure.engine.tables.ruleset import Rule


class ClosedPool(NamedTuple):
    """A pool that can't start any invocations at the moment."""

    pool: str
    # The pattern of the pool's rule. It is empty for a pool that is on hold but has no rule.
    pattern: str
    # When the rate limit or hold allows the next start, or 0 if all slots are in use.
    next_at_ms: int
    is_held: bool = False


def find_closed(
    pool: str, rules: Mapping[str, Rule], row_of: Callable[[bytes], Pool | None], now_ms: int
) -> ClosedPool | None:
    """Returns the outermost pool that blocks new invocations in ``pool``, or None.

    Checks whether ``pool`` or one of its ancestors is full, at its rate limit or on hold.
    ``row_of(name)`` must return a pool's current state.
    """
    parts = pool.split("/")
    for length in range(1, len(parts) + 1):
        name = "/".join(parts[:length])
        matched, row = find_rule(rules, name), row_of(name.encode())
        if row is not None and row.held_until_ms:
            pattern = matched[0] if matched is not None else ""
            return ClosedPool(name, pattern, row.held_until_ms, is_held=True)
        if matched is None or row is None:
            continue
        pattern, rule = matched
        if rule.concurrency is not None and row.usage >= rule.concurrency:
            return ClosedPool(name, pattern, 0)
        if rule.rate is not None and (at_ms := next_start_ms(row.arrival_us, rule)) > now_ms:
            return ClosedPool(name, pattern, at_ms)
    return None
