"""The handlers of ``handlers.py`` that are compared with Restate's server, written with its SDK."""

import os

import restate

NODE = os.environ["BENCH_NODE"]
bench, counter = restate.Service("Bench"), restate.VirtualObject("Counter")


async def _same(number: int) -> int:
    return number


@bench.handler()
async def steps(ctx: restate.Context, count: int) -> str:
    for number in range(count):
        await ctx.run_typed("same", _same, number=number)
    return NODE


@counter.handler()
async def add(ctx: restate.ObjectContext, amount: int) -> str:
    ctx.set("total", (await ctx.get("total", type_hint=int) or 0) + amount)
    return NODE


@counter.handler()
async def forward(ctx: restate.ObjectContext, key: str) -> str:
    return await ctx.object_call(add, key, 1)


app = restate.app([bench, counter])
