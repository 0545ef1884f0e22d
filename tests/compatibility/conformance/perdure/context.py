"""Services that use functions and options of the SDK that the other services leave out."""

import asyncio
import time
from datetime import timedelta
from threading import Event
from typing import Any

from tests.compatibility.conformance.ledger import Ledger
from tests.compatibility.conformance.perdure.basics import QUICK
from tests.compatibility.conformance.perdure.calls import Others

from perdure import (
    Retry,
    RetryLater,
    Sent,
    Service,
    TerminalError,
    awakeable,
    invocation,
    now,
    reject,
    resolve,
    running,
    signal,
    step,
)

_HOUR_S = 3600


def services(prefix: str, ledger: Ledger) -> list[Any]:
    service = Service(f"{prefix}Context", retry=QUICK)
    others = Others(prefix)
    _requests(service)
    _calls(service, others)
    _cancelled_calls(service, ledger)
    _steps(service)
    _retries(service, ledger)
    _signals(service)
    return [service]


def _requests(service: Service) -> None:
    @service.handler
    async def request(body: bytes) -> list[str]:
        found = invocation()
        text = body.decode()
        return [found.id, text, found.headers.get("x-custom", ""), text.strip('"')]

    @service.handler
    async def clock() -> bool:
        first = now()
        await asyncio.sleep(0.02)
        await asyncio.sleep(0)
        return now() - first >= timedelta(milliseconds=20)


def _calls(service: Service, others: Others) -> None:
    @service.handler
    async def typed_calls(key: str) -> list[Any]:
        add = others.store(key).add.using(idempotency_key=key)
        greeting = await others.greet("you")
        return [greeting, await add(2), await add(3)]

    @service.handler
    async def typed_sends(key: str) -> list[Any]:
        add = others.store(key).add.using(idempotency_key=key, delay=0.02)
        first, repeated = add.send(2), add.send(3)
        return [await first.id() == await repeated.id(), await first.result()]

    @service.handler
    async def attach_failed(failure: dict[str, Any]) -> dict[str, Any]:
        return await _failure(others.terminal_error.send(failure))


async def _failure(sent: Sent[Any]) -> dict[str, Any]:
    try:
        await sent.result()
    except TerminalError as error:
        return {"code": error.code, "message": error.message}
    return {}


def _cancelled_calls(service: Service, ledger: Ledger) -> None:
    @service.handler
    async def hang(key: str) -> str:
        ledger.add(key)
        await asyncio.sleep(_HOUR_S)
        return "woke up"

    @service.handler
    async def cancel_call(key: str) -> int:
        call = hang(key)
        call.cancel()
        try:
            await call
        except asyncio.CancelledError:
            return 409
        return 200

    @service.handler
    async def cancel_send(key: str) -> int:
        sent = hang.send(key)
        await sent.cancel()
        return int((await _failure(sent))["code"])


def _steps(service: Service) -> None:
    @step
    def nothing() -> None: ...

    @step
    async def nothing_later() -> None: ...

    @step(name="bytes")
    def many_bytes(length: int) -> bytes:
        return b"\xff" * length

    @service.handler
    async def empty_results() -> list[Any]:
        hook = awakeable(object)
        resolve(hook.id, None)
        return [await nothing(), await nothing_later(), await hook]

    @service.handler(name="bytes")
    async def bytes_(length: int) -> list[int]:
        hook = awakeable(bytes)
        value = await many_bytes(length)
        resolve(hook.id, value)
        return [len(value), (await hook)[-1]]


def _retries(service: Service, ledger: Ledger) -> None:
    @step(retry=Retry(tries=3, first=0.03, factor=1))
    def fail(key: str) -> str:
        ledger.add(key)
        raise ValueError("never works")

    @step
    def note(entry: str) -> None:
        ledger.add(entry)

    @service.handler
    async def limited_duration(key: str) -> list[Any]:
        try:
            await fail(key)
        except TerminalError as error:
            return [error.code, ledger.count(key) > 1]
        return []

    @service.handler
    async def retry_after(key: str) -> None:
        with asyncio.get_running_loop().hidden():  # each attempt needs its own reading
            now_ms = int(time.time() * 1000)
        if ledger.add(key, str(now_ms)) == 1:
            raise RetryLater(0.3)

    @service.handler(
        inactivity_timeout=timedelta(milliseconds=50), abort_timeout=timedelta(milliseconds=200)
    )
    async def outlast_abort(key: str) -> int:
        attempt = ledger.add(key)
        if attempt == 1:
            _stand_still()
        return attempt

    @service.handler
    async def clean_up(key: str) -> None:
        try:
            ledger.add(key, invocation().id)
            await asyncio.sleep(_HOUR_S)
        except asyncio.CancelledError:
            await note(f"{key} cleaned up")
            raise


def _stand_still() -> None:
    """Stops the whole process for a moment, so that it can't respond to an abort."""
    Event().wait(1)


def _signals(service: Service) -> None:
    @service.handler
    async def resolve_twice() -> str:
        hook = awakeable(str)
        resolve(hook.id, "first")
        resolve(hook.id, "second")
        reject(hook.id, "third")
        return await hook

    @service.handler
    async def reject_with_code() -> dict[str, Any]:
        hook = awakeable(str)
        reject(hook.id, TerminalError("no", code=418))
        try:
            return {"value": await hook}
        except TerminalError as error:
            return {"code": error.code, "message": error.message}

    @service.handler
    async def signal_self(values: list[str]) -> list[str]:
        this = running(invocation().id)
        for value in values:
            await this.signal("mine", value)
        return [await signal("mine", str) for _ in values]
