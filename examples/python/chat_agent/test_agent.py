"""Tests for agent.py with the scripted model. The page is tested in ``tests/system/ui``."""

import agent
import pytest
from agent import Answers, Chat, pay_back
from chat_web import show
from pydantic_ai.models.function import FunctionModel

from perdure import TerminalError
from perdure.testing import Durable


@pytest.fixture(autouse=True)
def without_a_key(monkeypatch: pytest.MonkeyPatch) -> None:
    assert isinstance(agent.agent.model, FunctionModel), "unset MODEL for the tests"
    monkeypatch.setattr(agent, "WORD_S", 0)


def read(durable: Durable) -> list[list[str]]:
    """Returns the texts of the conversation, as its page shows them."""
    messages = [each for turn in durable.run(Chat("ada").read).result for each in show(turn)]
    return [[part["text"] for part in each["parts"] if "text" in part] for each in messages]


def test_person_decides_about_a_refund(durable: Durable) -> None:
    paid = durable.stub(pay_back)
    run = durable.start(Answers("ada").write, "refund order-7")
    durable.advance(days=3)
    assert not run.has_ended
    (question,) = [each for each in run.published if each["type"] == "tool-approval-request"]
    durable.resolve(question["approvalId"], True)
    assert run.result is None
    words = [each["delta"] for each in run.published if each["type"] == "text-delta"]
    assert words == ["Your ", "refund ", "is ", "paid. "]
    assert paid.calls == [("order-7", 990)]


def test_conversation_is_kept(durable: Durable) -> None:
    durable.run(Chat("ada").ask, "1", "Hello")
    durable.run(Chat("ada").ask, "1", "Hello")  # the same message again
    question, answer = read(durable)
    assert question == ["Hello"]
    assert answer[0].startswith("Good tea takes its time. ")


@pytest.mark.parametrize("policy", ["queue", "cancel", "refuse"])
def test_second_message(durable: Durable, policy: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(agent, "SECOND_MESSAGE", policy)
    first = durable.run(Chat("ada").ask, "1", "refund order-7").result  # waits for a person
    second = durable.run(Chat("ada").ask, "2", "Hello")
    texts = read(durable)
    if policy == "refuse":
        with pytest.raises(TerminalError, match="Please wait"):
            _ = second.result
        assert texts == [["refund order-7"]]
    elif policy == "queue":
        assert second.result == first
        assert texts == [["refund order-7"], ["Hello"]]
    else:
        assert second.result != first
        assert texts[:3] == [["refund order-7"], ["This answer wasn't finished."], ["Hello"]]
        assert texts[3][0].startswith("Good tea")
