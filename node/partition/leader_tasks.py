"""Further work of a partition's leader, which other folders provide."""

from collections.abc import Callable, Sequence
from typing import Protocol

from perdure.engine.commands.actions import Action


class Part(Protocol):
    """Work during one term of a leader."""

    def start(self) -> None:
        """Begins with what the tables have."""
        ...

    def stop(self) -> None:
        """Ends the work, because this node no longer leads."""
        ...


class LeaderTask(Part, Protocol):
    """Work that other folders provide. Each term gets a new one."""

    def act(self, action: Action) -> None:
        """Carries out an action, if it is one for this work."""
        ...


class Duties:
    """The duties of a leader. ``make`` creates them for each new term."""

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
