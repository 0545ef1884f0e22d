"""Handlers of random operations, which use most of asyncio.

    python -m tests.sdk.random_program --seeds 1000000

runs many of them over a simulated server, and replays each journal.
"""

import argparse
import asyncio
import json
import random
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from tests.sdk.simulated_server import LocalStep, SimulatedServer

from perdure import Service, now, rng, signal
from perdure.sdk.protocol import commands
from perdure.sdk.protocol.notifications import Notification
from perdure.sdk.protocol.wire import read_value
from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.steps.step_call import StepResult

Plan = tuple[Any, ...]
_LEAVES = ("step", "call", "sleep", "signal", "chance", "calls", "fail")
_SIGNALS_MAX = 200

remote = Service("Remote", elsewhere=True)


@remote.handler
async def echo(text: str) -> str: ...


class Planned(Exception):
    """A failure that belongs to the program."""


class RandomProgram:
    """One handler. Its seed decides what it does, and the server in which order that ends."""

    def __init__(self, seed: int) -> None:
        self._dice = random.Random(seed)
        self._depth = self._dice.choice((1, 2, 2, 3))
        self.open = 0  # contexts that were entered and not left
        self.steps: list[Callable[[], None]] = []
        self.plan = [self._draw(0) for _ in range(self._dice.randint(1, 3))]

    def _draw(self, depth: int) -> Plan:
        dice = self._dice
        kinds = list(_LEAVES) if depth == self._depth else [*_LEAVES, *_OPERATIONS, *_OPERATIONS]
        kind = dice.choice(kinds)
        if kind in _LEAVES:
            return kind, dice.randint(1, 5)
        parts = [self._draw(depth + 1) for _ in range(dice.randint(1, 3))]
        return kind, dice.randint(1, 5), parts

    async def main(self, handler_attempt: HandlerAttempt) -> bytes:
        run = _Run(self, handler_attempt)
        async with run.enter():
            for plan in self.plan:
                await run.attempt(plan)
        return repr(run.log).encode()


