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
    """A background task that another package runs on a partition's leader.

    A new instance is created each time this node becomes the leader.
    """

    def act(self, action: Action) -> None:
        """Performs an action that results from applying a log record.

        If ``Leader`` doesn't handle an action itself, every task receives the action. Tasks must
        therefore ignore actions that they don't recognize.
        """
        ...


class Duties:
    """Manages a leader's background tasks as a group.

    Each time this node becomes the leader, the ``make`` attribute is called to create new tasks.
    The tasks start and stop together, and each receives every action.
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
