"""Tests for spending.py. The limits themselves are tested in ``tests/ai/test_spending.py``."""

import pytest
from pydantic_ai.models.test import TestModel
from spending import answer, support

from perdure.testing import Durable


@pytest.mark.parametrize(("words", "places"), [(800, 1), (2_500, 3)])
def test_tokens_are_paid_after_the_response(durable: Durable, words: int, places: int) -> None:
    assert isinstance(support.model, TestModel), "unset MODEL for the tests"
    run = durable.run(answer, "acme", "why " * words)
    assert run.result == "Because."
    taken = [line for line in run.journal if "perdure.Limits/take" in line]
    assert len(taken) == 1 + places  # one for the request
