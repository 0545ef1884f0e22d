"""Pauses simulated processes: the tasks of a supervisor stop at a gate while it is closed.

Other processes on the same loop continue. Messages that arrive meanwhile wait, as they do for a
process that the operating system stopped. Plain callbacks of the loop are not paused.
"""

import asyncio
import types
from collections.abc import Coroutine, Generator
from typing import Any

from perdure.core.task_supervisor import Supervisor


class Gate:
    """A gate that is open or closed; closing it pauses a process."""

    def __init__(self) -> None:
        self._is_open = asyncio.Event()
        self._is_open.set()

    @property
    def is_closed(self) -> bool:
        return not self._is_open.is_set()

    def close(self) -> None:
        self._is_open.clear()

    def open(self) -> None:
        self._is_open.set()

    async def wait(self) -> None:
        await self._is_open.wait()


class StallableSupervisor(Supervisor):
    """A supervisor that pauses its tasks while ``gate`` is closed."""

    def __init__(self, gate: Gate) -> None:
        super().__init__()
        self._gate = gate

    def start(self, name: str, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        return super().start(name, _run_through_gate(self._gate, work))


async def _run_through_gate(gate: Gate, work: Coroutine[Any, Any, None]) -> None:
    await _step_through_gate(gate, work)


@types.coroutine
def _step_through_gate(gate: Gate, work: Coroutine[Any, Any, None]) -> Generator[Any, Any, None]:
    failure: BaseException | None = None
    while True:
        while gate.is_closed and failure is None:
            try:
                yield from gate.wait().__await__()
            except asyncio.CancelledError as cancelled:
                failure = cancelled
        try:
            awaited = work.throw(failure) if failure is not None else work.send(None)
        except StopIteration:
            return
        failure = None
        try:
            yield awaited
        except BaseException as thrown:
            failure = thrown
