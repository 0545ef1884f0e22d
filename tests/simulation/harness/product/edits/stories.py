"""The scenarios of this family: a handler, its customers' orders, and a series of releases.

Time passes in *ticks*. Invocations wake up when a tick begins, and the developer works in the
middle of one, so that nothing moves between a check and its deploy unless the release is racing.
"""

from typing import Literal

from tests.simulation.harness.product.edits.statements import Body, GuardStyle, Leaf
from tests.simulation.harness.product.scenario import Value

HANDLER = 0
"""The token of the handler's own body."""


class Insert(Value):
    leaf: Leaf
    index: int = 0
    block: int = HANDLER


class Remove(Value):
    token: int


class Move(Value):
    token: int
    index: int = 0
    block: int = HANDLER


class Rename(Value):
    """Renames a step or a signal."""

    token: int
    name: str


Edit = Insert | Remove | Move | Rename


class Action(Value, kw_only=True):
    """Something that happens ``after`` ticks after the previous action."""

    after: int = 0


Caution = Literal[
    "always",  # applies the remedy in any case
    "if needed",  # applies it only if the check has findings without it
    "racing",  # applies it, and deploys just as the checked invocations wake up
]


Interruption = Literal[
    "pause",  # the orders are paused from before the check until after the deploy
    "crash",  # the old workers are killed between the check and the deploy
]


class Release(Action):
    """Edits the handler. The remedy is a style of guard, or else a previous definition."""

    edits: tuple[Edit, ...] = ()
    guard: GuardStyle | None = None
    caution: Caution = "always"
    shares_guard: bool = False  # all edits use one name
    renames_program: bool = False
    interruption: Interruption | None = None


class RollBack(Action):
    """Restores the handler of an earlier release. The remedy is a previous definition."""

    releases: int = 1
    caution: Caution = "always"


class CleanUp(Action):
    """Retires and deletes the guards and previous definitions that the check no longer needs."""


class Crash(Action):
    """Injects a fault shortly after invocations have woken up."""

    delay_ms: int = 0


class Story(Value):
    """An order that is placed in tick ``at``. Its customer sends one of ``signals`` per tick."""

    at: int = 0
    signals: tuple[str | None, ...] = ()
    shares_key: bool = False  # it queues behind other such orders of an object


Kind = Literal["service", "object", "workflow"]


class Setup(Value):
    kind: Kind = "service"
    is_sync: bool = False
    suspends_late: bool = False  # waiting handlers stay on their worker for a few ticks


class Scenario(Value):
    body: Body = ()
    stories: tuple[Story, ...] = (Story(),)
    actions: tuple[Action, ...] = ()
    setup: Setup = Setup()
