"""Services that wait for sleeps, awakeables and signals.

Both have the same handlers. ``Suspending`` has a short inactivity timeout, so that its invocations
suspend while they wait.
"""

import asyncio
from datetime import timedelta
from typing import Any

from tests.compatibility.conformance.ledger import Ledger
from tests.compatibility.conformance.perdure.basics import QUICK

import perdure
from perdure import Service, TerminalError, awakeable, invocation, reject, resolve, running


def services(prefix: str, ledger: Ledger) -> list[Any]:
    waiting = Service(f"{prefix}Waiting", retry=QUICK)
    suspending = Service(
        f"{prefix}Suspending", inactivity_timeout=timedelta(milliseconds=50), retry=QUICK
    )
    for service in (waiting, suspending):
        _sleeps(service, ledger)
        _awakeables(service, ledger)
        _signals(service, ledger)
    return [waiting, suspending]


def _sleeps(service: Service, ledger: Ledger) -> None:
    @service.handler
    async def sleep(arg: dict[str, Any]) -> str:
        ledger.add(arg["key"])
        await asyncio.sleep(arg["ms"] / 1000)
        return "slept"

    @service.handler
    async def race(arg: dict[str, Any]) -> str:
        hook = awakeable(str)
        ledger.add(arg["key"], hook.id)
        try:
            async with asyncio.timeout(arg["ms"] / 1000):
                return await hook
        except TimeoutError:
            return "timeout"

    @service.handler
    async def two_awakeables(key: str) -> list[str]:
        first, second = awakeable(str), awakeable(str)
        ledger.add(key, f"{first.id} {second.id}")
        return await asyncio.gather(first, second)


def _awakeables(service: Service, ledger: Ledger) -> None:
    @service.handler(name="awakeable")
    async def awakeable_(key: str) -> dict[str, Any]:
        hook = awakeable(object)
        ledger.add(key, hook.id)
        try:
            return {"value": await hook}
        except TerminalError as error:
            return {"code": error.code, "message": error.message}

    @service.handler(name="resolve")
    async def resolve_(arg: dict[str, Any]) -> None:
        resolve(arg["id"], arg["value"])

    @service.handler(name="reject")
    async def reject_(arg: dict[str, Any]) -> None:
        reject(arg["id"], arg["reason"])


def _signals(service: Service, ledger: Ledger) -> None:
    @service.handler
    async def signal(arg: dict[str, Any]) -> list[Any]:
        """Waits for ``times`` signals of the same name."""
        ledger.add(arg["key"], invocation().id)
        results: list[Any] = []
        for _ in range(arg["times"]):
            try:
                results.append(await perdure.signal(arg["name"], object))
            except TerminalError as error:
                results.append(f"{error.code} {error.message}")
        return results

    @service.handler
    async def resolve_signal(arg: dict[str, Any]) -> None:
        await running(arg["id"]).signal(arg["name"], arg["value"])

    @service.handler
    async def reject_signal(arg: dict[str, Any]) -> None:
        await running(arg["id"]).reject_signal(arg["name"], arg["reason"])
