"""Edits of rules: versions, preconditions, patterns."""

import pytest

from perdure.core.errors import Conflict, Unprocessable
from perdure.core.limits import RULES_MAX
from perdure.engine.tables.ruleset import Rule
from perdure.node.ruleset.register import Ruleset
from perdure.node.ruleset.rules import RuleChange, parse_pattern, put_rules, remove_rules


def change(pattern: str, concurrency: int | None = 1, **options: object) -> RuleChange:
    expected = options.pop("expected", None)
    assert expected is None or isinstance(expected, int)
    rule = Rule(concurrency, **options)  # type: ignore[arg-type]
    return RuleChange(pattern=pattern, rule=rule, expected_version=expected)


def test_version_grows_with_the_effect() -> None:
    ruleset = put_rules(Ruleset(version=6), [change("a"), change("b")], 10)
    assert ruleset.rules == {name: Rule(1, version=7, modified_at_ms=10) for name in "ab"}
    same = put_rules(ruleset, [change("a")], 20)
    assert same == ruleset
    described = put_rules(ruleset, [change("a", description="why")], 20)
    assert described.rules["a"] == Rule(1, "why", version=7, modified_at_ms=10)
    changed = put_rules(described, [change("a", 2)], 20)
    assert changed.rules["a"] == Rule(2, version=8, modified_at_ms=20)


def test_expected_version_is_checked() -> None:
    ruleset = put_rules(Ruleset(), [change("a", expected=0)], 1)
    with pytest.raises(Conflict, match="already"):
        put_rules(ruleset, [change("a", expected=0)], 1)
    with pytest.raises(Conflict, match="doesn't exist"):
        put_rules(ruleset, [change("b", expected=1)], 1)
    with pytest.raises(Conflict, match="version 2 was expected"):
        remove_rules(ruleset, [("a", 2)])
    assert remove_rules(ruleset, [("a", 1), ("unknown", 5)]).rules == {}


def test_number_of_rules_is_limited() -> None:
    with pytest.raises(Unprocessable, match="is limited to"):
        put_rules(Ruleset(), [change(str(number)) for number in range(RULES_MAX + 1)], 1)


@pytest.mark.parametrize("text", ["a", "*", "a/*", "*/b.c/-_", " a/b/c/ ", "@a", "@a/*/b"])
def test_patterns_are_cleaned(text: str) -> None:
    assert parse_pattern(text) == text.strip().removesuffix("/")


@pytest.mark.parametrize(
    "text", ["", "/", "a//b", "a*", "a/b/c/d", "a b", "é", "a" * 37, "@", "@*", "a/@b"]
)
def test_malformed_pattern_is_refused(text: str) -> None:
    with pytest.raises(Unprocessable, match="pattern"):
        parse_pattern(text)


@pytest.mark.parametrize(
    "rule",
    [
        Rule(rate=(10_000, 1000), burst=50),
        Rule(rate=(1, 86_400_000)),
        Rule(queue=0, weight=100, idle_ms=1),
    ],
)
def test_values_in_range_are_stored(rule: Rule) -> None:
    (found,) = put_rules(Ruleset(), [RuleChange(pattern="a", rule=rule)], 1).rules.values()
    assert (found.rate, found.burst, found.queue) == (rule.rate, rule.burst, rule.queue)


@pytest.mark.parametrize(
    "rule",
    [
        Rule(rate=(10_001, 1000)),
        Rule(rate=(1, 86_400_001)),
        Rule(rate=(0, 1000)),
        Rule(rate=(1, 0)),
        Rule(burst=2),
        Rule(rate=(1, 1000), burst=0),
        Rule(queue=-1),
        Rule(weight=0),
        Rule(weight=101),
        Rule(idle_ms=0),
    ],
)
def test_value_out_of_range_is_refused(rule: Rule) -> None:
    with pytest.raises(Unprocessable, match="'a'"):
        put_rules(Ruleset(), [RuleChange(pattern="a", rule=rule)], 1)
