"""The services under test, once more with perdure's SDK, for processes that connect to the nodes.

Runs in a container of its own as
``perdure run tests/system/chaos/connected_service.py --connect URL``. They do the same as
``service.py`` and ``tests/system/process/interpreter.py`` do with the official SDK.
"""

import asyncio
import os
import secrets
from datetime import timedelta
from typing import Any

from tests.system.process.ledger import LedgerWriter, Line

from perdure import (
    Object,
    Retry,
    Sent,
    Service,
    TerminalError,
    Workflow,
    awakeable,
    handler,
    invocation,
    promise,
    state,
    step,
)

Document = dict[str, Any]

_RETRY = Retry(first=0.05, longest=0.5)
_UNTIL_IT_WORKS = Retry(on=Exception, first=0.05, longest=0.5)
_ledger = LedgerWriter(os.environ["LEDGER"])
_failed: set[tuple[str, int]] = set()
"""Flaky steps that have failed in this process."""

runner = Service("Runner", retry=_RETRY, inactivity_timeout=timedelta(milliseconds=150))
proxy = Service("Proxy", retry=_RETRY)
sleeper = Service("Sleeper", retry=_RETRY)


@runner.handler(name="run")
async def run_runner(program: Document) -> Document:
    return await Execution(program).run()


@proxy.handler
async def forward(call: Document) -> int:
    return await getattr(Number(call["key"]), call["handler"])(call["request"])


@sleeper.handler
async def sleep(seconds: float) -> None:
    await asyncio.sleep(seconds)


class Cell(Object, retry=_RETRY):
    count = state(0)
    log = state(factory=list[str])

    @handler
    async def run(self, program: Document) -> Document:
        return await Execution(program, self).run()

    @handler(shared=True, lazy_state=True)
    async def read(self) -> Document:
        return {"count": self.count, "log": self.log}


class Flow(Workflow, retry=_RETRY, inactivity_timeout=timedelta(seconds=1)):
    p0 = promise(str)
    p1 = promise(str)

    @handler
    async def run(self, program: Document) -> Document:
        return await Execution(program, self).run()

    @handler
    async def settle(self, settle: Document) -> str:
        await getattr(self, settle["promise"]).resolve(settle["value"])
        return "ok"


class Number(Object, retry=_RETRY):
    value = state(0)

    @handler(shared=True)
    async def read(self, request: Document) -> int:
        return self.value

    @handler
    async def write(self, request: Document) -> int:
        before, self.value = self.value, request["value"]
        return before

    @handler
    async def swap(self, request: Document) -> int:
        if self.value != request["expected"]:
            return 0
        self.value = request["value"]
        return 1

    @handler
    async def add(self, request: Document) -> int:
        total = self.value + int(request["amount"])
        # A step between read and write, so that a crash can happen between them.
        await think(total)
        self.value = total
        return total


@step
async def think(total: int) -> int:
    return total


@step(retry=_UNTIL_IT_WORKS)
async def work(name: str, index: int, is_flaky: bool, invocation_id: str) -> str:
    if is_flaky and (name, index) not in _failed:
        _failed.add((name, index))
        raise ValueError("the first try of a flaky step")
    nonce = secrets.token_hex(8)
    _ledger.append(Line("ran", name, index, nonce, invocation_id))
    return nonce


@step
async def publish(name: str, index: int, awakeable_id: str, invocation_id: str) -> None:
    _ledger.append(Line("wake", name, index, awakeable_id, invocation_id))


class Execution:
    """One attempt to run a program, for a cell or workflow if it has a key."""

    def __init__(self, program: Document, owner: Any = None) -> None:
        self._program = program
        self._owner = owner
        self._name: str = program["name"]
        self._id = invocation().id
        self._sent: dict[int, Sent[Document]] = {}

    async def run(self) -> Document:
        results = [await self._op(index, op) for index, op in enumerate(self._program["ops"])]
        self._note("end", len(results), "-")
        if self._program["failure"]:
            raise TerminalError(self._program["failure"], code=self._program["code"])
        return {"name": self._name, "results": results}

    async def _op(self, index: int, op: Document) -> Any:
        match op["op"]:
            case "step":
                nonce = await work(self._name, index, op["flaky"], self._id)
                self._note("seen", index, nonce)
                return nonce
            case "sleep":
                await asyncio.sleep(op["ms"] / 1000)
                return "slept"
            case "call":
                return await _outcome(_target(op["program"])(op["program"]))
            case "send":
                program = op["program"]
                target = _target(program).using(delay=op["delay_ms"] / 1000)
                self._sent[index] = target.send(program)
                return "sent"
            case "attach":
                return await _outcome(self._sent[op["send"]].result())
            case "both":
                calls = [_target(program)(program) for program in op["programs"]]
                return await asyncio.gather(*map(_outcome, calls))
            case "twice":
                program = op["program"]
                once = _target(program).using(idempotency_key=program["name"])
                return await asyncio.gather(*(_outcome(once(program)) for _ in range(2)))
            case "awakeable":
                hook = awakeable(str)
                await publish(self._name, index, hook.id, self._id)
                return await hook
            case "peek":
                return (await Cell(op["key"]).read())["count"]
            case "run_flow":
                return await _run_flow(op)
            case _:
                return await self._keyed_op(op)

    async def _keyed_op(self, op: Document) -> Any:
        owner = self._owner
        match op["op"]:
            case "increment":
                owner.count += 1
                return owner.count - 1
            case "append":
                owner.log = [*owner.log, op["token"]]
                return "appended"
            case "await_promise":
                return await getattr(owner, op["promise"])
            case _:
                raise TerminalError(f"no such operation: {op}")

    def _note(self, kind: str, index: int, value: str) -> None:
        _ledger.append(Line(kind, self._name, index, value, self._id))


def _target(program: Document) -> Any:
    """Returns the handler that runs a program."""
    match program["service"]:
        case "Runner":
            return run_runner
        case "Cell":
            return Cell(program["key"]).run
        case _:
            return Flow(program["key"]).run


async def _run_flow(op: Document) -> Document:
    program = op["program"]
    flow = Flow(program["key"])
    run = asyncio.ensure_future(_outcome(flow.run(program)))
    settled = [await flow.settle(settle) for settle in op["settles"]]
    return {"run": await run, "settled": settled}


async def _outcome(call: Any) -> Document:
    try:
        return {"returned": await call}
    except TerminalError as error:
        return {"failed": error.message, "code": error.code}
