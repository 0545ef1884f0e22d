"""Handlers whose failures take up a lot of room on a page."""

from perdure import Retry, Service, TerminalError, step

verbose = Service("Verbose")
MESSAGE = "\n".join(f"row {number} has no price in the catalogue" for number in range(200))


@step(retry=Retry(tries=100, first=600))
async def parse() -> None:
    raise ValueError(MESSAGE)


@verbose.handler
async def retry() -> None:
    await parse()


@verbose.handler
async def reject(document: str) -> None:
    raise TerminalError(MESSAGE)


@verbose.handler
async def descend(depth: int) -> None:
    await (descend(depth - 1) if depth else retry())
