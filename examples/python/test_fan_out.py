"""Tests for fan_out.py."""

import pytest
from fan_out import count_words

from perdure.testing import Durable


@pytest.mark.long
def test_thousand_calls_wake_their_caller_once(
    durable: Durable, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun, function = list[int](), count_words.function
    monkeypatch.setattr(
        count_words, "function", lambda texts: begun.append(len(texts)) or function(texts)
    )
    run = durable.run(count_words, ["one two", "two"] * 500)
    assert run.result == {"one": 500, "two": 1000}
    assert len(begun) <= 3  # the start, the resumption, and the fixture's replay check