class _Run:
    """One attempt of a program. ``log`` has what happened, in order."""

    def __init__(self, program: RandomProgram, handler_attempt: HandlerAttempt) -> None:
        self._program = program
        self._handler_attempt = handler_attempt
        self.log = list[object]()

    @asynccontextmanager
    async def enter(self) -> AsyncIterator[None]:
        """Counts contexts. Leaving one takes a turn of the loop."""
        self._program.open += 1
        try:
            yield
        finally:
            try:
                await asyncio.sleep(0)
            finally:
                self._program.open -= 1

    async def attempt(self, plan: Plan) -> object:
        """Runs a plan, and returns its result or the name of its failure."""
        try:
            result = await self._run(plan)
        except (Planned, TimeoutError, ExceptionGroup) as error:
            result = type(error).__name__
        self.log.append((plan[0], result))
        return result

    async def _run(self, plan: Plan) -> object:
        kind, number = plan[:2]
        match kind:
            case "step":
                return await self.step(f"step {number}")
            case "call":
                return await echo(f"call {number}")
            case "sleep":
                return await asyncio.sleep(number, "slept")
            case "signal":
                return await signal("go", str)
            case "chance":
                return rng().random() * now().timestamp()
            case "calls":
                return await asyncio.gather(*(echo(f"{each}") for each in range(number)))
            case "fail":
                raise Planned
        operate: Callable[[_Run, int, list[Plan]], Awaitable[object]] = _OPERATIONS[kind]
        return await operate(self, number, plan[2])

    def step(self, name: str) -> Any:
        journal = self._handler_attempt.journal
        completion = journal.next_completion()
        journal.add(commands.run(completion, name))
        future: StepResult[str] = StepResult(self._handler_attempt.loop, completion)
        self._handler_attempt.expect_into(future, _read)
        work = LocalStep(future, name, name.encode, self._program.steps)
        self._handler_attempt.steps.add(work)
        return future

    # --- Operations -------------------------------------------------------------------------------

    async def _gather(self, number: int, plans: list[Plan]) -> object:
        branches = map(self._run, plans)
        return await asyncio.gather(*branches, return_exceptions=number % 2 == 0)

    async def _group(self, _: int, plans: list[Plan]) -> object:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self._run(plan)) for plan in plans]
        return [task.result() for task in tasks]

    async def _timeout(self, number: int, plans: list[Plan]) -> object:
        async with asyncio.timeout(number):
            return [await self.attempt(plan) for plan in plans]

    async def _wait_for(self, number: int, plans: list[Plan]) -> object:
        return await asyncio.wait_for(self._run(plans[0]), number)

    async def _wait(self, number: int, plans: list[Plan]) -> object:
        """Uses the order of the sets, which depends on the hashes of the tasks."""
        until = (asyncio.FIRST_COMPLETED, asyncio.FIRST_EXCEPTION, asyncio.ALL_COMPLETED)
        tasks = [asyncio.create_task(self.attempt(plan)) for plan in (*plans, *plans)]
        names = {task: index for index, task in enumerate(tasks)}
        done, rest = await asyncio.wait(tasks, return_when=until[number % 3])
        order = [await self.step(f"done {names[task]}") for task in done]
        for task in rest:
            task.cancel()
            self.log.append(names[task])
        await asyncio.gather(*rest, return_exceptions=True)
        return order

    async def _as_completed(self, _: int, plans: list[Plan]) -> object:
        found = list[object]()
        for each in asyncio.as_completed([self.attempt(plan) for plan in plans]):
            found.append(await each)
            found.append(await self.step(f"after {len(found)}"))
        return found

    async def _queue(self, number: int, plans: list[Plan]) -> object:
        queue: asyncio.Queue[Plan] = asyncio.Queue()

        async def work(name: int) -> None:
            while True:
                plan = await queue.get()
                self.log.append((name, await self.attempt(plan)))
                queue.task_done()

        workers = [asyncio.create_task(work(name)) for name in range(2)]
        for plan in plans:
            queue.put_nowait(plan)
        # Before Python 3.13, a group that fails in time can cancel its worker after a timeout.
        joining = asyncio.create_task(queue.join())
        try:
            await asyncio.wait([joining, *workers], return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in (joining, *workers):
                task.cancel()
        return number

    async def _lock(self, number: int, plans: list[Plan]) -> object:
        gate = asyncio.Lock() if number % 2 else asyncio.Semaphore(2)

        async def locked(plan: Plan) -> object:
            async with gate, self.enter():
                return await self.attempt(plan)

        return await asyncio.gather(*map(locked, plans))

    async def _event(self, _: int, plans: list[Plan]) -> object:
        event = asyncio.Event()

        async def set_later() -> None:
            try:
                await self.attempt(plans[0])
            finally:
                event.set()

        setting = asyncio.create_task(set_later())
        await event.wait()
        return await setting

    async def _shield(self, number: int, plans: list[Plan]) -> object:
        inner = asyncio.ensure_future(self.attempt(plans[0]))
        try:
            async with asyncio.timeout(number):
                return await asyncio.shield(inner)
        except TimeoutError:
            return ["late", await inner]

    async def _cancel(self, number: int, plans: list[Plan]) -> object:
        tasks = [asyncio.create_task(self.attempt(plan)) for plan in plans]
        await self.step(f"before cancel {number}")
        for task in tasks:
            task.cancel()
        ends = await asyncio.gather(*tasks, return_exceptions=True)
        return [type(end).__name__ if isinstance(end, BaseException) else end for end in ends]

    async def _clean_up(self, number: int, plans: list[Plan]) -> object:
        try:
            async with self.enter():
                return [await self._run(plan) for plan in plans]
        finally:
            self.log.append(await self.step(f"clean up {number}"))


_OPERATIONS: dict[str, Any] = {
    "gather": _Run._gather,
    "group": _Run._group,
    "timeout": _Run._timeout,
    "wait_for": _Run._wait_for,
    "wait": _Run._wait,
    "as_completed": _Run._as_completed,
    "queue": _Run._queue,
    "lock": _Run._lock,
    "event": _Run._event,
    "shield": _Run._shield,
    "cancel": _Run._cancel,
    "clean_up": _Run._clean_up,
}


def _read(notification: Notification) -> str:
    return read_value(notification.content).decode()


def run_history(seed: int, version: int) -> SimulatedServer:
    """Runs a random program with random completions, cuts and cancellations."""
    program = RandomProgram(seed)
    server = SimulatedServer(program.main, seed, version=version, yields=0.2)
    program.steps, server.is_strict = server.steps, True
    if server.dice.random() < 0.2:
        server.cancel()
    signals = 0
    while server.output is None:
        if server.dice.random() < 0.02 or not server.advance():
            assert signals < _SIGNALS_MAX, f"the handler waits for ever: {server.journal[-5:]}"
            signals += 1
            server.signal("go", f'"{signals}"'.encode())
    assert program.open == 0, "an attempt has ended without its clean-up"
    return server


def replay(seed: int, version: int, journal: list[tuple[int, bytes]], output: bytes) -> None:
    """Runs the program of a seed again, with a complete journal."""
    program = RandomProgram(seed)
    server = SimulatedServer(program.main, seed, version=version, cut=0, close=0, yields=0.5)
    server.journal, server.is_strict = journal, True
    assert server.run() == output, "the replay ends with another result"
    assert server.attempts == 1


def run_and_replay(seed: int, version: int) -> int:
    """Returns the number of attempts."""
    server = run_history(seed, version)
    assert server.output is not None
    replay(seed, version, server.journal, server.output)
    return server.attempts


def main() -> None:
    parser = argparse.ArgumentParser(description="Runs random programs, and replays each.")
    parser.add_argument("--seeds", type=int, default=10_000, help="number of programs")
    parser.add_argument("--from", type=int, default=0, dest="first", help="first seed")
    parser.add_argument("--replay", type=Path, help="replay the journals in this file instead")
    options = parser.parse_args()
    if options.replay is not None:
        for seed, version, journal, output in json.loads(options.replay.read_text()):
            entries = [(kind, bytes.fromhex(payload)) for kind, payload in journal]
            replay(seed, version, entries, bytes.fromhex(output))
        return
    attempts = 0
    for seed in range(options.first, options.first + options.seeds):
        try:
            attempts += run_and_replay(seed, 5 + seed % 3)
        except BaseException:
            print(f"repeat with: --from {seed} --seeds 1", file=sys.stderr)
            raise
        if seed % 10_000 == 9_999:
            print(f"seed {seed}: {attempts} attempts", flush=True)
    print(f"{options.seeds} histories in {attempts} attempts")


if __name__ == "__main__":
    main()
