"""Handlers that fail until a file named ``repaired`` exists."""

import asyncio
import os
from pathlib import Path

from perdure import Retry, Service, TerminalError, step

post, office = Service("Post"), Service("Office")


def is_broken() -> bool:
    return not Path(os.environ["BOOKINGS_FOLDER"], "repaired").exists()


@post.handler
async def deliver(error: str) -> str:
    if await step(is_broken)():
        raise TerminalError(error)
    return "delivered"


@step
async def await_repair() -> None:
    while is_broken():  # noqa: ASYNC110
        await asyncio.sleep(0.1)


@post.handler
async def weigh() -> None:
    await await_repair()


@post.handler
async def stamp() -> None:
    raise ConnectionError("the printer is offline")


@step(retry=Retry(tries=1))
async def dial(error: str) -> None:
    raise OSError(error)


@office.handler
async def phone(error: str) -> None:
    await dial(error)


@office.handler
async def forward(error: str) -> str:
    return await deliver(error)


@office.handler
async def tolerate(error: str) -> str:
    try:
        return await deliver(error)
    except TerminalError:
        return "kept"
