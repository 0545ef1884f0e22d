"""Faults of a simulated cluster, as a plan that is drawn from the seed before anything runs.

Faults are values, so that a plan can be printed, repeated and reduced. They follow each other or
overlap. Together they stay within what a cluster must survive.
"""

import random
from dataclasses import dataclass

PLAIN = (
    *("kill", "kill", "kill", "power", "power", "stop", "isolate", "one way", "unknown"),
    *("freeze", "clock", "rolling", "reset"),
)
ROUGH = (
    *(*PLAIN, "wipe", "wipe", "full", "slow", "slow", "hang"),
    *("sync", "lag", "lost hints", "no metadata"),
)
# Processes that are paused at the worst moment, while others take over their partitions.
STALE = (
    *(*("zombie",) * 6, *("unplug",) * 4, "kill", "power", "isolate"),
    *("reset", "reset", "freeze", "unknown"),
)
DARK = (*PLAIN, "slow", "blackout", "blackout", "blackout", "blackout", "blackout")
# Tables that a running process finds damaged. It repairs them, and is then asked to lead.
DAMAGE = (*("damage",) * 5, "kill", "power", "stop", "isolate", "freeze", "slow")

# How long each lasts, in virtual seconds: mostly just long enough to be noticed, sometimes
# longer than any timeout of the product.
_LENGTHS: dict[str, tuple[float, ...]] = {
    "kill": (0.02, 0.05, 0.5, 1.0, 2.5, 3.0, 12.0),
    "power": (0.02, 0.05, 0.5, 1.0, 2.5, 3.0, 12.0),
    "stop": (0.02, 0.5, 2.0),
    "isolate": (0.5, 2.5, 5.0, 6.0, 8.0, 20.0),
    "one way": (0.5, 2.5, 5.0, 6.0, 8.0, 20.0),
    "unknown": (1.0, 3.0),
    "freeze": (0.3, 2.5, 4.0, 6.0, 8.0, 20.0),
    "unplug": (0.9, 2.5, 4.0, 6.0, 8.0, 20.0),
    "zombie": (0.9, 2.5, 4.0, 6.0, 8.0, 20.0, 30.0),
    "rolling": (0.02, 0.3, 1.0),
    "wipe": (0.05, 1.0, 8.0),
    "damage": (0.05, 1.0, 3.0, 8.0),
    "full": (0.5, 4.0),
    "slow": (0.5, 3.0),
    "hang": (2.5, 6.0, 12.0, 30.0),
    "sync": (0.5,),
    "lag": (1.0, 4.0),
    "lost hints": (2.0, 5.0),
    "no metadata": (0.5, 5.0),
    "blackout": (0.02, 0.5),
}
_GAPS = (0.02, 0.1, 0.3, 0.8, 2.0)


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    """One fault. ``gap``: seconds after the start of the previous one, or after its end if
    ``is_after``.

    ``node`` and ``other`` are indices of machines. ``length``: duration. ``level``: severity, from
    0 to 1.
    """

    kind: str
    node: int
    other: int
    gap: float
    length: float
    level: float
    is_after: bool

    def __str__(self) -> str:
        when = "after" if self.is_after else "beside"
        return (
            f"{when} the last +{self.gap} s: {self.kind} {self.node + 1} ({self.other + 1}) for "
            f"{self.length} s, {self.level:.2f}"
        )


def draw_plan(
    dice: random.Random, nodes: int, kinds: tuple[str, ...], count: int
) -> tuple[Fault, ...]:
    """Draws ``count`` faults for ``nodes`` machines."""
    plan: list[Fault] = []
    for _ in range(count):
        kind = dice.choice(kinds)
        if kind == "wipe" and any(fault.kind == "wipe" for fault in plan):
            kind = "power"  # with two lost disks, records could be lost for good
        node = dice.randrange(nodes)
        other = (node + dice.randrange(1, nodes)) % nodes
        fault = Fault(
            kind=kind,
            node=node,
            other=other,
            gap=dice.choice(_GAPS),
            length=dice.choice(_LENGTHS.get(kind, (0.0,))),
            level=dice.random(),
            is_after=dice.random() < 0.6,
        )
        plan.append(fault)
    return tuple(plan)


def seconds_of(plan: tuple[Fault, ...]) -> float:
    """Returns roughly how long a plan takes."""
    return sum(fault.gap + (fault.length if fault.is_after else 0.0) for fault in plan)
