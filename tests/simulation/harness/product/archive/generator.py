"""Draws scenarios in which most actions meet an archived failure."""

import random
from typing import get_args

from tests.simulation.harness.product.archive import stories as s

SETTINGS: dict[s.Setting, int] = {"unset": 5, "3d": 2, "12d": 2, "0s": 1, "only another": 1}
"""The weight of each setting."""

_SHAPES = (*get_args(s.Shape), "workflow", "workflow")
_TICKS = (2, 4, 5, 5, 5, 6, 9, 14, 15, 28, 33, 34)  # around a day, three days and a week


def generate(seed: int) -> s.Scenario:
    """Returns the scenario of a seed."""
    dice = random.Random(f"archive {seed}")
    fault_share = dice.choice((0, 0.4))

    def fault(within_s: float) -> float | None:
        return round(dice.uniform(0, within_s), 3) if dice.random() < fault_share else None

    visits = tuple(
        s.Visit(dice.choice(_TICKS), fault(6), fault(dice.choice((0.03, 0.3))))
        for _ in range(dice.randint(3, 5))
    )
    stories = tuple(_draw_story(dice, visits) for _ in range(dice.randint(2, 4)))
    return s.Scenario(stories, visits, dice.choices([*SETTINGS], [*SETTINGS.values()])[0])


def _draw_story(dice: random.Random, visits: tuple[s.Visit, ...]) -> s.Story:
    shape = dice.choice(_SHAPES)
    opening: list[s.Action] = [_draw_call(dice, shape)]
    if shape == "workflow" and dice.random() < 0.4:
        opening.insert(0, s.Approve())
    rest = (_draw_action(dice, shape) for _ in visits[len(opening) :])
    return s.Story(shape, (*opening, *rest))


def _draw_call(dice: random.Random, shape: s.Shape) -> s.Call:
    if shape == "service" and dice.random() < 0.3:
        return s.Call("misses its deadline")
    return s.Call("fails" if dice.random() < 0.8 else "succeeds", dice.random() < 0.3)


def _draw_action(dice: random.Random, shape: s.Shape) -> s.Action | None:
    fails_again = dice.random() < 0.3
    weights: dict[s.Action | None, int] = {
        None: 2,
        _draw_call(dice, shape): 4,
        s.Approve(): 4 * (shape == "workflow"),
        s.ReuseChild(): 6 * (shape == "delegate"),
        s.Retry(dice.random() < 0.65, fails_again): 6,
        s.Purge(): 1,
        s.Erase(shape in s.WORKFLOWS and dice.random() < 0.5): 2,
    }
    return dice.choices([*weights], [*weights.values()])[0]
