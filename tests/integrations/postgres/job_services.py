"""A service with many handlers, which append each of their runs to the file in ``$JOB_LOG``."""

import os

import restate

HANDLER_COUNT = 150
jobs = restate.Service("Jobs")


def record(line: str) -> None:
    with open(os.environ["JOB_LOG"], "a") as log:
        log.write(f"{line}\n")


def add_handler(index: int) -> None:
    @jobs.handler(name=f"job{index}")
    async def job(ctx: restate.Context, number: int) -> None:
        record(f"{number} {index} {ctx.request().id}")


for index in range(HANDLER_COUNT):
    add_handler(index)

APP = restate.app([jobs])
