"""A service whose steps publish side by side, and say something else in each try."""

import asyncio
import os
import random

from perdure import Service, step, streams

TOKENS = 40

talker = Service("Talker")


@step
async def say(piece: str) -> list[str]:
    said: list[str] = []
    mark = f"{os.getpid()}-{random.randrange(10_000)}"
    async with streams.open(piece=piece) as out:
        for number in range(TOKENS):
            said.append(f"{piece}{number}:{mark}")
            await out.send(said[-1])
            await asyncio.sleep(random.random() / 10)
    return said


@talker.handler
async def talk(pieces: list[str]) -> list[list[str]]:
    return list(await asyncio.gather(*(say(piece) for piece in pieces)))
