"""A stream consumer that archives new messages: ``perdure dev examples/python/archive.py``.

The handler is called whenever a chat has new messages. It resumes at its last offset, even after a
failure:

perdure streams subscriptions create archive 'chat/*' --to service://Archive/take
curl -X PUT localhost:8080/perdure/streams/chat/42 --json '["hello", "world"]'
"""

import asyncio
import json
from typing import Any
from urllib.request import urlopen

from perdure import Service, step

STREAMS = "http://localhost:8080/perdure/streams"

archive = Service("Archive")


@step
async def read(path: str, offset: str) -> list[Any]:
    """Returns the messages of a stream after an offset."""

    def fetch() -> bytes:
        with urlopen(f"{STREAMS}/{path}?offset={offset}") as response:
            text: bytes = response.read()
            return text

    return list(json.loads(await asyncio.to_thread(fetch)))


@step
async def store(chat: str, messages: list[Any]) -> None:
    """A real application would write to its database here."""
    print(f"{chat}: {messages}")


@archive.handler
async def take(notice: dict[str, Any]) -> None:
    """Receives the chats that have new messages. The subscription advances when it returns."""
    for stream in notice["streams"]:
        messages = await read(stream["path"], stream["acked_offset"])
        await store(stream["path"], messages)
