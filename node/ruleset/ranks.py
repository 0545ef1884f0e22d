"""Ranks of shared pools: the order in which an invocation enters several of them. Pure.

All invocations enter pools in the same order, so they can't wait for each other in a circle. So a
rank belongs to the pool: all its rules and memberships have the same.
"""

from msgspec.structs import replace

from perdure.core.errors import Unprocessable
from perdure.engine.tables.ruleset import RANK_DEFAULT, ranks_in
from perdure.node.ruleset.register import Ruleset

RANK_MAX = 99


def is_shared(pool: str) -> bool:
    """Returns whether a pool or pattern is that of a shared pool."""
    return pool.startswith("@")


def first_name(pool: str) -> str:
    """Returns the name that a pool begins with."""
    return pool.partition("/")[0]


class Ranks:
    """The ranks of all shared pools while the rules are edited."""

    def __init__(self, ruleset: Ruleset) -> None:
        self._known = ranks_in(ruleset.rules.items(), ruleset.memberships.values())

    def choose(self, pool: str, requested: int | None) -> int | None:
        """Returns the rank for a rule or membership of a pool. ``requested`` is for the whole pool.

        Without it, the pool keeps its rank. Scopes have none.

        Raises:
            Unprocessable: the rank is out of range, or the pool isn't shared.
        """
        if not is_shared(pool):
            if requested is not None:
                raise Unprocessable(f"{pool!r}: only shared pools, such as @openai, have a rank")
            return None
        if requested is None:
            return self._known.setdefault(first_name(pool), RANK_DEFAULT)
        if not 0 <= requested <= RANK_MAX:
            raise Unprocessable(f"{pool!r}: rank must be from 0 to {RANK_MAX}")
        self._known[first_name(pool)] = requested
        return requested

    def settle(self, ruleset: Ruleset) -> Ruleset:
        """Returns the rules in which all rules and memberships have the rank of their pool."""
        known = self._known
        rules, memberships = dict(ruleset.rules), dict(ruleset.memberships)
        for pattern, rule in ruleset.rules.items():
            if is_shared(pattern) and rule.rank != (rank := known[first_name(pattern)]):
                rules[pattern] = replace(rule, rank=rank)
        for key, membership in ruleset.memberships.items():
            if membership.rank != (rank := known[first_name(membership.pool)]):
                memberships[key] = replace(membership, rank=rank)
        return replace(ruleset, rules=rules, memberships=memberships)
