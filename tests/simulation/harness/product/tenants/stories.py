"""Scenarios in which several tenants use the same keys, and the generator that draws them."""

import random
from typing import Literal, get_args

from tests.simulation.harness.product.scenario import Value

Shape = Literal[
    "service",  # an idempotency key
    "object",  # an idempotency key, on an object that all tenants call
    "claimed",  # an idempotency key, with a unique key that may differ between repeats
    "unique",
    "debounced",
    "batch",
]
Route = Literal["call", "send", "bulk", "lookup", "handler's call", "handler's send"]

IDEMPOTENT: tuple[Shape, ...] = ("service", "object", "claimed")
TENANTS = ("acme", "Müller & Söhne", "")
"""The tenant of each story. The last one's calls have none."""


class Request(Value):
    """A use of a key, which starts ``after`` seconds into its phase."""

    shape: Shape = "service"
    route: Route = "call"
    key: int = 0
    after: float = 0
    variant: int = 0  # selects the unique key of a claimed call


class Story(Value):
    """One tenant's requests.

    The early ones may precede the separation of keys, so they use only the key that has the
    story's index, whatever their ``key``. The late ones use any key.
    """

    early: tuple[Request, ...] = ()
    late: tuple[Request, ...] = ()


class Scenario(Value):
    """The stories, and the times at which something happens to the installation."""

    stories: tuple[Story, ...] = ()
    # If set, the program separates keys only once it is deployed at this time of the early phase.
    deploy_at: float | None = None
    faults: tuple[float, ...] = ()  # in both phases
    work_seconds: float = 0


def generate(seed: int) -> Scenario:
    """Returns the scenario of a seed. It uses few shapes, so that its keys often collide."""
    dice = random.Random(seed)
    shapes = dice.sample(get_args(Shape), 2)

    def draw(count_max: int) -> tuple[Request, ...]:
        return tuple(_draw_request(dice, shapes) for _ in range(dice.randint(1, count_max)))

    return Scenario(
        stories=tuple(Story(draw(3), draw(5)) for _ in TENANTS),
        deploy_at=dice.choice((None, 0.5, 2, 4)),
        faults=tuple(dice.choice((0.01, 1, 3)) for _ in range(dice.choice((0, 0, 1)))),
        work_seconds=dice.choice((0, 2, 10)),
    )


def _draw_request(dice: random.Random, shapes: list[Shape]) -> Request:
    shape = dice.choice(shapes)
    # Only the ingress reserves the idempotency key of a call that has a unique key.
    routes = get_args(Route)[:3] if shape == "claimed" else get_args(Route)
    route = dice.choice(routes)
    if route == "lookup" and shape in ("debounced", "batch"):
        route = "call"
    return Request(
        shape, route, dice.randrange(len(TENANTS)), dice.choice((0, 0, 1, 3)), dice.randrange(2)
    )
