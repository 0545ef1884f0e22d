"""Services whose handlers call, attach to and cancel other invocations."""

import json
from datetime import timedelta
from typing import Any

from restate import Context, Service, TerminalError, gather
from tests.compatibility.conformance.ledger import Ledger
from tests.compatibility.conformance.python.basics import QUICK_RETRIES


def services(prefix: str, ledger: Ledger) -> list[Any]:
    calls = Service(f"{prefix}Calls", invocation_retry_policy=QUICK_RETRIES)
    _calls(calls, prefix)
    _sends(calls, prefix)
    _invocation_ids(calls)
    return [calls, _cancellation(prefix, ledger)]


async def _call(
    ctx: Context, service: str, handler: str, arg: object = None, key: str | None = None
) -> Any:
    result = await ctx.generic_call(service, handler, json.dumps(arg).encode(), key)
    return json.loads(result) if result else None


def _calls(calls: Service, prefix: str) -> None:
    @calls.handler()
    async def call_service(ctx: Context, name: str) -> str:
        return str(await _call(ctx, f"{prefix}Basics", "greet", name))

    @calls.handler()
    async def call_object(ctx: Context, arg: dict[str, Any]) -> int:
        return int(await _call(ctx, f"{prefix}Store", "add", arg["amount"], arg["key"]))

    @calls.handler()
    async def call_failing(ctx: Context, failure: dict[str, Any]) -> dict[str, Any]:
        try:
            await _call(ctx, f"{prefix}Failing", "terminal_error", failure)
        except TerminalError as error:
            return {"code": error.status_code, "message": error.message}
        return {}

    @calls.handler()
    async def call_twice(ctx: Context, arg: dict[str, Any]) -> list[str]:
        """Makes two calls with the same idempotency key and different bodies."""
        results: list[str] = []
        for value in ("first", "second"):
            body = json.dumps({"key": arg["key"], "value": value}).encode()
            result = await ctx.generic_call(
                f"{prefix}Steps", "once", body, idempotency_key=arg["idempotency_key"]
            )
            results.append(json.loads(result))
        return results

    @calls.handler()
    async def fan_out(ctx: Context, arg: dict[str, Any]) -> int:
        pending = [
            ctx.generic_call(f"{prefix}Store", "add", b"1", f"{arg['key']}-{index}")
            for index in range(arg["count"])
        ]
        await gather(*pending)
        return sum([json.loads(await call) for call in pending])

    @calls.handler()
    async def call_in_scope(ctx: Context, arg: dict[str, Any]) -> int:
        body = json.dumps(arg["amount"]).encode()
        options = {"scope": arg["scope"], "limit_key": arg["limit_key"]}
        result = await ctx.generic_call(f"{prefix}Store", "add", body, arg["key"], **options)
        return int(json.loads(result))

    @calls.handler()
    async def call_with_headers(ctx: Context, headers: dict[str, str]) -> dict[str, str]:
        result = await ctx.generic_call(f"{prefix}Basics", "headers", b"", headers=headers)
        return dict(json.loads(result))


def _sends(calls: Service, prefix: str) -> None:
    @calls.handler()
    async def send(ctx: Context, arg: dict[str, Any]) -> str:
        delay = timedelta(milliseconds=arg["delay_ms"]) if arg["delay_ms"] else None
        body = json.dumps(arg["amount"]).encode()
        handle = ctx.generic_send(f"{prefix}Store", "add", body, arg["key"], send_delay=delay)
        return await handle.invocation_id()

    @calls.handler()
    async def send_in_order(ctx: Context, arg: dict[str, Any]) -> None:
        for index in range(arg["count"]):
            body = json.dumps(f"{index:03d}").encode()
            ctx.generic_send(f"{prefix}Queue", "process", body, arg["key"])

    @calls.handler()
    async def call_workflow(ctx: Context, arg: dict[str, Any]) -> dict[str, Any]:
        """Calls a workflow's run handler, which fails if the workflow has already started."""
        try:
            result = await _call(ctx, f"{prefix}Workflow", "run", arg["value"], arg["key"])
        except TerminalError as error:
            return {"code": error.status_code}
        return {"value": result}


def _invocation_ids(calls: Service) -> None:
    @calls.handler()
    async def attach(ctx: Context, invocation_id: str) -> dict[str, Any]:
        try:
            return {"value": await ctx.attach_invocation(invocation_id)}
        except TerminalError as error:
            return {"code": error.status_code}

    @calls.handler()
    async def cancel(ctx: Context, invocation_id: str) -> None:
        ctx.cancel_invocation(invocation_id)


def _cancellation(prefix: str, ledger: Ledger) -> Service:
    cancellation = Service(
        f"{prefix}Cancellation",
        inactivity_timeout=timedelta(milliseconds=50),
        invocation_retry_policy=QUICK_RETRIES,
    )

    @cancellation.handler()
    async def callee(ctx: Context, key: str) -> str:
        awakeable_id, promise = ctx.awakeable(type_hint=str)
        ledger.add(f"{key} callee", f"{ctx.request().id} {awakeable_id}")
        try:
            return await promise
        except TerminalError as error:
            ledger.add(f"{key} callee failed", str(error.status_code))
            raise

    @cancellation.handler()
    async def caller(ctx: Context, key: str) -> str:
        try:
            return await ctx.service_call(callee, key)
        except TerminalError as error:
            ledger.add(f"{key} caller failed", str(error.status_code))
            raise

    @cancellation.handler()
    async def catch_cancellation(ctx: Context, key: str) -> str:
        """Catches a cancellation and continues with a second awakeable."""
        first_id, first = ctx.awakeable(type_hint=str)
        ledger.add(key, first_id)
        try:
            return await first
        except TerminalError as error:
            second_id, second = ctx.awakeable(type_hint=str)
            ledger.add(key, second_id)
            return f"{error.status_code} {await second}"

    return cancellation
