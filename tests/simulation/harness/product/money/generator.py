"""Draws weeks with outages of days, lost responses, power cuts and late answers."""

import random
from typing import get_args

from tests.simulation.harness.product.money import stories as s

_HOURS = (1, 5, 12, 20, 26, 26, 31, 50, 72)
_ACTIONS = (None, "request", "request", "failing request", "peek", "answer", "answer", "both")


def generate(seed: int) -> s.Scenario:
    """Returns the scenario of a seed."""
    dice = random.Random(f"money {seed}")
    fault_share = dice.choice((0, 0.4))
    visits = tuple(
        s.Visit(
            dice.choice(_HOURS),
            is_dark=dice.random() < 0.25,
            fault_s=round(dice.uniform(0, 1.5), 3) if dice.random() < fault_share else None,
            retries=dice.choice((0, 0, 1, 2)),
            resumes=dice.random() < 0.5,
        )
        for _ in range(dice.randint(3, 5))
    )
    orders = [_draw_order(dice, len(visits)) for _ in range(dice.randint(3, 6))]
    approvals = [s.Approval((*dice.choices(_ACTIONS, k=len(visits)),)) for _ in range(2)]
    return s.Scenario((*orders, *approvals), visits)


def _draw_order(dice: random.Random, visit_count: int) -> s.Order:
    visit = dice.randrange(visit_count - 1)
    first = dice.choice(("loses responses", "loses responses", "hangs", "declines", "down", "up"))
    later = dice.choices(get_args(s.Mood), (4, 4, 1, 1, 1), k=visit_count - visit - 1)
    moods = (*["up"] * visit, first, *later)
    return s.Order(dice.choice(get_args(s.Shape)), visit, moods, dice.choice((0, 0, 1, 2)))
