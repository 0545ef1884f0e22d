"""Services that combine futures.

Both have the same handlers. ``SuspendingFutures`` has a short inactivity timeout, so that its
invocations suspend while they wait.
"""

import json
from datetime import timedelta
from typing import Any

from restate import (
    Context,
    RestateDurableFuture,
    Service,
    TerminalError,
    as_completed,
    gather,
    select,
    wait_completed,
)
from tests.compatibility.conformance.python.basics import QUICK_RETRIES

# A call that returns ``value`` or fails with ``code`` after ``ms``.
Settled = dict[str, Any]
Pending = RestateDurableFuture[bytes]


def services(prefix: str) -> list[Any]:
    live = Service(f"{prefix}Futures", invocation_retry_policy=QUICK_RETRIES)
    suspending = Service(
        f"{prefix}SuspendingFutures",
        inactivity_timeout=timedelta(milliseconds=50),
        invocation_retry_policy=QUICK_RETRIES,
    )
    for service in (live, suspending):
        _settle(service)
        _first(service)
        _every(service)
    return [live, suspending]


def _calls(ctx: Context, service: Service, args: list[Settled]) -> list[Pending]:
    return [ctx.generic_call(service.name, "settle", json.dumps(arg).encode()) for arg in args]


async def _outcome(future: Pending) -> dict[str, Any]:
    try:
        return {"value": json.loads(await future)}
    except TerminalError as error:
        return {"code": error.status_code, "message": error.message}


def _settle(service: Service) -> None:
    @service.handler()
    async def settle(ctx: Context, arg: Settled) -> Any:
        await ctx.sleep(timedelta(milliseconds=arg["ms"]))
        if "code" in arg:
            raise TerminalError("settled", arg["code"])
        return arg.get("value")


def _first(service: Service) -> None:
    @service.handler()
    async def race(ctx: Context, args: list[Settled]) -> Any:
        calls = {f"call{index}": call for index, call in enumerate(_calls(ctx, service, args))}
        try:
            return {"value": json.loads((await select(**calls))[1])}
        except TerminalError as error:
            return {"code": error.status_code, "message": error.message}

    @service.handler("any")
    async def any_(ctx: Context, args: list[Settled]) -> Any:
        codes: list[int] = []
        async for call in as_completed(*_calls(ctx, service, args)):
            outcome = await _outcome(call)
            if "value" in outcome:
                return outcome
            codes.append(outcome["code"])
        return codes

    @service.handler()
    async def with_timeout(ctx: Context, arg: dict[str, Any]) -> Any:
        (call,) = _calls(ctx, service, [arg["call"]])
        timeout = ctx.sleep(timedelta(milliseconds=arg["timeout_ms"]))
        await wait_completed(call, timeout)
        return await _outcome(call) if call.is_completed() else "timeout"

    @service.handler("as_completed")
    async def as_completed_(ctx: Context, args: list[Settled]) -> list[int]:
        calls = _calls(ctx, service, args)
        return [calls.index(call) async for call in as_completed(*calls)]


def _every(service: Service) -> None:
    @service.handler("all")
    async def all_(ctx: Context, args: list[Settled]) -> Any:
        calls = _calls(ctx, service, args)
        await gather(*calls)
        outcomes = [await _outcome(call) for call in calls]
        failed = [each for each in outcomes if "code" in each]
        return failed[0] if failed else {"value": [each["value"] for each in outcomes]}

    @service.handler()
    async def all_or_first(ctx: Context, args: list[Settled]) -> Any:
        """Waits for the first call, or for all others."""
        first, *others = _calls(ctx, service, args)
        async for call in as_completed(first, *others):
            if call is first:
                return await _outcome(first)
            if all(other.is_completed() for other in others):
                return {"value": [json.loads(await other) for other in others]}
        return None
