"""Streams a model's answer to any number of browsers as it is generated.

    perdure dev examples/python/tokens.py
    python -m http.server --bind 127.0.0.1 --directory examples/python

Then open http://localhost:8000/tokens.html. Try reloading the page, disconnecting it or restarting
the program in the middle of an answer. The answer resumes without any duplicated text.
"""

import asyncio
from collections.abc import AsyncIterator

from perdure import Service, step, streams

writer = Service("Writer")


async def think(question: str) -> AsyncIterator[str]:
    """Simulates a model. Replace it with a real model's stream."""
    text = f"You ask: {question} There are many answers, and all of them take their time. "
    for word in (text * 3).split():
        await asyncio.sleep(0.05)
        yield f"{word} "


@step
async def answer(question: str) -> str:
    """Calls the model. If the attempt fails, the retry's output replaces this attempt's."""
    text = ""
    async with streams.open(piece="answer") as out:
        async for token in think(question):
            text += token
            await out.send(token)
    return text


@writer.handler
async def write(question: str) -> str:
    return await answer(question)
