"""The statements of a handler that is about to be edited.

A statement keeps its token when it is moved or renamed. Its *place* is the token followed by the
index of each enclosing loop, so a place identifies the same side effect in every release.
"""

from collections.abc import Callable, Iterator
from typing import Literal

from msgspec.structs import replace
from tests.simulation.harness.product.scenario import Value

LOOP_ROUNDS = 2


class Leaf(Value):
    """A statement that an edit can insert, remove or move."""

    token: int


class Charge(Leaf):
    """Charges the customer. Several steps may share a name, and differ only in their arguments."""

    name: str = "charge"
    via: Literal["step", "busy step", "call", "send"] = "step"  # a busy step retries a tick later


class Note(Leaf):
    """Appends to the state of the object or workflow. A service leaves it out."""


class Ask(Leaf):
    """Hands out an awakeable in a step, and awaits it. The answer comes after ``ticks``."""

    ticks: int = 1


class Sleep(Leaf):
    ticks: int = 1


class Receive(Leaf):
    """Waits for a signal, for at most ``ticks`` if there are any."""

    name: str = "paid"
    ticks: int = 0


class Block(Value):
    token: int
    body: "Body" = ()


class Helper(Block):
    """Runs its body in a function."""


class Loop(Block):
    """Repeats its body, in a ``for`` loop or by calling a function from several lines."""

    is_unrolled: bool = False


class Gather(Block):
    """Runs the statements of its body concurrently."""


GuardStyle = Literal[
    "inline",
    "helper",  # all guards call `changed` from the same line of a function
    "variable",  # a `Marker` has called it at the start of the handler
]


class Guard(Value):
    """Chooses between two branches with ``changed``."""

    name: str
    style: GuardStyle
    new: "Body" = ()
    old: "Body" = ()


class Marker(Value):
    """Calls ``changed`` on a line of its own."""

    name: str
    is_retired: bool = False


Statement = Leaf | Block | Guard | Marker
Body = tuple[Statement, ...]


def walk(body: Body) -> Iterator[Statement]:
    """Yields all statements, including both branches of each guard."""
    for statement in body:
        yield statement
        if isinstance(statement, Block):
            yield from walk(statement.body)
        elif isinstance(statement, Guard):
            yield from walk(statement.new + statement.old)


def rewrite(body: Body, change: Callable[[Statement], Body]) -> Body:
    """Replaces every statement with those that ``change`` returns for it, innermost first."""

    def descend(each: Statement) -> Statement:
        if isinstance(each, Block):
            return replace(each, body=rewrite(each.body, change))
        if isinstance(each, Guard):
            return replace(each, new=rewrite(each.new, change), old=rewrite(each.old, change))
        return each

    return tuple(new for each in body for new in change(descend(each)))


def walk_new_path(body: Body, loops: tuple[int, ...] = ()) -> Iterator[tuple[Leaf | Block, tuple]]:
    """Yields what a new invocation runs, each with the tokens of the loops that repeat it."""
    for statement in body:
        if isinstance(statement, Guard):
            yield from walk_new_path(statement.new, loops)
        elif isinstance(statement, Block):
            inner = (*loops, statement.token) if isinstance(statement, Loop) else loops
            yield statement, inner
            yield from walk_new_path(statement.body, inner)
        elif isinstance(statement, Leaf):
            yield statement, loops
