"""Warns when a step modifies an object that it shares with its handler. Strict mode only.

A replay creates the object again and skips the step, so the change is lost. The objects of
unfinished steps are compared between the end of one turn of the handler and the start of the next,
which leaves out the handler's own changes. An object that outlives the handler, such as a
module-level client or a test's fake, keeps its changes and isn't reported.
"""

import inspect
import sys
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, NamedTuple

from perdure.sdk import mistakes, strict_mode
from perdure.sdk.detectors.object_graph import Part, is_reachable, take_snapshot
from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.runtime.loop import DurableFuture, TurnObserver
from perdure.sdk.serialization.copies import ATOMS
from perdure.sdk.source_location import describe_function

# Only the oldest unfinished steps are compared, so that a large ``gather`` takes linear time.
_STEPS_MAX = 8


@mistakes.isolating_check()
def watch_changes(result: object, name: str, function: Any, values: Iterable[Any]) -> None:
    """Warns if a step modifies ``values``, or the objects that ``function`` is bound to.

    ``result`` is the future that calling the step has returned.
    """
    if not (strict_mode.is_enabled and isinstance(result, DurableFuture)):
        return
    loop = result.durable_loop
    if (attempt := loop.attempt) is None or attempt.handler is None or not attempt.runs_steps:
        return
    handler = find_handler_function(attempt)
    values = (getattr(function, "__self__", None), *values, *_find_captured(function, handler))
    shared = [each for each in values if type(each) not in ATOMS]
    if shared:
        location = result.place if ":" in result.place else loop.find_caller()
        observe_turns(attempt).steps.append(_WatchedStep(result, name, function, location, shared))


def observe_turns(attempt: HandlerAttempt) -> "_Comparison":
    """Returns the observer of an attempt's turns, which is created on first use."""
    loop = attempt.loop
    if not isinstance(loop.turn_observer, _Comparison):
        loop.turn_observer = _Comparison(find_handler_function(attempt))
    return loop.turn_observer


def find_handler_function(attempt: HandlerAttempt) -> object:
    """Returns the function that an attempt runs, or None if it has no declaration."""
    return getattr(attempt.definition or attempt.handler, "function", None)


class _WatchedStep(NamedTuple):
    result: DurableFuture[Any]
    name: str
    function: Any
    location: str
    values: list[Any]

    def __str__(self) -> str:
        return f"{self.name} ({describe_function(self.function)}, called from {self.location})"


class _Comparison:
    """Finds the changes that the steps of one attempt make while its handler is waiting."""

    def __init__(self, handler: object) -> None:
        self.steps = deque[_WatchedStep]()
        self.guards = list[TurnObserver]()  # the oldest comes first
        self._handler = handler
        self._snapshots: list[tuple[_WatchedStep, dict[int, Part]]] = []
        self._examined: dict[int, object] = {}  # retains the objects, so that IDs aren't reused

    def end_turn(self) -> None:
        for guard in self.guards[:_STEPS_MAX]:
            guard.end_turn()
        while self.steps and len(self._snapshots) < _STEPS_MAX:
            step = self.steps.popleft()
            if not step.result.done():
                with mistakes.isolating_check():
                    self._snapshots.append((step, take_snapshot(step.values)))

    def begin_turn(self) -> None:
        for guard in self.guards[:_STEPS_MAX]:
            guard.begin_turn()
        for _, parts in self._snapshots:
            with mistakes.isolating_check():
                for key, part in parts.items():
                    if key not in self._examined and (path := part.find_change()):
                        self._examined[key] = part.value
                        self._report(part.value, path)
        self.steps.extendleft(step for step, _ in reversed(self._snapshots))
        self._snapshots.clear()

    def _report(self, value: object, path: str) -> None:
        suspects = [step for step, parts in self._snapshots if id(value) in parts]
        text = (
            f"step {' or '.join(dict.fromkeys(map(str, suspects)))} modified {path}. The change is "
            "lost on replay, because completed steps are skipped. Return the new value, and store "
            "it outside the step: in the handler, or in an async tool that calls the step"
        )
        # The handler may import these modules locally.
        owners = (suspects[0].function, *map(type, suspects[0].values))
        modules = [sys.modules.get(getattr(each, "__module__", "")) for each in owners]
        is_wanted = text not in mistakes.reported and not mistakes.is_ignored("lost-change", text)
        if is_wanted and not is_reachable(value, [self._handler, *modules]):
            mistakes.warn_of_mistake("lost-change", text)


def _find_captured(function: Any, handler: Any) -> list[Any]:
    """Returns the variables that a function captures, if the handler defines it."""
    values = []
    prefix = f"{getattr(handler, '__qualname__', '')}.<locals>."
    if inspect.isfunction(function) and function.__qualname__.startswith(prefix):
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # the variable has no value yet
                values.append(cell.cell_contents)
    return values
