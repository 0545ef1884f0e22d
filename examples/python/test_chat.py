"""Tests for chat.py with the scripted model."""

import pytest
from chat import Chat, agent, ask_a_person, pay_back
from pydantic_ai.models.function import FunctionModel

from perdure.testing import Durable


@pytest.fixture(autouse=True)
def without_a_key() -> None:
    assert isinstance(agent.model, FunctionModel), "unset MODEL for the tests"


def test_customer_is_remembered(durable: Durable) -> None:
    assert durable.run(Chat("ada").say, "Hello").result == "Hello! That was message 1."
    assert durable.run(Chat("ada").say, "Hello").result == "Hello! That was message 2."
    assert durable.run(Chat("bob").say, "Hello").result == "Hello! That was message 1."


@pytest.mark.parametrize(("decision", "outcome"), [(True, "paid"), (False, "refused")])
def test_person_decides_about_a_refund(durable: Durable, decision: bool, outcome: str) -> None:
    asked, paid = durable.stub(ask_a_person), durable.stub(pay_back)
    run = durable.start(Chat("ada").say, "Please refund order-7")
    durable.advance(days=3)
    assert not run.has_ended

    order, cents, answer = asked.calls[0]
    assert (order, cents) == ("order-7", 990)
    durable.resolve(answer, decision)
    assert run.result == f"Your refund is {outcome}."
    assert len(paid.calls) == decision
