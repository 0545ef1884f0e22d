"""How the admin API writes rules: rates, times, and fields without an effect."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from perdure.admin.api.flow_control.limit_json import (
    LimitRule,
    format_rate,
    listed_rule,
    parse_rate,
    rule_from,
)
from perdure.admin.api.http.json_types import to_document
from perdure.core.errors import Unprocessable
from perdure.engine.tables.ruleset import Rule


@pytest.mark.parametrize(
    ("text", "rate"),
    [
        ("300/1m", (300, 60_000)),
        ("5/s", (5, 1000)),
        (" 1 / day ", (1, 86_400_000)),
        ("7/1m 30s", (7, 90_000)),
        ("7/PT90S", (7, 90_000)),
    ],
)
def test_rates_are_read(text: str, rate: tuple[int, int]) -> None:
    assert parse_rate(text) == rate


@pytest.mark.parametrize("text", ["300", "/s", "-1/s", "1.5/s", "5/", "5/0.1ms", "5/blue", "5//s"])
def test_other_texts_are_refused_with_an_example(text: str) -> None:
    with pytest.raises(Unprocessable, match="300/1m"):
        parse_rate(text)


@given(st.integers(1, 10**9), st.integers(1, 10**10))
def test_rate_that_is_shown_can_be_sent_again(starts: int, period_ms: int) -> None:
    assert parse_rate(format_rate((starts, period_ms))) == (starts, period_ms)


@given(
    st.builds(
        Rule,
        concurrency=st.none() | st.integers(0, 9),
        description=st.none() | st.just("why"),
        disabled=st.booleans(),
        rate=st.none() | st.just((300, 60_000)),
        burst=st.integers(1, 9),
        queue=st.none() | st.integers(0, 9),
        weight=st.integers(1, 9),
        rank=st.none() | st.integers(0, 99),
        idle_ms=st.none() | st.integers(1, 10**6),
    )
)
def test_rule_that_is_listed_can_be_sent_again(rule: Rule) -> None:
    """So pages can change one field of it."""
    document = to_document(listed_rule("acme", rule))
    sent = {name: value for name, value in document.items() if name in LimitRule.__struct_fields__}
    again = rule_from(msgspec.convert(sent, LimitRule))
    assert msgspec.structs.replace(again, version=rule.version) == rule
