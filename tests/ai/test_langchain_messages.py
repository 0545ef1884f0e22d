"""A handler can take LangChain's messages, which form a discriminated union."""

import pytest
from langchain_core.messages import AIMessage, AnyMessage, HumanMessage

from perdure import TerminalError
from perdure.sdk.serialization.signature import read_signature


def test_messages_keep_their_classes():
    async def reply(messages: list[AnyMessage]) -> None: ...

    decode = read_signature(reply).decode
    payload = b'[{"type": "human", "content": "Hello"}, {"type": "ai", "content": "Hi"}]'
    assert decode(payload) == {"messages": [HumanMessage("Hello"), AIMessage("Hi")]}
    with pytest.raises(TerminalError):
        decode(b'[{"content": "Hello"}]')
