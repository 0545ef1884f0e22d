"""Concurrency limits that stay the same throughout a simulation."""

from collections.abc import Mapping

from perdure.engine.tables.ruleset import Rule, RuleRow
from perdure.node.ruleset.register import Ruleset

LIMITS = {"acme": 3, "acme/a": 1, "acme/b": 2}
REQUESTS = 14


class FixedRules:
    """The rules of the cluster, on each node."""

    ruleset = Ruleset(version=1, rules={pattern: Rule(limit) for pattern, limit in LIMITS.items()})

    async def change(self, edit: object) -> Ruleset:
        raise AssertionError("the rules never change")

    def report_newer(self, version: int, rows: Mapping[str, RuleRow]) -> None:
        raise AssertionError("the rules never change")
