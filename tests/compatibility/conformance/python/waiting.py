"""Services that wait for sleeps, awakeables and signals.

Both have the same handlers. ``Suspending`` has a short inactivity timeout, so that its invocations
suspend while they wait.
"""

from datetime import timedelta
from typing import Any

from restate import Context, Service, TerminalError, gather, select
from restate.serde import JsonSerde
from tests.compatibility.conformance.ledger import Ledger
from tests.compatibility.conformance.python.basics import QUICK_RETRIES


def services(prefix: str, ledger: Ledger) -> list[Any]:
    waiting = Service(f"{prefix}Waiting", invocation_retry_policy=QUICK_RETRIES)
    suspending = Service(
        f"{prefix}Suspending",
        inactivity_timeout=timedelta(milliseconds=50),
        invocation_retry_policy=QUICK_RETRIES,
    )
    for service in (waiting, suspending):
        _sleeps(service, ledger)
        _awakeables(service, ledger)
        _signals(service, ledger)
    return [waiting, suspending]


def _sleeps(service: Service, ledger: Ledger) -> None:
    @service.handler()
    async def sleep(ctx: Context, arg: dict[str, Any]) -> str:
        ledger.add(arg["key"])
        await ctx.sleep(timedelta(milliseconds=arg["ms"]))
        return "slept"

    @service.handler()
    async def race(ctx: Context, arg: dict[str, Any]) -> str:
        awakeable_id, promise = ctx.awakeable(type_hint=str)
        ledger.add(arg["key"], awakeable_id)
        timeout = ctx.sleep(timedelta(milliseconds=arg["ms"]))
        match await select(value=promise, timeout=timeout):
            case ["value", value]:
                return str(value)
            case _:
                return "timeout"

    @service.handler()
    async def two_awakeables(ctx: Context, key: str) -> list[str]:
        first_id, first = ctx.awakeable(type_hint=str)
        second_id, second = ctx.awakeable(type_hint=str)
        ledger.add(key, f"{first_id} {second_id}")
        await gather(first, second)
        return [await first, await second]


def _awakeables(service: Service, ledger: Ledger) -> None:
    @service.handler()
    async def awakeable(ctx: Context, key: str) -> dict[str, Any]:
        awakeable_id, promise = ctx.awakeable(JsonSerde[Any]())
        ledger.add(key, awakeable_id)
        try:
            return {"value": await promise}
        except TerminalError as error:
            return {"code": error.status_code, "message": error.message}

    @service.handler()
    async def resolve(ctx: Context, arg: dict[str, Any]) -> None:
        ctx.resolve_awakeable(arg["id"], arg["value"])

    @service.handler()
    async def reject(ctx: Context, arg: dict[str, Any]) -> None:
        ctx.reject_awakeable(arg["id"], arg["reason"])


def _signals(service: Service, ledger: Ledger) -> None:
    @service.handler()
    async def signal(ctx: Context, arg: dict[str, Any]) -> list[Any]:
        """Waits for ``times`` signals of the same name."""
        ledger.add(arg["key"], ctx.request().id)
        results: list[Any] = []
        for _ in range(arg["times"]):
            try:
                results.append(await ctx.signal(arg["name"]))
            except TerminalError as error:
                results.append(f"{error.status_code} {error.message}")
        return results

    @service.handler()
    async def resolve_signal(ctx: Context, arg: dict[str, Any]) -> None:
        ctx.resolve_signal(arg["id"], arg["name"], arg["value"])

    @service.handler()
    async def reject_signal(ctx: Context, arg: dict[str, Any]) -> None:
        ctx.reject_signal(arg["id"], arg["name"], arg["reason"])
