"""Rules of pools: scopes, limit keys, and shared pools.

A pattern has as many parts as the pools that it limits, each spelled out or ``*``. Each pool has at
most one rule: the one that spells out the leftmost part in which the matching patterns differ. It
counts even if it sets no limit. So one scope can be freed from ``*``. The first name of a shared
pool, such as ``@openai``, is always spelled out.
"""

from collections.abc import Mapping
from itertools import product

from perdure.engine.tables.invocations import FlowControl
from perdure.engine.tables.pools import innermost_pools, path_of
from perdure.engine.tables.rule_table import RuleTable
from perdure.engine.tables.ruleset import Rule

_FOUND_MAX = 10_000  # pools whose rule is kept in memory


def rule_of(ruleset: RuleTable, pool: bytes) -> tuple[str, Rule] | None:
    """Returns the rule of a pool with its pattern, or None."""
    if not ruleset.rules:
        return None
    cache = ruleset.found_rules
    if pool not in cache:
        if len(cache) >= _FOUND_MAX:
            cache.clear()
        cache[pool] = find_rule(ruleset.rules, pool.decode())
    return cache[pool]


def limit_of(ruleset: RuleTable, pool: bytes) -> int | None:
    """Returns how many invocations may run in a pool, or None if any number may."""
    matched = rule_of(ruleset, pool)
    return matched[1].concurrency if matched is not None else None


def is_rate_limited(ruleset: RuleTable, flow: FlowControl) -> bool:
    """Returns whether any pool of an invocation has a rate limit."""
    return any(has_rate_limit(ruleset, pool) for pool in innermost_pools(flow))


def has_rate_limit(ruleset: RuleTable, pool: str) -> bool:
    """Returns whether a pool, or one that contains it, has a rate limit."""
    matches = (rule_of(ruleset, each) for each in path_of(pool))
    return any(matched is not None and matched[1].rate is not None for matched in matches)


def find_rule(rules: Mapping[str, Rule], pool: str) -> tuple[str, Rule] | None:
    """Returns the rule of a pool among some rules, with its pattern."""
    # Earlier parts change last. So patterns come in the order of their precedence.
    choices = ((part,) if part.startswith("@") else (part, "*") for part in pool.split("/"))
    for parts in product(*choices):
        pattern = "/".join(parts)
        rule = rules.get(pattern)
        if rule is not None and not rule.disabled:
            return pattern, rule
    return None
