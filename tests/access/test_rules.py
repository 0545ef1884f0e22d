"""Rules that turn claims into grants."""

from typing import Any

import pytest

from perdure.access.permissions import Permission
from perdure.access.rules import RuleText, find_grants, read_rules
from perdure.core.errors import NoRuleFits


def granted(when: dict[str, Any], claims: dict[str, Any]) -> bool:
    rules = read_rules([RuleText(when=when, role="viewer")])
    try:
        (grant,) = find_grants(rules, claims, "oidc/corp/alice")
    except NoRuleFits:
        return False
    return Permission.LOOK in grant.all_permissions()


@pytest.mark.parametrize(
    ("when", "claims", "fits"),
    [
        ({"groups": "shop"}, {"groups": "shop"}, True),
        ({"groups": "shop"}, {"groups": ["team", "shop"]}, True),
        ({"groups": "shop"}, {"groups": ["shops"]}, False),
        ({"groups": "shop"}, {"groups": "shopping"}, False),
        ({"groups": "shop"}, {"roles": "shop"}, False),
        ({"groups": "shop"}, {"groups": None}, False),
        ({"groups": "shop", "mfa": True}, {"groups": ["shop"], "mfa": True}, True),
        ({"groups": "shop", "mfa": True}, {"groups": ["shop"], "mfa": 1}, False),
        ({"groups": "shop", "mfa": True}, {"groups": ["shop"], "mfa": "true"}, False),
        ({"level": 2}, {"level": 2}, True),
        ({"scope": "calls"}, {"scope": "openid calls"}, True),
        ({"scope": "call"}, {"scope": "openid calls"}, False),
        ({"name": "Ada"}, {"name": "Ada Lovelace"}, False),
        (
            {"kubernetes.io": {"namespace": "shop"}},
            {"kubernetes.io": {"namespace": "shop", "pod": {"name": "a"}}},
            True,
        ),
        ({"kubernetes.io": {"namespace": "shop"}}, {"kubernetes.io": "shop"}, False),
    ],
)
def test_conditions(when: dict[str, Any], claims: dict[str, Any], fits: bool) -> None:
    assert granted(when, claims) == fits


def test_grants_of_all_fitting_rules_add_up() -> None:
    rules = read_rules(
        [
            RuleText(when={"groups": "a"}, role="viewer"),
            RuleText(when={"groups": "b"}, role="caller", services=["Shop"]),
            RuleText(when={"groups": "c"}, role="admin"),
        ]
    )
    found = find_grants(rules, {"groups": ["b", "a"]}, "alice")
    assert [grant.role for grant in found] == ["viewer", "caller"]


def test_refusal_names_claims_and_no_values() -> None:
    rules = read_rules([RuleText(when={"groups": "secret-project", "team": "x"}, role="admin")])
    with pytest.raises(NoRuleFits) as refused:
        find_grants(rules, {"groups": "private"}, "oidc/corp/alice")
    message = refused.value.message
    assert "groups, team" in message and "team is missing" in message
    assert "secret-project" not in message and "private" not in message


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (RuleText(when={}, role="viewer"), "match every caller"),
        (RuleText(when={"a": {}}, role="viewer"), "when.a is empty"),
        (RuleText(when={"a": ["x", "y"]}, role="viewer"), "one rule for each"),
        (RuleText(when={"a": ""}, role="viewer"), "must be a string"),
        (RuleText(when={"a": "x"}), "specify a role"),
        (RuleText(when={"a": "x"}, role="root"), "'root' is not a valid role"),
    ],
)
def test_unclear_rules_are_refused(text: RuleText, words: str) -> None:
    with pytest.raises(ValueError, match=words):
        read_rules([text])
