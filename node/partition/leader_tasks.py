"""An extension point that lets other packages run background tasks on a partition's leader."""

from collections.abc import Callable, Sequence
from typing import Protocol

from perdure.engine.commands.actions import Action


class Part(Protocol):
    """A background component that runs only while this node leads the partition."""

    def start(self) -> None:
        """Starts the component, picking up any unfinished work from the tables."""
        ...

    def stop(self) -> None:
        """Stops the component when this node loses leadership."""
        ...


class LeaderTask(Part, Protocol):
    """A leader component provided by another package. Each term gets a new instance."""

    def act(self, action: Action) -> None:
        """Carries out a side effect of an applied record.

        Every task receives all the actions that ``Leader`` doesn't handle itself, and must ignore
        those that it doesn't recognize.
        """
        ...


class Duties:
    """Starts and stops a leader's ``LeaderTask`` objects as a group, and forwards actions to them.

    ``make`` is called at the start of each term to create a fresh set of tasks.
    """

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
