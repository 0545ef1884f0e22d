"""Describes what each asyncio task is awaiting at the end of a replay."""

import asyncio
from collections import Counter
from collections.abc import Iterable, Sequence
from functools import cached_property
from typing import Any

from perdure.sdk.protocol import commands
from perdure.sdk.protocol.commands import Command
from perdure.sdk.runtime.asyncio_internals import children_of, operands_of, package_of, waiter_of
from perdure.sdk.runtime.loop import DurableFuture
from perdure.sdk.serving.inspection.frames import walk_awaits
from perdure.sdk.serving.inspection.recorder import Recorder, ReplayedCommand

_NAMES_MAX = 3  # the number of names listed in a title
# asyncio's functions that wait for a plain future, by qualified name.
_PRIMITIVES = {
    "sleep": "a sleep to end",
    "Lock.acquire": "an asyncio.Lock",
    "Semaphore.acquire": "an asyncio.Semaphore",
    "Event.wait": "an asyncio.Event",
    "Condition.wait": "an asyncio.Condition",
    "Queue.get": "an item from an asyncio.Queue",
    "Queue.put": "space in an asyncio.Queue",
}


class Waits:
    """Names the steps, calls, signals and timers that tasks are waiting for."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._unfinished = recorder.find_unfinished()

    def find_command(self, task: "asyncio.Task[Any]") -> ReplayedCommand | None:
        """Returns the step or call that a task is awaiting directly, or None if there isn't one."""
        return self._unfinished.get(getattr(waiter_of(task), "completion", 0))

    def find_first(self, task: "asyncio.Task[Any]") -> ReplayedCommand | None:
        """Returns the earliest unfinished step or call in the group that a task is awaiting.

        A group is the set of arguments to ``gather``, ``wait`` or ``wait_for``. Returns None if
        there is no group, or no such step or call.
        """
        frames = [*walk_awaits(task)]
        futures = children_of(waiter_of(task)) or (operands_of(frames[-1]) if frames else ())
        waiters = (waiter_of(each) or each for each in futures)
        commands = (self._unfinished.get(getattr(each, "completion", 0)) for each in waiters)
        return min(filter(None, commands), key=lambda each: each.number, default=None)

    def describe(self, task: "asyncio.Task[Any]") -> str:
        """Describes what a task is awaiting, as a phrase that can follow "Waiting for"."""
        frames = [*walk_awaits(task)]
        if frames and package_of(frames[-1]) == "asyncio":
            function = frames[-1].f_code.co_qualname
            if function in _PRIMITIVES:
                return _PRIMITIVES[function]
            if operands := operands_of(frames[-1]):
                return self._describe_group(operands)
        return self._describe_future(waiter_of(task))

    def _describe_future(self, future: object) -> str:
        if isinstance(future, DurableFuture):
            return self._describe_entry(future)
        if isinstance(future, asyncio.Task):
            command = self.find_command(future)
            return command.description if command is not None else "another task"
        if getattr(future, "is_for_children", False):
            return "the tasks of a task group"
        if children := children_of(future):
            return self._describe_group(children)
        return "a future"

    def _describe_group(self, futures: "Sequence[asyncio.Future[Any]]") -> str:
        if len(futures) == 1:
            return self._describe_future(futures[0])
        pending = [self._describe_future(each) for each in futures if not each.done()]
        amount = "all" if len(pending) == len(futures) else f"{len(pending):,} of"
        return f"{amount} {len(futures):,} results: {summarize(pending)}"

    def _describe_entry(self, future: DurableFuture[Any]) -> str:
        if future.completion is None:
            return f'signal "{future.signal}"' if isinstance(future.signal, str) else "an awakeable"
        if (command := self._unfinished.get(future.completion)) is not None:
            return command.description
        if (recorded := self._other_commands.get(future.completion)) is not None:
            return commands.describe(recorded).removeprefix("wait for ")
        return "a result from the server"

    @cached_property
    def _other_commands(self) -> dict[int, Command]:
        return self._recorder.find_other_commands()


def summarize(descriptions: Iterable[str]) -> str:
    """Formats descriptions as a short list without duplicates, such as ``a, b, c and 4 more``."""
    counts = Counter(descriptions)
    names = [*counts][:_NAMES_MAX]
    others = counts.total() - sum(counts[name] for name in names)
    return ", ".join(names) + (f" and {others:,} more" if others else "")
