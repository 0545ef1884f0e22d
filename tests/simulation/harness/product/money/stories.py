"""The scenarios of a shop that moves money over several days."""

from typing import Literal

from tests.simulation.harness.product.scenario import Value

Shape = Literal[
    "payout", "lasting", "limited", "saga", "refunding saga", "callee", "shipping", "sending"
]
Mood = Literal["up", "down", "loses responses", "hangs", "declines"]
"""How a provider behaves. One that loses responses or hangs does so after taking the money."""


class Order(Value):
    """An order that is placed at a visit. ``moods`` has its provider's mood at each visit."""

    shape: Shape = "payout"
    visit: int = 0
    moods: tuple[Mood, ...] = ()
    # At this many visits, starting with its first, shipping and refunds are down.
    bad_visits: int = 0
    # Whether the workers lose power at the instant of its payment. The next visit must be dark.
    cuts_power: bool = False


class Approval(Value):
    """What happens to one workflow key at each visit.

    An answer is meant for the key's latest request, or for its first if there has been none.
    """

    actions: tuple[Literal["request", "failing request", "peek", "answer", "both"] | None, ...] = ()


class Visit(Value):
    """A wait, after which clients act, and then the operator.

    Attributes:
        is_dark: Whether the workers lose power before the wait, and return after it.
        fault_s: When a fault strikes, counting from the clients' calls.
        retries: How often the operator retries all failures, without waiting in between.
    """

    hours: int = 26
    is_dark: bool = False
    fault_s: float | None = None
    retries: int = 0
    resumes: bool = False


class Scenario(Value):
    stories: tuple[Order | Approval, ...] = ()
    visits: tuple[Visit, ...] = ()
