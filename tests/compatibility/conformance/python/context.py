"""Services that use functions and options of the context that the other services leave out."""

import asyncio
import json
import time
from datetime import timedelta
from typing import Any

from restate import Context, RunOptions, Service, TerminalError
from restate.exceptions import RetryableError
from restate.serde import BytesSerde
from tests.compatibility.conformance.ledger import Ledger
from tests.compatibility.conformance.python.basics import QUICK_RETRIES

_HOUR = timedelta(hours=1)


def services(prefix: str, ledger: Ledger) -> list[Any]:
    service = Service(f"{prefix}Context", invocation_retry_policy=QUICK_RETRIES)
    _requests(service)
    _clients(service, prefix, ledger)
    _steps(service, ledger)
    _signals(service)
    return [service]


async def _outcome(future: Any) -> dict[str, Any]:
    try:
        return {"value": await future}
    except TerminalError as error:
        return {"code": error.status_code, "message": error.message}


def _requests(service: Service) -> None:
    @service.handler()
    async def request(ctx: Context, value: str) -> list[str]:
        found = ctx.request()
        return [found.id, found.body.decode(), found.headers.get("x-custom", ""), value]

    @service.handler()
    async def clock(ctx: Context) -> bool:
        first = await ctx.time()
        await ctx.sleep(timedelta(milliseconds=20), "named sleep")
        await ctx.sleep(timedelta(0))
        return await ctx.time() - first >= 0.02


def _clients(service: Service, prefix: str, ledger: Ledger) -> None:
    @service.handler()
    async def hang(ctx: Context, key: str) -> str:
        ledger.add(key)
        await ctx.sleep(_HOUR)
        return "woke up"

    @service.handler()
    async def typed_calls(ctx: Context, key: str) -> list[Any]:
        greeting = await ctx.generic_call(f"{prefix}Basics", "greet", b'"you"')
        store = f"{prefix}Store"
        first = await ctx.generic_call(store, "add", b"2", key, idempotency_key=key)
        repeated = await ctx.generic_call(store, "add", b"3", key, idempotency_key=key)
        return [greeting.decode().strip('"'), int(first), int(repeated)]

    @service.handler()
    async def typed_sends(ctx: Context, key: str) -> list[Any]:
        store, delay = f"{prefix}Store", timedelta(milliseconds=20)
        sends = [
            ctx.generic_send(store, "add", body, key, send_delay=delay, idempotency_key=key)
            for body in (b"2", b"3")
        ]
        first, repeated = [await send.invocation_id() for send in sends]
        return [first == repeated, await ctx.attach_invocation(first, type_hint=int)]

    @service.handler()
    async def cancel_call(ctx: Context, key: str) -> int:
        call = ctx.service_call(hang, key)
        await call.cancel_invocation()
        return int((await _outcome(call))["code"])

    @service.handler()
    async def cancel_send(ctx: Context, key: str) -> int:
        send = ctx.service_send(hang, key)
        await send.cancel_invocation()
        attached = ctx.attach_invocation(await send.invocation_id(), type_hint=str)
        return int((await _outcome(attached))["code"])

    @service.handler()
    async def attach_failed(ctx: Context, failure: dict[str, Any]) -> dict[str, Any]:
        body = json.dumps(failure).encode()
        send = ctx.generic_send(f"{prefix}Failing", "terminal_error", body)
        return await _outcome(ctx.attach_invocation(await send.invocation_id()))


def _steps(service: Service, ledger: Ledger) -> None:
    @service.handler()
    async def empty_results(ctx: Context) -> list[Any]:
        async def later() -> None:
            return None

        nothing = await ctx.run_typed("nothing", lambda: None)
        awakeable_id, promise = ctx.awakeable()
        ctx.resolve_awakeable(awakeable_id, None)
        return [nothing, await ctx.run_typed("later", later), await promise]

    @service.handler("bytes")
    async def bytes_(ctx: Context, length: int) -> list[int | None]:
        serde = BytesSerde()
        value = await ctx.run_typed("bytes", lambda: b"\xff" * length, RunOptions(serde=serde))
        awakeable_id, promise = ctx.awakeable(serde)
        ctx.resolve_awakeable(awakeable_id, value, serde)
        received = await promise
        return [len(value or b""), received[-1] if received else None]

    @service.handler()
    async def limited_duration(ctx: Context, key: str) -> list[Any]:
        def step() -> str:
            ledger.add(key)
            raise ValueError("never works")

        options = RunOptions[str](
            max_duration=timedelta(milliseconds=100),
            initial_retry_interval=timedelta(milliseconds=30),
            retry_interval_factor=1,
        )
        result = await _outcome(ctx.run_typed("limited", step, options))
        return [result["code"], ledger.count(key) > 1]

    @service.handler()
    async def retry_after(ctx: Context, key: str) -> None:
        if ledger.add(key, str(int(time.time() * 1000))) == 1:
            raise RetryableError("later", retry_after=timedelta(milliseconds=300))

    @service.handler(
        inactivity_timeout=timedelta(milliseconds=50), abort_timeout=timedelta(milliseconds=200)
    )
    async def outlast_abort(ctx: Context, key: str) -> int:
        attempt = ledger.add(key)
        if attempt == 1:
            await asyncio.sleep(1)
        return attempt

    @service.handler()
    async def clean_up(ctx: Context, key: str) -> None:
        try:
            ledger.add(key, ctx.request().id)
            await ctx.sleep(_HOUR)
        except TerminalError:
            await ctx.run_typed("clean up", lambda: ledger.add(f"{key} cleaned up"))
            raise


def _signals(service: Service) -> None:
    @service.handler()
    async def resolve_twice(ctx: Context) -> str:
        awakeable_id, promise = ctx.awakeable(type_hint=str)
        ctx.resolve_awakeable(awakeable_id, "first")
        ctx.resolve_awakeable(awakeable_id, "second")
        ctx.reject_awakeable(awakeable_id, "third")
        return await promise

    @service.handler()
    async def reject_with_code(ctx: Context) -> dict[str, Any]:
        awakeable_id, promise = ctx.awakeable(type_hint=str)
        ctx.reject_awakeable(awakeable_id, "no", 418)
        return await _outcome(promise)

    @service.handler()
    async def signal_self(ctx: Context, values: list[str]) -> list[str]:
        for value in values:
            ctx.resolve_signal(ctx.request().id, "mine", value)
        return [await ctx.signal("mine", type_hint=str) for _ in values]
