"""Random programs of sagas and tasks, with bugs in their concurrent blocks and cleanups.

They use only the public API, so that earlier releases can run them too. Every operation receives
the path of its node in the program's tree, which identifies a booking and its refund.
"""

import asyncio
import random
from contextlib import suppress

from perdure import PauseForPeople, RetryLater, Saga, Service, TerminalError, step

TYPO = "custmer"
OPERATIONS = ("work", "book", "undo", "void", "tell", "ship")
_LEAVES = ("work", "work", "send", "sleep", "bug", "late bug")
_BRANCHES = ("saga", "saga", "late saga", "gather", "gather", "group", "group body", "sequence")
_CATCHES = (
    *("catch", "reject", "gather all", "alert", "cleanup", "race", "late await", "review"),
    *("repair", "repair", "faulty cleanup", "faulty refund"),
)
_REPAIRS = ("by hand", "void", "by hand, raise", "void, raise", "again", "finish")
_ERRORS = (KeyError, KeyError, KeyError, PauseForPeople, RetryLater)

service = Service("Faulty", elsewhere=True)


def _declare(name):
    async def operation(path: str) -> str:
        return f"{name} {path}"

    operation.__name__ = name
    return operation


_STEPS = {name: step(_declare(name)) for name in OPERATIONS}
_HANDLERS = {name: service.handler(_declare(name)) for name in OPERATIONS}


class Program:
    """Odd seeds catch errors. A program uses steps, calls or both, and has up to five levels."""

    deployed: "Program"

    def __init__(self, seed):
        self.seed = seed
        self.is_fixed = self.has_raised = False
        self.kept = set()  # the bookings that the latest attempt means to keep
        self.rebooked = set()  # those that it makes twice on purpose


@service.handler
async def main() -> None:
    program = Program.deployed
    program.kept = set()
    await _Node(program, "p", program.kept).play()


class _Node:
    def __init__(self, program, path, kept):
        self.program, self.path, self.kept = program, path, kept
        seed, level = program.seed, len(path)
        self.dice = random.Random(f"{seed} {path}")
        catches, style, depth = seed % 2, seed % 3, 3 + seed % 5 // 2
        leaves, branches = _LEAVES + ("fail",) * catches, _BRANCHES + _CATCHES * catches
        self.kind = self.dice.choice(leaves * (level - 1) + branches * (level < depth))
        self.operations = (_STEPS, _HANDLERS)[self.dice.randrange(2) if style == 2 else style]

    def do(self, name):
        return self.operations[name](self.path)

    def send(self, name):
        _HANDLERS[name].send(self.path)

    def left(self):
        return _Node(self.program, f"{self.path}l", self.kept).play()

    def right(self):
        return _Node(self.program, f"{self.path}r", self.kept).play()

    async def play(self):
        match self.kind:
            case "work":
                await self.do("work")
            case "send":
                self.send("tell")
            case "sleep":
                await asyncio.sleep(1)
            case "fail":
                raise TerminalError(await self.do("work"))
            case "bug" | "late bug":
                await self.meet_bug()
            case "saga" | "late saga" | "faulty refund":
                await self.sell(self.left, self.right)
            case "repair":
                await self.sell_and_repair()
            case "sequence":
                await self.left()
                await self.right()
            case "catch" | "reject":
                with suppress(Exception):
                    await self.left()
                if self.kind == "catch":
                    await self.right()
            case "alert":
                try:
                    await self.left()
                except Exception:
                    self.send("tell")
                    raise
            case "cleanup" | "faulty cleanup":
                try:
                    await self.left()
                finally:
                    await self.clean_up("tell")
            case _:
                await self.play_concurrently()

    async def play_concurrently(self):
        match self.kind:
            case "gather":
                await asyncio.gather(self.left(), self.right())
            case "gather all" | "review":
                errors = await asyncio.gather(self.left(), self.right(), return_exceptions=True)
                if self.kind == "review" and any(errors) and not self.program.is_fixed:
                    self.send("tell")
                    raise PauseForPeople(TYPO)
            case "group" | "group body":
                async with asyncio.TaskGroup() as group:
                    group.create_task(self.left())
                    if self.kind == "group":
                        group.create_task(self.right())
                    else:
                        await self.right()
            case "race":
                tasks = [asyncio.create_task(self.left()), asyncio.create_task(self.right())]
                await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                tasks[0].cancel()
            case "late await":
                for task in [asyncio.create_task(self.left()), asyncio.create_task(self.right())]:
                    await task

    async def meet_bug(self):
        if self.kind == "late bug":
            await self.do("work")
        self.raise_unless_fixed()
        if self.dice.random() < 0.6:
            await self.do("ship")

    def raise_unless_fixed(self):
        if not self.program.is_fixed:
            self.program.has_raised, kind = True, self.dice.choice(_ERRORS)
            raise RetryLater(1, TYPO) if kind is RetryLater else kind(TYPO)

    async def clean_up(self, name):
        if self.kind.startswith("faulty"):
            self.raise_unless_fixed()
        await self.do(name)

    async def sell(self, *parts):
        async with Saga() as saga:
            if self.kind == "late saga":  # it registers the compensation after the action
                self.send("book")
            if self.kind == "faulty refund":
                saga.undo(self.clean_up, "undo")
            else:
                saga.undo(self.operations["undo"], self.path)
            if self.kind != "late saga":
                await self.do("book")
            for part in parts:
                await part()
            self.kept.add(self.path)

    async def sell_and_repair(self):
        try:
            await self.sell(self.left)
        except KeyError:
            repair = self.dice.choice(_REPAIRS)
            if repair == "again":
                self.program.rebooked.add(self.path)
                await self.sell()
            elif repair == "finish":
                self.kept.add(self.path)
                await self.do("ship")
            else:
                await self.do("void" if "void" in repair else "undo")
            if "raise" in repair:
                raise
