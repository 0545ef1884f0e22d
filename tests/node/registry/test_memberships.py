"""Memberships of handlers in shared pools: names, templates, ranks."""

import pytest
from tests.node.registry.builders import member

from perdure.core.errors import NotFound, Unprocessable
from perdure.core.limits import MEMBERSHIPS_MAX
from perdure.engine.tables.ruleset import Rule
from perdure.node.registry.memberships import parse_pool, put_membership, remove_membership
from perdure.node.ruleset.register import Ruleset, with_rows
from perdure.node.ruleset.rules import RuleChange, put_rules


def test_handlers_join_a_shared_pool_once() -> None:
    ruleset = put_membership(Ruleset(), member("Agent/*", "@openai"), 1)
    ruleset = put_membership(
        ruleset, member(" Agent/* ", "@openai/{header:x-tenant}", urgency=0), 2
    )
    (found,) = ruleset.memberships.values()
    assert found == member(
        "Agent/*", "@openai/{header:x-tenant}", urgency=0, rank=50, modified_at_ms=2
    )
    assert put_membership(ruleset, found, 3) is ruleset
    assert remove_membership(ruleset, "Agent/*", "@openai/x").memberships == {}
    with pytest.raises(NotFound):
        remove_membership(ruleset, "Agent/run", "@openai")


def test_partitions_keep_memberships() -> None:
    ruleset = put_membership(Ruleset(version=3), member("*", "@all/{service}"), 1)
    assert with_rows(Ruleset(), 3, ruleset.rows) == ruleset


@pytest.mark.parametrize(
    ("pool", "parts"),
    [("@a", 1), ("@a/{key}", 2), ("@a/{input:/a/b}-x/{service}", 3), ("@a/b/c", 3)],
)
def test_pool_has_up_to_three_parts(pool: str, parts: int) -> None:
    assert len(parse_pool(pool)) == parts


@pytest.mark.parametrize(
    "pool",
    ["", "openai", "@", "@a/", "@a//b", "@a/b/c/d", "@{key}", "@a/{what}", "@a/{key", "@é", "@a b"],
)
def test_malformed_pool_is_refused(pool: str) -> None:
    with pytest.raises(Unprocessable):
        put_membership(Ruleset(), member("*", pool), 1)


def test_unknown_part_is_named_with_one_error_code() -> None:
    with pytest.raises(Unprocessable) as refused:
        parse_pool("@a/{what}")
    assert refused.value.message.startswith("template '{what}'")


@pytest.mark.parametrize("handlers", ["", "/", "a b", "Agent/run/x", "*x", "é"])
def test_malformed_handlers_are_refused(handlers: str) -> None:
    with pytest.raises(Unprocessable, match="not a valid handler pattern"):
        put_membership(Ruleset(), member(handlers, "@a"), 1)


def test_rank_belongs_to_the_whole_pool() -> None:
    ruleset = put_membership(Ruleset(), member("*", "@all", rank=90), 1)
    ruleset = put_rules(ruleset, [RuleChange(pattern="@all/*", rule=Rule(1))], 1)
    assert ruleset.rules["@all/*"].rank == 90
    other = [RuleChange(pattern="@other", rule=Rule(1))]
    ruleset = put_rules(ruleset, [*other, RuleChange(pattern="@all", rule=Rule(1, rank=10))], 2)
    assert {pattern: rule.rank for pattern, rule in ruleset.rules.items()} == {
        "@all/*": 10,
        "@all": 10,
        "@other": 50,
    }
    assert [each.rank for each in ruleset.memberships.values()] == [10]
    ruleset = put_membership(ruleset, member("A/*", "@all", rank=20), 3)
    assert {rule.rank for rule in ruleset.rules.values()} == {20, 50}
    with pytest.raises(Unprocessable, match="only shared pools"):
        put_rules(ruleset, [RuleChange(pattern="all", rule=Rule(1, rank=10))], 1)
    with pytest.raises(Unprocessable, match="from 0 to 99"):
        put_rules(ruleset, [RuleChange(pattern="@new", rule=Rule(1, rank=100))], 1)


@pytest.mark.slow
def test_number_of_memberships_is_limited() -> None:
    ruleset = Ruleset()
    for number in range(MEMBERSHIPS_MAX):
        ruleset = put_membership(ruleset, member(f"S{number}", "@a"), 1)
    with pytest.raises(Unprocessable, match="is limited to"):
        put_membership(ruleset, member("one/more", "@a"), 1)
    assert put_membership(ruleset, member("S1", "@a/b"), 2) != ruleset
