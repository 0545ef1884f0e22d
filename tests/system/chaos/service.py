"""The services under test in a chaos run: the interpreter of random programs, and numbers.

Runs in a container of its own as ``python -m tests.system.chaos.service --port N --ledger PATH``. A
``Number`` is both a register and a counter. ``checker/models.go`` defines its operations again,
without the SDK.
"""

from datetime import timedelta
from typing import Any

import restate
from tests.system.process.interpreter import POLICY, cell, flow, runner, serve_with

number = restate.VirtualObject("Number", invocation_retry_policy=POLICY)
proxy = restate.Service("Proxy", invocation_retry_policy=POLICY)
sleeper = restate.Service("Sleeper", invocation_retry_policy=POLICY)


@number.handler("read", kind="shared")
async def read(ctx: restate.ObjectSharedContext, request: dict[str, Any]) -> int:
    return await ctx.get("value", type_hint=int) or 0


@number.handler("write", kind="exclusive")
async def write(ctx: restate.ObjectContext, request: dict[str, Any]) -> int:
    before = await ctx.get("value", type_hint=int) or 0
    ctx.set("value", request["value"])
    return before


@number.handler("swap", kind="exclusive")
async def swap(ctx: restate.ObjectContext, request: dict[str, Any]) -> int:
    if (await ctx.get("value", type_hint=int) or 0) != request["expected"]:
        return 0
    ctx.set("value", request["value"])
    return 1


@number.handler("add", kind="exclusive")
async def add(ctx: restate.ObjectContext, request: dict[str, Any]) -> int:
    total = (await ctx.get("value", type_hint=int) or 0) + int(request["amount"])
    # A step between read and write, so that a crash can happen between them.
    await ctx.run_typed("think", lambda: total)
    ctx.set("value", total)
    return total


@proxy.handler("forward")
async def forward(ctx: restate.Context, call: dict[str, Any]) -> int:
    target = {"read": read, "write": write, "swap": swap, "add": add}[call["handler"]]
    return await ctx.object_call(target, call["key"], call["request"])


@sleeper.handler("sleep")
async def sleep(ctx: restate.Context, seconds: float) -> None:
    await ctx.sleep(timedelta(seconds=seconds))


if __name__ == "__main__":
    serve_with(
        [runner, cell, flow, number, proxy, sleeper], "0.0.0.0", requests_per_connection=1_000_000
    )
