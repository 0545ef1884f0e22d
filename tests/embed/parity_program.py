"""The handlers of ``test_fixture_parity.py``. Each exists in an async and a synchronous version."""

import asyncio
import os
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal

import perdure
from perdure import Retry, StepFailed, TerminalError, Unique, continue_as_new, state, sync

QUICK = Retry(tries=2, first=0.01)
TOO_LARGE = 33 * 1024 * 1024


@dataclass
class Order:
    total: Decimal
    placed_at: datetime
    items: tuple[str, ...]
    tags: set[int]


ORDER = Order(Decimal("9.90"), datetime(2030, 1, 2, tzinfo=UTC), ("tea",), {1})


@sync.step(retry=QUICK, final=(KeyError,))
def work(kind: str) -> str:
    match kind:
        case "terminal":
            raise TerminalError("declined", code=402)
        case "final":
            raise KeyError("card")
        case "failing":
            raise OSError("down")
        case "large":
            return "x" * TOO_LARGE
    return f"{kind} in attempt {perdure.current_step().attempt}"


@sync.step(retry=QUICK, timeout=0.05)
async def stall() -> str:
    await asyncio.sleep(60)
    return "late"


@sync.step(process=True)
def is_other_process(pid: int) -> bool:
    return os.getpid() != pid


@sync.step
def read_pid() -> int:
    return os.getpid()


class Log(perdure.Object, name="ParityLog", elsewhere=True):
    lines = state(factory=list[str])

    @perdure.handler
    async def add(self, line: str) -> None:
        self.lines = [*self.lines, line]

    @perdure.handler(shared=True)
    async def read(self) -> list[str]:
        return self.lines


class Async:
    service = perdure.Service("AsyncParity", elsewhere=True)

    @service.handler
    async def echo(order: Order) -> Order:
        return order

    @service.handler
    async def perform(kind: str) -> str:
        return await (stall.start() if kind == "stalled" else work.start(kind))

    @service.handler
    async def recover() -> str:
        try:
            return await work.start("failing")
        except StepFailed as error:
            return f"{error} from {error.__cause__!r}"

    @service.handler(retry=QUICK)
    async def crash() -> None:
        raise ValueError("bug")

    @service.handler
    async def isolate() -> bool:
        return await is_other_process.start(await read_pid.start())

    @service.handler(unique=Unique("{input:/key}"))
    async def receive(key: str, note: str = "") -> int:
        return await perdure.signal("paid", int)

    @service.handler
    async def ask(key: str) -> int:
        answer = perdure.awakeable(int)
        await Log(key).add(answer.id)
        return await answer

    @service.handler
    async def book(key: str) -> None:
        async with perdure.Saga() as saga:
            saga.undo(Log(key).add, "undone")
            await Log(key).add("booked")
            await perdure.signal("paid", int)

    @service.handler
    async def count_down(left: int, total: int) -> int:
        if left:
            continue_as_new(left - 1, total + left)
        return total

    @service.handler(private=True)
    async def secret() -> str:
        return "secret"

    @service.handler
    async def reveal() -> str:
        return await Async.secret()

    class Counter(perdure.Object, name="AsyncCounter", elsewhere=True):
        count = state(0)

        @perdure.handler
        async def add(self, amount: int) -> int:
            self.count += amount
            if amount < 0:
                raise TerminalError("negative")
            return self.count

    class Review(perdure.Workflow, name="AsyncReview", elsewhere=True):
        verdict = perdure.promise(str)

        @perdure.handler
        async def run(self) -> str:
            return await self.verdict

        @perdure.handler
        async def decide(self, verdict: str) -> None:
            await self.verdict.resolve(verdict)

    class Build(perdure.Workflow, name="AsyncBuild", elsewhere=True, reusable=True):
        @perdure.handler
        async def run(self, kind: str) -> str:
            return await work.start(kind)

    class Deploy(perdure.Workflow, name="AsyncDeploy", elsewhere=True, retention=0):
        @perdure.handler
        async def run(self, kind: str) -> str:
            return await work.start(kind)


class Sync:
    service = sync.Service("SyncParity", elsewhere=True)

    @service.handler
    def echo(order: Order) -> Order:
        return order

    @service.handler
    def perform(kind: str) -> str:
        return stall() if kind == "stalled" else work(kind)

    @service.handler
    def recover() -> str:
        try:
            return work("failing")
        except StepFailed as error:
            return f"{error} from {error.__cause__!r}"

    @service.handler(retry=QUICK)
    def crash() -> None:
        raise ValueError("bug")

    @service.handler
    def isolate() -> bool:
        return is_other_process(read_pid())

    @service.handler(unique=Unique("{input:/key}"))
    def receive(key: str, note: str = "") -> int:
        return sync.signal("paid", int)

    @service.handler
    def ask(key: str) -> int:
        answer = sync.awakeable(int)
        sync.wait(Log(key).add(answer.id))
        return answer.result()

    @service.handler
    def book(key: str) -> None:
        with sync.Saga() as saga:
            saga.undo(Log(key).add, "undone")
            sync.wait(Log(key).add("booked"))
            sync.signal("paid", int)

    @service.handler
    def count_down(left: int, total: int) -> int:
        if left:
            continue_as_new(left - 1, total + left)
        return total

    @service.handler(private=True)
    def secret() -> str:
        return "secret"

    @service.handler
    def reveal() -> str:
        return Sync.secret()

    class Counter(sync.Object, name="SyncCounter", elsewhere=True):
        count = state(0)

        @sync.handler
        def add(self, amount: int) -> int:
            self.count += amount
            if amount < 0:
                raise TerminalError("negative")
            return self.count

    class Review(sync.Workflow, name="SyncReview", elsewhere=True):
        verdict = sync.promise(str)

        @sync.handler
        def run(self) -> str:
            return self.verdict.result()

        @sync.handler
        def decide(self, verdict: str) -> None:
            self.verdict.resolve(verdict)

    class Build(sync.Workflow, name="SyncBuild", elsewhere=True, reusable=True):
        @sync.handler
        def run(self, kind: str) -> str:
            return work(kind)

    class Deploy(sync.Workflow, name="SyncDeploy", elsewhere=True, retention=0):
        @sync.handler
        def run(self, kind: str) -> str:
            return work(kind)


SERVICES = [Log]
for style in (Async, Sync):
    SERVICES += [style.service, style.Counter, style.Review, style.Build, style.Deploy]
app = perdure.App(*SERVICES)
