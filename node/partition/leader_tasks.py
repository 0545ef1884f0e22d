"""An extension point that lets other packages run background tasks on a partition's leader."""

from collections.abc import Callable, Sequence
from typing import Protocol

from perdure.engine.commands.actions import Action


class Part(Protocol):
    """A component that runs for the duration of one leader term."""

    def start(self) -> None:
        """Starts the component, picking up any unfinished work from the tables."""
        ...

    def stop(self) -> None:
        """Stops the component when this node loses leadership."""
        ...


class LeaderTask(Part, Protocol):
    """A leader component provided by another package. Each term gets a new instance."""

    def act(self, action: Action) -> None:
        """Performs an action, or ignores it if it is meant for another task."""
        ...


class Duties:
    """A leader's set of tasks, which ``make`` recreates for each term."""

    def __init__(self) -> None:
        self.make: Callable[[], Sequence[LeaderTask]] = tuple
        self._current: Sequence[LeaderTask] = ()

    def start(self) -> None:
        self._current = self.make()
        for duty in self._current:
            duty.start()

    def stop(self) -> None:
        for duty in self._current:
            duty.stop()
        self._current = ()

    def act(self, action: Action) -> None:
        for duty in self._current:
            duty.act(action)
