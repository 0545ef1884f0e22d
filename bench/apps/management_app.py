"""The program of ``bench/management.py``: one handler that uses all management features.

Each step counts its executions in the shared file ``BENCH_MARKS``, in one byte per episode.
"""

import asyncio
import mmap
import os
from contextvars import ContextVar
from functools import cache

import perdure
from perdure import TerminalError, continue_as_new, label, now, signal, step

PREPARE, TRANSCRIBE, RELEASE, BROKEN = range(4)
"""The rows of the shared file. ``BROKEN`` makes an episode's last step fail."""
CONCURRENCY = 100
SECRET = "confidential-transcript"

codec = perdure.AesGcmCodec({"bench": "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY="})
tenant = perdure.propagate(ContextVar("tenant", default=""))
account = ContextVar("account", default="")
media = perdure.Service("Media")


@cache
def marks() -> mmap.mmap:
    with open(os.environ["BENCH_MARKS"], "r+b") as file:
        return mmap.mmap(file.fileno(), 0)


@perdure.handler_middleware
def set_account(attempt: perdure.Attempt):
    account.set(tenant.get())
    yield


def execute(row: int, number: int, customer: str) -> str:
    if account.get() != customer:
        raise TerminalError(f"the step ran for {account.get()!r} instead of {customer!r}")
    marks()[4 * number + row] += 1
    return f"{SECRET} {number}"


@step(thread=False)
def prepare(number: int, customer: str) -> str:
    return execute(PREPARE, number, customer)


@step(thread=False)
def transcribe(number: int, customer: str) -> str:
    return execute(TRANSCRIBE, number, customer)


@step(thread=False)
def release(number: int, customer: str) -> str:
    text = execute(RELEASE, number, customer)
    if marks()[4 * number + BROKEN]:
        raise TerminalError(text)
    return text


@media.handler(
    labels={"customer": "{input:/customer}", "show": "{input:/show}"},
    unique="{input:/number}",
    pools=[perdure.Pool("media", concurrency=CONCURRENCY)],
    deadline=86_400,
    inactivity_timeout=0.1,  # a waiting attempt keeps its place in the pool until it is suspended
)
async def publish(number: int, customer: str, show: str, text: str, wake_at: float = 0) -> str:
    if text == SECRET:
        continue_as_new(number, customer, show, await prepare(number, customer), wake_at)
    await transcribe(number, customer)
    if wake_at:
        label(stage="embargo")
        await asyncio.sleep(max(0, wake_at - now().timestamp()))
    else:
        label(stage="approval")
        await signal("approved", str)
    label(stage="release")
    return await release(number, customer)


app = perdure.App(media, codec=codec)
