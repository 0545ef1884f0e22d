"""Services that combine futures with asyncio.

Both have the same handlers. ``SuspendingFutures`` has a short inactivity timeout, so that its
invocations suspend while they wait.
"""

import asyncio
from datetime import timedelta
from typing import Any

from tests.compatibility.conformance.perdure.basics import QUICK

from perdure import Call, Handler, Service, TerminalError

# A call that returns ``value`` or fails with ``code`` after ``ms``.
Settled = dict[str, Any]
Settle = Handler[[Settled], Any]


def services(prefix: str) -> list[Any]:
    live = Service(f"{prefix}Futures", retry=QUICK)
    suspending = Service(
        f"{prefix}SuspendingFutures", inactivity_timeout=timedelta(milliseconds=50), retry=QUICK
    )
    for service in (live, suspending):
        settle = _settle(service)
        _first(service, settle)
        _every(service, settle)
    return [live, suspending]


def _settle(service: Service) -> Settle:
    @service.handler
    async def settle(arg: Settled) -> Any:
        await asyncio.sleep(arg["ms"] / 1000)
        if "code" in arg:
            raise TerminalError("settled", code=arg["code"])
        return arg.get("value")

    return settle


async def _outcome(call: Call[Any]) -> dict[str, Any]:
    try:
        return {"value": await call}
    except TerminalError as error:
        return {"code": error.code, "message": error.message}


def _first(service: Service, settle: Settle) -> None:
    @service.handler
    async def race(args: list[Settled]) -> Any:
        done, _ = await asyncio.wait(map(settle, args), return_when=asyncio.FIRST_COMPLETED)
        return await _outcome(done.pop())

    @service.handler(name="any")
    async def any_(args: list[Settled]) -> Any:
        codes: list[int] = []
        for call in asyncio.as_completed([settle(arg) for arg in args]):
            try:
                return {"value": await call}
            except TerminalError as error:
                codes.append(error.code)
        return codes

    @service.handler
    async def with_timeout(arg: dict[str, Any]) -> Any:
        try:
            async with asyncio.timeout(arg["timeout_ms"] / 1000):
                return await _outcome(settle(arg["call"]))
        except TimeoutError:
            return "timeout"

    @service.handler
    async def as_completed(args: list[Settled]) -> list[int]:
        order: list[int] = []

        async def wait(index: int, arg: Settled) -> None:
            await settle(arg)
            order.append(index)

        await asyncio.gather(*(wait(index, arg) for index, arg in enumerate(args)))
        return order


def _every(service: Service, settle: Settle) -> None:
    @service.handler(name="all")
    async def all_(args: list[Settled]) -> Any:
        outcomes = await asyncio.gather(*(_outcome(settle(arg)) for arg in args))
        failed = [each for each in outcomes if "code" in each]
        return failed[0] if failed else {"value": [each["value"] for each in outcomes]}

    @service.handler
    async def all_or_first(args: list[Settled]) -> Any:
        """Waits for the first call, or for all others."""
        first, *others = map(settle, args)
        rest = asyncio.gather(*others)
        await asyncio.wait([first, rest], return_when=asyncio.FIRST_COMPLETED)
        return {"value": first.result() if first.done() else rest.result()}
