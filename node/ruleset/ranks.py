"""Keeps the ranks of shared pools consistent.

An invocation that needs several shared pools acquires their slots in *rank* order. As with locks, a
single global order prevents deadlocks. Each pool must therefore have the same rank in all of its
rules and memberships.
"""

from msgspec.structs import replace

from perdure.core.errors import Unprocessable
from perdure.engine.tables.ruleset import RANK_DEFAULT, ranks_in
from perdure.node.ruleset.register import Ruleset

RANK_MAX = 99


def is_shared(pool: str) -> bool:
    """Returns whether a pool name or pattern refers to a shared pool."""
    return pool.startswith("@")


def first_name(pool: str) -> str:
    """Returns the first component of a pool name, such as ``@openai`` for ``@openai/acme``."""
    return pool.partition("/")[0]


class Ranks:
    """Tracks the rank of each shared pool during an edit of the ruleset."""

    def __init__(self, ruleset: Ruleset) -> None:
        self._known = ranks_in(ruleset.rules.items(), ruleset.memberships.values())

    def choose(self, pool: str, requested: int | None) -> int | None:
        """Chooses the rank to store in a pool's rule or membership.

        ``requested`` becomes the rank of the whole pool. If no rank is requested, the pool keeps
        its current rank or gets the default. Returns None if the pool isn't shared.

        Raises:
            Unprocessable: ``requested`` is out of range, or is given for a pool that isn't shared.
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
        """Returns a copy of ``ruleset`` with the chosen ranks applied.

        In the copy, all rules and memberships of a pool have the same rank.
        """
        known = self._known
        rules, memberships = dict(ruleset.rules), dict(ruleset.memberships)
        for pattern, rule in ruleset.rules.items():
            if is_shared(pattern) and rule.rank != (rank := known[first_name(pattern)]):
                rules[pattern] = replace(rule, rank=rank)
        for key, membership in ruleset.memberships.items():
            if membership.rank != (rank := known[first_name(membership.pool)]):
                memberships[key] = replace(membership, rank=rank)
        return replace(ruleset, rules=rules, memberships=memberships)
