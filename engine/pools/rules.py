"""Finds the rule that applies to a scope, limit key or shared pool.

A rule selects pools with a pattern such as ``acme/*``. Each segment is either a literal or ``*``,
which matches exactly one segment of the pool's name. A pattern for a shared pool must start with a
literal, such as ``@openai``.

If several patterns match, they are compared from left to right, and a literal beats ``*``. For
example, ``acme/*`` wins over ``*/growth``. The winning rule applies even if it sets no limit, so a
single scope can be exempted from a ``*`` rule.
"""

from collections.abc import Mapping
from itertools import product

from perdure.engine.tables.invocations import FlowControl
from perdure.engine.tables.pools import innermost_pools, path_of
from perdure.engine.tables.rule_table import RuleTable
from perdure.engine.tables.ruleset import Rule

_FOUND_MAX = 10_000  # The maximum number of cached lookups.


def rule_of(ruleset: RuleTable, pool: bytes) -> tuple[str, Rule] | None:
    """Returns the pattern and rule that apply to a pool, or None. The result is cached."""
    if not ruleset.rules:
        return None
    cache = ruleset.found_rules
    if pool not in cache:
        if len(cache) >= _FOUND_MAX:
            cache.clear()
        cache[pool] = find_rule(ruleset.rules, pool.decode())
    return cache[pool]


def limit_of(ruleset: RuleTable, pool: bytes) -> int | None:
    """Returns a pool's concurrency limit, or None if it is unlimited."""
    matched = rule_of(ruleset, pool)
    return matched[1].concurrency if matched is not None else None


def is_rate_limited(ruleset: RuleTable, flow: FlowControl) -> bool:
    """Returns whether any of an invocation's pools has a rate limit."""
    return any(has_rate_limit(ruleset, pool) for pool in innermost_pools(flow))


def has_rate_limit(ruleset: RuleTable, pool: str) -> bool:
    """Returns whether a pool or any of its ancestors has a rate limit."""
    matches = (rule_of(ruleset, each) for each in path_of(pool))
    return any(matched is not None and matched[1].rate is not None for matched in matches)


def find_rule(rules: Mapping[str, Rule], pool: str) -> tuple[str, Rule] | None:
    """Finds the most specific rule that matches a pool.

    Returns ``(pattern, rule)``, or None if nothing matches. Disabled rules are skipped.
    """
    # ``product`` varies the last segment fastest, which yields patterns in order of precedence.
    choices = ((part,) if part.startswith("@") else (part, "*") for part in pool.split("/"))
    for parts in product(*choices):
        pattern = "/".join(parts)
        rule = rules.get(pattern)
        if rule is not None and not rule.disabled:
            return pattern, rule
    return None
