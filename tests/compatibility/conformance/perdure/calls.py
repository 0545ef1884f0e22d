"""Services whose handlers call, attach to and cancel other invocations."""

import asyncio
from datetime import timedelta
from typing import Any

from tests.compatibility.conformance.ledger import Ledger
from tests.compatibility.conformance.perdure.basics import QUICK

from perdure import Object, Service, TerminalError, awakeable, handler, invocation, running


class Others:
    """The suite's other services, as their callers declare them."""

    def __init__(self, prefix: str) -> None:
        basics = Service(f"{prefix}Basics", elsewhere=True)
        failing = Service(f"{prefix}Failing", elsewhere=True)
        steps = Service(f"{prefix}Steps", elsewhere=True)

        @basics.handler
        async def greet(name: str) -> str: ...  # type: ignore[empty-body]

        @basics.handler
        async def headers() -> dict[str, str]: ...  # type: ignore[empty-body]

        @failing.handler
        async def terminal_error(failure: dict[str, Any]) -> None: ...

        @steps.handler
        async def once(arg: dict[str, Any]) -> str: ...  # type: ignore[empty-body]

        class Store(Object, name=f"{prefix}Store", elsewhere=True):
            @handler
            async def add(self, amount: int) -> int: ...  # type: ignore[empty-body]

        class Queue(Object, name=f"{prefix}Queue", elsewhere=True):
            @handler
            async def process(self, label: str) -> int: ...  # type: ignore[empty-body]

        class Approval(Object, name=f"{prefix}Workflow", elsewhere=True):
            @handler
            async def run(self, value: str) -> str: ...  # type: ignore[empty-body]

        self.greet, self.headers, self.terminal_error, self.once = (
            greet,
            headers,
            terminal_error,
            once,
        )
        self.store, self.queue, self.approval = Store, Queue, Approval


def services(prefix: str, ledger: Ledger) -> list[Any]:
    calls = Service(f"{prefix}Calls", retry=QUICK)
    others = Others(prefix)
    _calls(calls, others)
    _sends(calls, others)
    _invocation_ids(calls)
    return [calls, _cancellation(prefix, ledger)]


def _calls(calls: Service, others: Others) -> None:
    @calls.handler
    async def call_service(name: str) -> str:
        return await others.greet(name)

    @calls.handler
    async def call_object(arg: dict[str, Any]) -> int:
        return await others.store(arg["key"]).add(arg["amount"])

    @calls.handler
    async def call_in_scope(arg: dict[str, Any]) -> int:
        add = others.store(arg["key"]).add.using(scope=arg["scope"], limit_key=arg["limit_key"])
        return await add(arg["amount"])

    @calls.handler
    async def call_failing(failure: dict[str, Any]) -> dict[str, Any]:
        try:
            await others.terminal_error(failure)
        except TerminalError as error:
            return {"code": error.code, "message": error.message}
        return {}

    @calls.handler
    async def call_twice(arg: dict[str, Any]) -> list[str]:
        """Makes two calls with the same idempotency key and different bodies."""
        once = others.once.using(idempotency_key=arg["idempotency_key"])
        return [
            await once({"key": arg["key"], "value": "first"}),
            await once({"key": arg["key"], "value": "second"}),
        ]

    @calls.handler
    async def fan_out(arg: dict[str, Any]) -> int:
        keys = [f"{arg['key']}-{index}" for index in range(arg["count"])]
        return sum(await asyncio.gather(*(others.store(key).add(1) for key in keys)))

    @calls.handler
    async def call_with_headers(headers: dict[str, str]) -> dict[str, str]:
        return await others.headers.using(headers=headers)()


def _sends(calls: Service, others: Others) -> None:
    @calls.handler
    async def send(arg: dict[str, Any]) -> str:
        add = others.store(arg["key"]).add.using(delay=arg["delay_ms"] / 1000)
        return await add.send(arg["amount"]).id()

    @calls.handler
    async def send_in_order(arg: dict[str, Any]) -> None:
        for index in range(arg["count"]):
            others.queue(arg["key"]).process.send(f"{index:03d}")

    @calls.handler
    async def call_workflow(arg: dict[str, Any]) -> dict[str, Any]:
        """Calls a workflow's run handler, which fails if the workflow has already started."""
        try:
            return {"value": await others.approval(arg["key"]).run(arg["value"])}
        except TerminalError as error:
            return {"code": error.code}


def _invocation_ids(calls: Service) -> None:
    @calls.handler
    async def attach(invocation_id: str) -> dict[str, Any]:
        try:
            return {"value": await running(invocation_id).result()}
        except TerminalError as error:
            return {"code": error.code}

    @calls.handler
    async def cancel(invocation_id: str) -> None:
        await running(invocation_id).cancel()


def _cancellation(prefix: str, ledger: Ledger) -> Service:
    cancellation = Service(
        f"{prefix}Cancellation", inactivity_timeout=timedelta(milliseconds=50), retry=QUICK
    )

    @cancellation.handler
    async def callee(key: str) -> str:
        hook = awakeable(str)
        ledger.add(f"{key} callee", f"{invocation().id} {hook.id}")
        try:
            return await hook
        except asyncio.CancelledError:
            ledger.add(f"{key} callee failed", "409")
            raise

    @cancellation.handler
    async def caller(key: str) -> str:
        try:
            return await callee(key)
        except (TerminalError, asyncio.CancelledError):
            ledger.add(f"{key} caller failed", "409")
            raise

    @cancellation.handler
    async def catch_cancellation(key: str) -> str:
        """Catches a cancellation and continues with a second awakeable."""
        first = awakeable(str)
        ledger.add(key, first.id)
        try:
            return await first
        except asyncio.CancelledError:
            second = awakeable(str)
            ledger.add(key, second.id)
            return f"409 {await second}"

    return cancellation
