"""Whatever callers send and operators write: only the listed errors come of it."""

from contextlib import suppress
from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st

from perdure.access.access_file import parse_access
from perdure.access.rules import RuleText, find_grants, has_claim, read_rules
from perdure.access.tokens import check_claims, read_unchecked
from perdure.core.errors import CredentialsRefused, InvalidConfiguration, NoRuleFits

SCALARS = (
    st.none() | st.booleans() | st.integers() | st.just(10**400) | st.floats() | st.text(max_size=5)
)
NAMES = st.sampled_from(["groups", "scope", "sub", "exp", "aud", "iss", "nbf"])
VALUES = st.recursive(
    SCALARS, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(NAMES, inner, max_size=3)
)
CLAIMS = st.dictionaries(NAMES, VALUES, max_size=4)


@given(st.text(max_size=60) | st.tuples(*[st.text(max_size=20)] * 3).map(".".join))
@settings(max_examples=60)
def test_any_token(token: str) -> None:
    with suppress(CredentialsRefused):
        read_unchecked(token)


@given(CLAIMS)
@settings(max_examples=60)
def test_any_claims(claims: dict[str, Any]) -> None:
    with suppress(CredentialsRefused):
        check_claims({**claims, "iss": "i", "aud": "a"}, "i", "a", 0.0)


@given(CLAIMS, CLAIMS)
@settings(max_examples=60)
def test_any_rule(when: dict[str, Any], claims: dict[str, Any]) -> None:
    """A rule that fits has each of its conditions in the claims."""
    try:
        rules = read_rules([RuleText(when=when, role="viewer")])
    except ValueError:
        return
    with suppress(NoRuleFits):
        assert find_grants(rules, claims, "x")
        assert when.keys() <= claims.keys()
    assert all(has_claim(when, name, wanted) for name, wanted in when.items())


@given(
    st.sampled_from(["issuers.a", "certificates", "proxy", "keys.a", "doors"]),
    st.sampled_from(["url", "audience", "rules", "jwks-url", "user-header", "digest", "admin"]),
    st.sampled_from(["1", '"x"', '"https://["', "[]", "[{}]", "{}", "nan", "1979-05-27", '"open"']),
)
def test_any_access_file(table: str, key: str, value: str) -> None:
    with suppress(InvalidConfiguration):
        parse_access(f"[{table}]\n{key} = {value}", "access.toml")
