"""A service whose invocations fail, wait or pause on request."""

from datetime import timedelta

import restate

_DELAY = timedelta(milliseconds=10)
_GIVE_UP = restate.InvocationRetryPolicy(
    initial_interval=_DELAY, max_attempts=2, on_max_attempts="kill"
)
_PAUSE = restate.InvocationRetryPolicy(
    initial_interval=_DELAY, max_attempts=2, on_max_attempts="pause"
)

jobs = restate.Service("Jobs")


@jobs.handler()
async def answer(ctx: restate.Context, status: int) -> None:
    if status != 200:
        raise restate.TerminalError("as requested", status_code=status)


@jobs.handler(invocation_retry_policy=_GIVE_UP)
async def give_up(ctx: restate.Context) -> None:
    raise ValueError("never works")


@jobs.handler(invocation_retry_policy=_PAUSE)
async def get_stuck(ctx: restate.Context) -> None:
    raise ValueError("never works")


@jobs.handler(inactivity_timeout=timedelta(0))
async def wait(ctx: restate.Context) -> None:
    await ctx.sleep(timedelta(days=1))


APP = restate.app([jobs])

tasks = restate.VirtualObject("DjangoTask")


@tasks.handler(kind="shared")
async def run(ctx: restate.ObjectSharedContext, status: int) -> None:
    await ctx.service_call(answer, status)


TASKS_APP = restate.app([tasks])
