"""Faults of the network: which frames the switch drops or delays.

A link is a pair of host names with a direction. Faults from ``a`` to ``b`` don't affect frames from
``b`` to ``a``.
"""

import random
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from itertools import product

Link = tuple[str, str]


@dataclass(slots=True)
class Links:
    """The faults of all links, and their normal latency, which is zero by default."""

    dice: random.Random
    cut: set[Link] = field(default_factory=set[Link])
    loss: dict[Link, float] = field(default_factory=dict[Link, float])
    delay: dict[Link, float] = field(default_factory=dict[Link, float])
    latency: dict[Link, float] = field(default_factory=dict[Link, float])

    def transit_seconds(self, source: str, target: str) -> float | None:
        """Returns after how many seconds a frame arrives. None: it is dropped."""
        link = (source, target)
        if link in self.cut or self.dice.random() < self.loss.get(link, 0.0):
            return None
        return self.latency.get(link, 0.0) + self.delay.get(link, 0.0)

    def set_cut(self, links: Iterable[Link]) -> None:
        self.cut.update(links)

    def set_loss(self, links: Iterable[Link], share: float) -> None:
        """Drops each frame with this probability."""
        self.loss.update(dict.fromkeys(links, share))

    def set_delay(self, links: Iterable[Link], seconds: float) -> None:
        self.delay.update(dict.fromkeys(links, seconds))

    def set_latency(self, links: Iterable[Link], seconds: float) -> None:
        """Sets the one-way latency. Unlike a delay, it isn't a fault, so ``heal`` leaves it."""
        self.latency.update(dict.fromkeys(links, seconds))

    def heal(self) -> None:
        """Removes the faults of all links."""
        self.cut.clear()
        self.loss.clear()
        self.delay.clear()


def one_way(sources: Iterable[str], targets: Iterable[str]) -> list[Link]:
    """Returns the links from each source to each target."""
    return [(source, target) for source, target in product(sources, targets) if source != target]


def both_ways(sources: Iterable[str], targets: Iterable[str]) -> list[Link]:
    """Returns the links between each source and each target, in both directions."""
    there = one_way(sources, targets)
    return list(dict.fromkeys([*there, *((target, source) for source, target in there)]))


def between_zones(zones: Mapping[str, str]) -> list[Link]:
    """Returns the links that cross a zone boundary, given the zone of each host."""
    return [link for link in one_way(zones, zones) if zones[link[0]] != zones[link[1]]]
