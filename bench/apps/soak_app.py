"""The program of ``bench/soak``: a handler for each way in which an invocation can go."""

import asyncio

from perdure import (
    Object,
    Retry,
    RetryLater,
    Service,
    StepFailed,
    TerminalError,
    handler,
    invocation,
    state,
    step,
)

# Longer than a client retries, but short enough for the tables to reach a steady state early.
RETENTION = {"retention": 180, "journal_retention": 180}

soak = Service("Soak", **RETENTION)
_failed_once = set[str]()


@step
def in_thread(number: int) -> int:
    return number


@step
async def pause(seconds: float) -> None:
    await asyncio.sleep(seconds)


@step(retry=Retry(tries=3, first=0.05))
async def broken() -> None:
    raise ConnectionError("this step always fails")


@step(retry=Retry(tries=1), timeout=0.05)
async def stuck() -> None:
    await asyncio.sleep(60)


@soak.handler
async def steps(count: int) -> None:
    for number in range(count):
        await in_thread(number)


@soak.handler
async def calls(count: int) -> None:
    await asyncio.gather(*(steps(1) for _ in range(count)))


@soak.handler
async def work(seconds: float) -> None:
    await pause(seconds)


@soak.handler
async def sleep(seconds: float) -> None:
    await in_thread(0)
    await asyncio.sleep(seconds)


@soak.handler
async def fail() -> None:
    raise TerminalError("this handler always fails", code=422)


@soak.handler
async def retry() -> None:
    await in_thread(0)
    if invocation().id not in _failed_once:
        _failed_once.add(invocation().id)
        raise RetryLater(0.05)
    _failed_once.remove(invocation().id)


@soak.handler
async def give_up(is_timeout: bool) -> None:
    try:
        await (stuck() if is_timeout else broken())
    except StepFailed as error:
        raise TerminalError(str(error), code=422) from error


class SoakRecent(Object, **RETENTION):
    texts = state(factory=list[str])

    @handler
    async def add(self, text: str) -> None:
        self.texts = [*self.texts[-9:], text]
