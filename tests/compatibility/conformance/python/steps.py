"""Services with durable steps (``ctx.run``): retries, errors, long journals, changed code."""

import random
from datetime import timedelta
from typing import Any

from restate import Context, RunOptions, Service, TerminalError, gather
from tests.compatibility.conformance.ledger import Ledger
from tests.compatibility.conformance.python.basics import QUICK_RETRIES

_RETRY_INTERVAL = timedelta(milliseconds=10)


def services(prefix: str, ledger: Ledger, version: str) -> list[Any]:
    steps = Service(f"{prefix}Steps", invocation_retry_policy=QUICK_RETRIES)
    _single_steps(steps, ledger)
    _many_steps(steps, ledger)
    _random_values(steps, ledger)
    return [steps, _versioned(prefix, ledger, version)]


def _single_steps(steps: Service, ledger: Ledger) -> None:
    @steps.handler()
    async def once(ctx: Context, arg: dict[str, Any]) -> str:
        def step() -> str:
            ledger.add(arg["key"])
            return str(arg["value"])

        return await ctx.run_typed("once", step)

    @steps.handler()
    async def retried(ctx: Context, arg: dict[str, Any]) -> int:
        def step() -> int:
            attempt = ledger.add(arg["key"])
            if attempt <= arg["times"]:
                raise ValueError(f"attempt {attempt} fails")
            return attempt

        return await ctx.run_typed(
            "retried", step, RunOptions(initial_retry_interval=_RETRY_INTERVAL)
        )

    @steps.handler()
    async def terminal_error(ctx: Context, arg: dict[str, Any]) -> dict[str, Any]:
        def step() -> str:
            ledger.add(arg["key"])
            raise TerminalError(arg["message"], arg["code"])

        try:
            return {"value": await ctx.run_typed("terminal", step)}
        except TerminalError as error:
            return {"code": error.status_code, "message": error.message}

    @steps.handler()
    async def exhausted_retries(ctx: Context, arg: dict[str, Any]) -> dict[str, Any]:
        def step() -> str:
            attempt = ledger.add(arg["key"])
            raise ValueError(f"attempt {attempt} fails")

        options = RunOptions[str](
            max_attempts=arg["max_attempts"],
            initial_retry_interval=_RETRY_INTERVAL,
            retry_interval_factor=1,
        )
        try:
            return {"value": await ctx.run_typed("exhausted", step, options)}
        except TerminalError as error:
            return {"code": error.status_code, "attempts": ledger.count(arg["key"])}


def _many_steps(steps: Service, ledger: Ledger) -> None:
    @steps.handler()
    async def many(ctx: Context, arg: dict[str, Any]) -> int:
        """Runs ``count`` steps of ``size`` characters, fails once, and returns the total size."""
        key = arg["key"]

        def step(index: int) -> str:
            ledger.add(f"{key} step", str(index))
            return f"{index:06d}".ljust(arg["size"], "x")

        total = 0
        for index in range(arg["count"]):
            total += len(await ctx.run_typed(f"step {index}", step, index=index))
        if ledger.add(f"{key} attempt") == 1:
            raise ValueError("the first attempt fails after its last step")
        return total

    @steps.handler()
    async def parallel(ctx: Context, arg: dict[str, Any]) -> list[int]:
        def step(index: int) -> int:
            ledger.add(arg["key"], str(index))
            return index * index

        results = [ctx.run_typed(f"step {i}", step, index=i) for i in range(arg["count"])]
        await gather(*results)
        return [await result for result in results]

    @steps.handler()
    async def changed_code(ctx: Context, key: str) -> str:
        """Sleeps in its second attempt only, so that the journal doesn't match the code."""
        attempt = ledger.add(key)
        if attempt == 2:
            await ctx.sleep(_RETRY_INTERVAL)
        value = await ctx.run_typed("recorded", lambda: f"attempt {attempt}")
        if attempt == 1:
            raise ValueError("the first attempt fails after its step")
        return value


def _random_values(steps: Service, ledger: Ledger) -> None:
    @steps.handler(inactivity_timeout=timedelta(milliseconds=50))
    async def random_values(ctx: Context, key: str) -> str:
        values = f"{ctx.uuid()} {ctx.random().random()} {await ctx.time()}"
        attempt = ledger.add(key, values)
        if attempt == 1:
            raise ValueError("the first attempt fails")
        await ctx.sleep(timedelta(milliseconds=300))
        return values

    @steps.handler()
    async def random_step(ctx: Context, key: str) -> float:
        value = await ctx.run_typed("random", random.random)
        ledger.add(key, str(value))
        await ctx.run_typed("next", lambda: ledger.add(f"{key} next step"))
        if ledger.count(key) == 1:
            raise ValueError("the first attempt fails")
        return value


def _versioned(prefix: str, ledger: Ledger, version: str) -> Service:
    versioned = Service(
        f"{prefix}Versioned",
        inactivity_timeout=timedelta(milliseconds=50),
        invocation_retry_policy=QUICK_RETRIES,
    )

    @versioned.handler()
    async def pinned(ctx: Context, key: str) -> list[str]:
        """Returns the code's version in the first and in the last attempt."""
        first_version = await ctx.run_typed("version", lambda: version)
        awakeable_id, promise = ctx.awakeable(type_hint=str)
        ledger.add(key, awakeable_id)
        await promise
        return [first_version, version]

    return versioned
