"""Services with steps: retries, errors, long journals, changed code."""

import asyncio
import random
from datetime import timedelta
from typing import Any

from tests.compatibility.conformance.ledger import Ledger
from tests.compatibility.conformance.perdure.basics import QUICK

from perdure import Retry, Service, TerminalError, awakeable, now, rng, step, uuid4

_PATIENT = Retry(first=0.01)


def services(prefix: str, ledger: Ledger, version: str) -> list[Any]:
    steps = Service(f"{prefix}Steps", retry=QUICK)
    _single_steps(steps, ledger)
    _many_steps(steps, ledger)
    _random_values(steps, ledger)
    return [steps, _versioned(prefix, ledger, version)]


def _single_steps(steps: Service, ledger: Ledger) -> None:
    @step
    def add(key: str, value: Any) -> str:
        ledger.add(key)
        return str(value)

    @step(retry=_PATIENT)
    def work_later(key: str, times: int) -> int:
        attempt = ledger.add(key)
        if attempt <= times:
            raise ValueError(f"attempt {attempt} fails")
        return attempt

    @step
    def fail(key: str, message: str, code: int) -> str:
        ledger.add(key)
        raise TerminalError(message, code=code)

    @steps.handler
    async def once(arg: dict[str, Any]) -> str:
        return await add(arg["key"], arg["value"])

    @steps.handler
    async def retried(arg: dict[str, Any]) -> int:
        return await work_later(arg["key"], arg["times"])

    @steps.handler
    async def terminal_error(arg: dict[str, Any]) -> dict[str, Any]:
        try:
            return {"value": await fail(arg["key"], arg["message"], arg["code"])}
        except TerminalError as error:
            return {"code": error.code, "message": error.message}

    @steps.handler
    async def exhausted_retries(arg: dict[str, Any]) -> dict[str, Any]:
        retry = Retry(tries=arg["max_attempts"], first=0.01, factor=1)
        try:
            return {"value": await step(work_later.function, retry=retry)(arg["key"], 1_000)}
        except TerminalError as error:
            return {"code": error.code, "attempts": ledger.count(arg["key"])}


def _many_steps(steps: Service, ledger: Ledger) -> None:
    @step
    def write(key: str, index: int, size: int) -> str:
        ledger.add(f"{key} step", str(index))
        return f"{index:06d}".ljust(size, "x")

    @step
    def square(key: str, index: int) -> int:
        ledger.add(key, str(index))
        return index * index

    @steps.handler
    async def many(arg: dict[str, Any]) -> int:
        """Runs ``count`` steps of ``size`` characters, fails once, and returns the total size."""
        key, total = arg["key"], 0
        for index in range(arg["count"]):
            total += len(await write(key, index, arg["size"]))
        if ledger.add(f"{key} attempt") == 1:
            raise ValueError("the first attempt fails after its last step")
        return total

    @steps.handler
    async def parallel(arg: dict[str, Any]) -> list[int]:
        return await asyncio.gather(*(square(arg["key"], i) for i in range(arg["count"])))

    @steps.handler
    async def changed_code(key: str) -> str:
        """Sleeps in its second attempt only, so that the journal doesn't match the code."""
        attempt = ledger.add(key)
        if attempt == 2:
            await asyncio.sleep(0.01)
        value = await step(lambda: f"attempt {ledger.count(key)}", name="recorded")()
        if attempt == 1:
            raise ValueError("the first attempt fails after its step")
        return value


def _random_values(steps: Service, ledger: Ledger) -> None:
    @steps.handler(inactivity_timeout=timedelta(milliseconds=50))
    async def random_values(key: str) -> str:
        values = f"{uuid4()} {rng().random()} {now()}"
        attempt = ledger.add(key, values)
        if attempt == 1:
            raise ValueError("the first attempt fails")
        await asyncio.sleep(0.3)
        return values

    @steps.handler
    async def random_step(key: str) -> float:
        value = await step(random.random)()
        ledger.add(key, str(value))
        await step(lambda: ledger.add(f"{key} next step"), name="next")()
        if ledger.count(key) == 1:
            raise ValueError("the first attempt fails")
        return value


def _versioned(prefix: str, ledger: Ledger, version: str) -> Service:
    versioned = Service(
        f"{prefix}Versioned", inactivity_timeout=timedelta(milliseconds=50), retry=QUICK
    )

    @versioned.handler
    async def pinned(key: str) -> list[str]:
        """Returns the code's version in the first and in the last attempt."""
        first_version = await step(lambda: version, name="version")()
        hook = awakeable(str)
        ledger.add(key, hook.id)
        await hook
        return [first_version, version]

    return versioned
