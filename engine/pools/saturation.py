"""Finds the pool without room that keeps invocations waiting. For display; ``apply`` asks
``queue.py``."""

from collections.abc import Callable, Mapping
from typing import NamedTuple

from perdure.engine.pools.rates import next_start_ms
from perdure.engine.pools.rules import find_rule
from perdure.engine.tables.pools import Pool
from perdure.engine.tables.ruleset import Rule


class ClosedPool(NamedTuple):
    """A pool that starts nothing now, and the pattern of its rule.

    ``next_at_ms``: when its rate or a hold lets the next invocation start, or 0 if all places are
    taken. A pool that is held back may have no rule, and then no pattern.
    """

    pool: str
    pattern: str
    next_at_ms: int
    is_held: bool = False


def find_closed(
    pool: str, rules: Mapping[str, Rule], row_of: Callable[[bytes], Pool | None], now_ms: int
) -> ClosedPool | None:
    """Returns the first closed pool on the path to ``pool``, from the outermost on, or None."""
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
