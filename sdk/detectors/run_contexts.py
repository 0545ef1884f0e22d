"""Stops a handler once a tool's step has modified the data in its agent's context.

Frameworks pass that context to a tool themselves, so the step receives no copy of it. A replay
skips the step, and would continue without the change. As with a step's arguments, only collections
and records count, and only if the handler can still read them.
"""

import sys

from perdure.sdk.detectors.held_values import holds_any
from perdure.sdk.detectors.lost_changes import find_handler_function, observe_turns
from perdure.sdk.detectors.object_graph import Part, is_reachable, take_snapshot
from perdure.sdk.errors import ChangedCopy
from perdure.sdk.mistakes import isolating_check
from perdure.sdk.runtime.handler_attempt import running_handler_attempt
from perdure.sdk.runtime.stops import stop_now


class ContextGuard:
    """Compares a context between the handler's turns, which leaves out the handler's own changes.

    Args:
        tool: The name of the tool or node.
        context: The framework's object, such as a ``RunContext``.
        is_stored: Whether the framework itself reads the changes, as ADK does for session state.
    """

    def __init__(self, tool: str, context: object, *, is_stored: bool = False) -> None:
        self._tool, self._context, self._is_stored = tool, context, is_stored
        self._attempt = running_handler_attempt()
        self._parts = dict[int, Part]()
        self._changed: str | None = None
        self._guards = observe_turns(self._attempt).guards if self._attempt.runs_steps else []
        self._guards.append(self)

    def end_turn(self) -> None:
        with isolating_check():
            self._parts = take_snapshot([self._context], only_records=True)

    def begin_turn(self) -> None:
        with isolating_check():
            for part in self._parts.values():
                if not self._changed and (path := part.find_change()) and self._matters(part):
                    self._changed = path
        self._parts = {}

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None or issubclass(kind, Exception):
            self.finish()
        elif self in self._guards:  # the step was cancelled, or the attempt is over
            self._guards.remove(self)

    def finish(self) -> None:
        """Stops comparing, and pauses the invocation if there was a change."""
        if self in self._guards:
            self._guards.remove(self)
        if self._changed:
            text = (
                f"a step modified {self._changed} during {self._tool}, but a replay skips steps. "
                "Make the change in an async function without @step, which calls a step for its "
                "side effects. The step's result has been recorded. Resuming continues without the "
                "change, and a rerun repeats the step"
            )
            stop_now(self._attempt, ChangedCopy(text))

    def _matters(self, part: Part) -> bool:
        if self._is_stored:
            return True
        attempt = self._attempt
        handler = find_handler_function(attempt)
        # An object that outlives the handler keeps its changes. The handler may import it locally.
        modules = {type(each.value).__module__ for each in self._parts.values()}
        is_global = is_reachable(part.value, [handler, *map(sys.modules.get, modules)])
        return not is_global and holds_any(attempt, [part.value])
