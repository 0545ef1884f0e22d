"""Handlers whose failures are archived, expire at once, or are missed deadlines."""

from datetime import timedelta

from perdure import Service, TerminalError, Workflow, awakeable, handler

quotes = Service("Quotes")
codes = Service("Codes", retention=timedelta(seconds=1), journal_retention=timedelta(seconds=1))


class Refund(Workflow):
    @handler
    async def run(self, is_valid: bool) -> None:
        if not is_valid:
            raise TerminalError("the receipt is invalid")

    @handler(shared=True)
    async def progress(self) -> str:
        return "unknown"


@quotes.handler(deadline=timedelta(seconds=1))
async def hurry() -> None:
    await awakeable(str)


@quotes.handler
async def linger() -> None:
    await awakeable(str)


@codes.handler
async def check() -> None:
    raise TerminalError("the code is wrong")
